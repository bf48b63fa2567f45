/** Implements `wal-replay`: applies archived segments to a stopped node's newest snapshot, up to a target time. */
import { type Entry, readRecords } from './entry.ts'
import { openFolder } from './folder.ts'
import { segmentsIn } from './log.ts'
import { newestSnapshot } from './snapshot.ts'
import { writeState } from './state.ts'

export interface Replayed {
  replayed: number
  index: number
  term: number
  /** The time of the last replayed entry, or of the snapshot if no entry was replayed. */
  time: string | null
  total_entries: number
  /** The first entry after the target. Absent if replay reached the end of the archive. */
  stopped_before?: { index: number; time: string }
}

/** Idempotent. Throws on a gap, on a corrupt segment, or if the snapshot is later than `until`. */
export function replay(dir: string, walDir: string, until: Date | undefined): Replayed {
  const folder = openFolder(dir)
  const { log, store, state } = folder
  // Start from the snapshot alone, because the local entries may differ from the archive.
  const base = log.base
  log.reset(base)
  store.load(newestSnapshot(dir))
  if (until && store.time && Date.parse(store.time) > until.getTime())
    throw new Error(`the snapshot is of ${store.time}, later than ${until.toISOString()}: restore an older one`)
  const result: Replayed = {
    replayed: 0,
    index: base.index,
    term: base.term,
    time: store.time,
    total_entries: store.entries,
  }
  for (const entry of archived(walDir, base.index)) {
    if (until && Date.parse(entry.time) > until.getTime()) {
      result.stopped_before = { index: entry.index, time: entry.time }
      break
    }
    log.append([entry])
    store.apply(entry)
    Object.assign(result, { replayed: result.replayed + 1, index: entry.index, term: entry.term, time: entry.time })
  }
  writeState(dir, { ...state, term: Math.max(state.term, result.term) })
  return { ...result, total_entries: store.entries }
}

/**
 * Yields the entries after index `after`, each once, because segments from different leaders may overlap. Throws on a
 * gap.
 */
function* archived(walDir: string, after: number): Generator<Entry> {
  let last = after
  for (const { path, name } of segmentsIn(walDir))
    for (const entry of readRecords<Entry>(path)) {
      if (entry.index <= last) continue
      if (entry.index !== last + 1)
        throw new Error(`the archive has a gap: entries ${last + 1} to ${entry.index - 1} before ${name}`)
      last = entry.index
      yield entry
    }
}
