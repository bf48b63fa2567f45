/**
 * Commits or rolls back a restore in place of a Raft cluster.
 *
 * The commit stops all nodes, moves their data away and starts the first node on the staged data. The other nodes start empty and replicate
 * from it. A journal on the first node allows a retry to resume and a rollback to undo the commit.
 */
import { dirname, join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { stamp } from '../../core/ids.ts'
import type { Manifest } from '../../core/records.ts'
import type { DriverContext, Swapped } from '../driver.ts'
import { markRestored } from './history.ts'
import { comeUp, startNode, stopAll } from './nodes-up.ts'
import { movedMembers } from './provision.ts'
import { asideOf, doOn, isThere, line, type Node, nodesOf, type Origin, readOn, unreachable, writeOn } from './node.ts'

export interface Swap {
  confirm: string
  /** `<node>/<directory>` of the staged data. Only this directory is committed. */
  made: string
  /** Throws unless the live cluster matches the confirmation. */
  confirmed(): Promise<void>
}

interface Note {
  made: string
  confirm: string
  /** Timestamp suffix of the directories that keep the old data. All attempts use the same value. */
  stamp: string
}

const noteOf = (node: Node): string => asideOf(node, 'restore-under-way.json')
const keptOf = (node: Node, note: Pick<Note, 'stamp'>): string => asideOf(node, `pre_restore_${note.stamp}`)
/** Marker file in the old data directory, created after all data has been moved there. */
const MOVED = '.moved'
/** Marker file in the first node's old data directory, created when the commit is complete. */
const DONE = '.replaced-by'

export async function swap(origin: Origin, manifest: Manifest, wanted: Swap, context?: DriverContext): Promise<Swapped> {
  const { config } = origin
  const [name] = wanted.made.split('/')
  const first = nodesOf(config).find((node) => node.name === name) ?? nodesOf(config)[0]
  const done = await finished(first, wanted.made)
  if (done) return report(origin, manifest, first, done)
  const under = await noteOn(first)
  if (under && under.made !== wanted.made) throw otherUnderWay(first, under)
  if (!under) await wanted.confirmed()
  const note = under ?? { made: wanted.made, confirm: wanted.confirm, stamp: stamp(new Date()).slice(0, 15).replace('T', '_') }
  const filled = join(dirname(asideOf(first, '')), wanted.made.slice(first.name.length + 1))
  if (!under && !(await isThere(first, filled)))
    throw new HoldfastError(
      'NOT_FOUND',
      `Cannot put the restored data in place: ${filled} on ${first.name} is missing, or belongs to another attempt`,
      {
        object: filled,
        next: 'start the restore again',
      },
    )
  await writeOn(first, noteOf(first), JSON.stringify(note))
  try {
    await replace(origin, manifest, { first, filled, note }, context)
  } catch (error) {
    const back = await putBack(origin).then(
      () => 'the old data was put back',
      (second: unknown) => `putting the old data back failed: ${messageOf(second)}`,
    )
    if (context?.signal.aborted) throw error
    throw new HoldfastError('VERIFY_FAILED', `the cluster did not start with the restored data: ${messageOf(error)}; ${back}`, {
      object: first.name,
      cause: error,
      next: 'read the logs of the nodes, then start the restore again',
    })
  }
  await writeOn(first, join(keptOf(first, note), DONE), note.made)
  await removeNote(first)
  return report(origin, manifest, first, note)
}

interface Under {
  first: Node
  filled: string
  note: Note
}

async function replace(origin: Origin, manifest: Manifest, { first, filled, note }: Under, context?: DriverContext): Promise<void> {
  const { config } = origin
  const signal = context?.signal
  context?.onProgress({ phase: 'stop the nodes' })
  await stopAll(config, signal)
  for (const node of nodesOf(config)) {
    context?.onProgress({ phase: `move aside on ${node.name}` })
    await moveAside(origin, node, note, signal)
  }
  const take = partsOf(origin).map(
    (part) => `if [ -e ${line(join(filled, part))} ]; then ${line('mv', '-T', join(filled, part), join(first.dataDir, part))}; fi`,
  )
  await doOn(
    first,
    `${line('mkdir', '-p', first.dataDir)}; ${take.join('; ')}; ${syncScript(first.dataDir)}; ${line('rm', '-rf', '--', filled)}`,
    { signal },
  )
  await requireCleared(origin, first, signal)
  await markRestored(origin, manifest, signal)
  context?.onProgress({ phase: `start ${first.name}` })
  await startNode(first, signal)
  await comeUp(config, manifest, { first, bootstrap: movedMembers(origin, manifest).length > 0 }, context)
}

/** Moves a node's data to its old data directory. The marker prevents a retry from moving the restored data too. */
async function moveAside(origin: Origin, node: Node, note: Note, signal: AbortSignal | undefined): Promise<void> {
  const kept = keptOf(node, note)
  const moves = partsOf(origin).map(
    (part) => `if [ -e ${line(join(node.dataDir, part))} ]; then ${line('mv', '-T', join(node.dataDir, part), join(kept, part))}; fi`,
  )
  const moved = line(join(kept, MOVED))
  await doOn(
    node,
    `${line('mkdir', '-p', kept)}; if [ ! -e ${moved} ]; then ${moves.join('; ')}; ${syncScript(kept)}; touch ${moved}; fi; ${syncScript(kept)}`,
    { signal },
  )
}

/** Returns the directories that hold a node's state, relative to `dataDir`. */
const partsOf = ({ config: { folders } }: Origin): string[] => [folders.raft, folders.store]

/** Checks that the other nodes are empty. A remaining Raft log could be longer than the restored log and override it. */
async function requireCleared(origin: Origin, first: Node, signal: AbortSignal | undefined): Promise<void> {
  for (const node of nodesOf(origin.config)) {
    if (node.name === first.name) continue
    for (const part of partsOf(origin))
      if (await isThere(node, join(node.dataDir, part), signal))
        throw new HoldfastError('SOURCE_UNFIT', `Cannot clear ${node.name}: something created ${join(node.dataDir, part)} again`, {
          object: node.name,
          next: `stop the store on ${node.name}, then start the restore again`,
        })
  }
}

/** Rolls back an unfinished commit and restarts the nodes. Does nothing unless a reachable node has a journal. */
export async function putBack(origin: Origin): Promise<void> {
  const { config } = origin
  for (const first of nodesOf(config)) {
    if ((await unreachable(first)) !== undefined) continue
    const note = await noteOn(first)
    if (!note) continue
    await stopAll(config)
    for (const node of nodesOf(config)) await moveBack(origin, node, note)
    for (const node of nodesOf(config)) await startNode(node)
    await removeNote(first)
  }
}

/**
 * Moves a node's old data back. It first deletes new directories that have no old counterpart, then the marker, and then moves the old
 * directories. With this order, a retry never mistakes old data for new data and deletes it.
 */
async function moveBack(origin: Origin, node: Node, note: Note): Promise<void> {
  const kept = keptOf(node, note)
  const moved = line(join(kept, MOVED))
  const each = (act: (now: string, before: string) => string) =>
    partsOf(origin)
      .map((part) => act(join(node.dataDir, part), join(kept, part)))
      .join('; ')
  const removeNew = each((now, before) => `if [ ! -e ${line(before)} ]; then ${line('rm', '-rf', '--', now)}; fi`)
  const bring = each(
    (now, before) => `if [ -e ${line(before)} ]; then ${line('rm', '-rf', '--', now)}; ${line('mv', '-T', before, now)}; fi`,
  )
  await doOn(
    node,
    `if [ -d ${line(kept)} ]; then if [ -e ${moved} ]; then ${removeNew}; ${syncScript(kept)}; rm -f ${moved}; ${syncScript(kept)}; fi; ${bring}; ${syncScript(kept)}; ${line('rmdir', kept)}; fi`,
  )
}

/** Shell command that makes the preceding renames durable. The nodes are remote, so src/storage/durable.ts cannot be used. */
const syncScript = (folder: string): string => line('sync', '-f', folder)

async function removeNote(node: Node): Promise<void> {
  await doOn(node, `${line('rm', '-f', '--', noteOf(node))}; ${syncScript(dirname(noteOf(node)))}`)
}

async function noteOn(node: Node): Promise<Note | undefined> {
  const text = await readOn(node, noteOf(node))
  return text === undefined ? undefined : (JSON.parse(text) as Note)
}

function otherUnderWay(node: Node, note: Note): HoldfastError {
  return new HoldfastError('STORE_CONFLICT', `another restore of this cluster began at ${note.made}, and has not finished`, {
    object: node.name,
    next: `make sure that it no longer runs. What it moved is next to dataDir of each node, as *.pre_restore_${note.stamp}. When the cluster is as you want it, delete ${noteOf(node)}`,
  })
}

/** Returns the timestamp of a completed commit of the same staging directory, if any. */
async function finished(first: Node, made: string): Promise<Pick<Note, 'stamp'> | undefined> {
  const all = asideOf(first, 'pre_restore_')
  const found = await doOn(
    first,
    `for mark in ${line(all)}*/${DONE}; do if [ -e "$mark" ] && [ "$(cat "$mark")" = ${line(made)} ]; then echo "$mark"; fi; done`,
  )
  const kept = found
    .trim()
    .split('\n')[0]
    ?.slice(0, -DONE.length - 1)
  return kept ? { stamp: kept.slice(all.length) } : undefined
}

function report({ config }: Origin, manifest: Manifest, first: Node, note: Pick<Note, 'stamp'>): Swapped {
  const kept = nodesOf(config).map((node) => `on ${node.name}: rm -r ${line(keptOf(node, note))}`)
  return {
    database: manifest.source,
    keptAs: keptOf(first, note),
    notes: [`the old data of each node is kept next to its folder until you delete it: ${kept.join('; ')}`],
  }
}
