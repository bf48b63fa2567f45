/**
 * Replaces the data directory with a staged cluster in two renames.
 *
 * A journal next to the data directory lets a retry resume after a killed attempt, and lets a rollback reinstate and start the old cluster.
 */
import { rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { processesIn } from '../../process/in-folder.ts'
import { renameDurably } from '../../storage/durable.ts'
import { unlinkShortPath } from '../common/short-path.ts'
import type { DriverContext } from '../driver.ts'
import { begin, begun, forget, type Under } from './live-note.ts'
import { isThere, type LivePlace, statOf } from './live-place.ts'
import { call, recovered, type Started, startServer, stopServer } from './live-start.ts'

export interface Exchange {
  /** `<directory>/<inode>` of the staged cluster, as returned by `stageRestore`. No other directory is accepted. */
  made: string
  /** Throws if the cluster differs from the confirmed fingerprint. */
  confirmed(): Promise<void>
  /** Throws if this attempt is stale. */
  stillWanted?(): Promise<void>
}

export interface Exchanged {
  kept?: string
  /** Missing if the source has no `service`. The operator starts the server then. */
  started?: Started
}

/** Stops the server, swaps the directories and starts the server. If an earlier attempt already swapped them, only starts the server. */
export async function exchange(place: LivePlace, manifest: Manifest, wanted: Exchange, context: DriverContext): Promise<Exchanged> {
  const { dataDir } = place
  const [folder = '', inode] = wanted.made.split('/')
  const aside = join(dirname(dataDir), folder)
  const copy = join(aside, 'data')
  const under = await begun(dataDir)
  if (!(await isCopy(dataDir, inode))) {
    const kept = await prepared(place, manifest, wanted, under)
    if (!(await isCopy(copy, inode)))
      throw new HoldfastError('NOT_FOUND', `Cannot put the restored cluster in place: ${copy} is missing, or belongs to another attempt`, {
        object: copy,
        next: 'start the restore again',
      })
    context.onProgress({ phase: 'stop the server' })
    await wanted.stillWanted?.()
    await stopServer(place, context.signal)
    // Check again, because another attempt may have done the swap while this attempt was suspended.
    if (!(await isCopy(dataDir, inode))) await replaced(dataDir, copy, kept)
  }
  const kept = (await begun(dataDir))?.kept ?? (await keptOf(dataDir, manifest))
  const started = place.service ? await startServer(place, manifest.consistency.systemId, context) : undefined
  return { ...((await statOf(kept)) && { kept }), ...(started && { started }) }
}

/**
 * Renames the old cluster to `kept` and the staged cluster to `dataDir`.
 * @throws SOURCE_LOCKED if a server was started on the old cluster before the rename. It would keep serving the old data at the same
 *   address.
 */
async function replaced(dataDir: string, copy: string, kept: string): Promise<void> {
  if (await isThere(dataDir)) await renameDurably(dataDir, kept)
  const [first] = await processesIn(kept)
  if (first) {
    await renameDurably(kept, dataDir)
    throw new HoldfastError(
      'SOURCE_LOCKED',
      `Cannot replace ${dataDir}: ${first.name} (pid ${first.pid}) was started on it after the server was stopped`,
      {
        object: dataDir,
        retryable: false,
        next: 'switch off what starts it, like a supervisor or Restart= of a systemd unit, then start the restore again',
      },
    )
  }
  await renameDurably(copy, dataDir)
}

/** Removes the journal and the staging directory. Without `service` the staging directory stays, because the pending recovery needs it. */
export async function ended(place: LivePlace, made: string): Promise<void> {
  await forget(place.dataDir)
  await unlinkShortPath(asideOf(place.dataDir, made))
  if (place.service) await rm(asideOf(place.dataDir, made), { recursive: true, force: true, maxRetries: 5 })
}

export const asideOf = (dataDir: string, made: string): string => join(dirname(dataDir), made.split('/')[0] ?? '')

/** Rolls back an unfinished swap. Does nothing if no swap is in progress, and keeps the new cluster if it may have accepted writes. */
export async function putBack(place: LivePlace, { signal, onProgress }: DriverContext): Promise<void> {
  const { dataDir } = place
  const under = await begun(dataDir)
  if (!under) return
  onProgress({ phase: 'put the old cluster back' })
  const isNew = () => isCopy(dataDir, under.made.split('/')[1])
  if (await isNew()) {
    if (await recovered(dataDir)) return forget(dataDir)
    await stopServer(place, signal)
    if (!(await isNew())) return
    // Recovery may have finished just before the stop. In that case the new cluster stays and is started again.
    if (!(await recovered(dataDir))) await renameDurably(dataDir, join(asideOf(dataDir, under.made), 'data'))
  }
  const old = await isThere(under.kept)
  if (old && !(await isThere(dataDir))) await renameDurably(under.kept, dataDir)
  if (place.service && (await isThere(dataDir))) await call(place.service.start, signal)
  await forget(dataDir)
}

/** Checks the confirmation and writes the journal before anything is changed. Returns the path for the old cluster. */
async function prepared(place: LivePlace, manifest: Manifest, wanted: Exchange, under: Under | undefined): Promise<string> {
  const { dataDir } = place
  if (!under || !(await isThere(under.kept))) await wanted.confirmed()
  else if (await isThere(dataDir))
    throw new HoldfastError(
      'STORE_CONFLICT',
      `Cannot replace ${dataDir}: another program created it again meanwhile; the old cluster is at ${under.kept}`,
      { object: dataDir, next: 'stop the server that created it, move the folder away, and start the restore again' },
    )
  if (under) return under.kept
  const kept = await freeName(dataDir, manifest)
  await begin(dataDir, { made: wanted.made, kept })
  return kept
}

const keptName = (dataDir: string, { id }: Manifest, again: number) => `${dataDir}.before-${id}${again > 1 ? `-${again}` : ''}`

async function freeName(dataDir: string, manifest: Manifest): Promise<string> {
  for (let again = 1; ; again += 1) {
    const name = keptName(dataDir, manifest, again)
    if (!(await statOf(name))) return name
  }
}

/** Returns the path of the cluster that the latest restore of this recovery point replaced. */
async function keptOf(dataDir: string, manifest: Manifest): Promise<string> {
  for (let again = 1; ; again += 1) {
    if (!(await statOf(keptName(dataDir, manifest, again + 1)))) return keptName(dataDir, manifest, again)
  }
}

async function isCopy(path: string, inode: string | undefined): Promise<boolean> {
  const found = await statOf(path)
  return found !== undefined && String(found.ino) === inode
}
