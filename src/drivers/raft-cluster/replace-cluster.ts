/**
 * Commits or rolls back a restore in place of a Raft cluster.
 *
 * The commit stops all nodes, moves their data away and starts the first node on the staged data. The other nodes start empty and replicate
 * from it. A journal on the first node allows a retry to resume and a rollback to undo the commit.
 */
import { dirname, join } from 'node:path'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { formatKeyTimestamp } from '../../core/ids.ts'
import type { Manifest } from '../../core/records.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { DriverContext } from '../../core/progress.ts'
import { markRestored } from './wal.ts'
import { listAddressChanges, startCluster, startNode, stopAllNodes } from './node-lifecycle.ts'
import {
  siblingPath,
  runOnNode,
  existsOnNode,
  shellLine,
  type RaftNode,
  listNodes,
  type RaftContext,
  readNodeFile,
  getShellError,
  writeNodeFile,
} from './client.ts'

export interface ReplaceClusterOptions {
  confirm: string
  /** `<node>/<directory>` of the staged data. Only this directory is committed. */
  made: string
  /** Throws unless the live cluster matches the confirmation. */
  confirmed(): Promise<void>
}

interface CommitJournal {
  made: string
  confirm: string
  /** Timestamp suffix of the directories that keep the old data. All attempts use the same value. */
  stamp: string
}

const journalPath = (node: RaftNode): string => siblingPath(node, 'restore-under-way.json')
const oldDataDir = (node: RaftNode, journal: Pick<CommitJournal, 'stamp'>): string => siblingPath(node, `pre_restore_${journal.stamp}`)
/** Marker file in the old data directory, created after all data has been moved there. */
const MOVED_MARKER = '.moved'
/** Marker file in the first node's old data directory, created when the commit is complete. */
const DONE_MARKER = '.replaced-by'

export async function replaceCluster(
  origin: RaftContext,
  manifest: Manifest,
  options: ReplaceClusterOptions,
  context?: DriverContext,
): Promise<InPlaceCommitResult> {
  const { config } = origin
  const [name] = options.made.split('/')
  const first = listNodes(config).find((node) => node.name === name) ?? listNodes(config)[0]
  const done = await findCompletedCommit(first, options.made)
  if (done) return buildCommitResult(origin, manifest, first, done)
  const existing = await readJournal(first)
  if (existing && existing.made !== options.made) throw concurrentRestoreError(first, existing)
  if (!existing) await options.confirmed()
  const note = existing ?? {
    made: options.made,
    confirm: options.confirm,
    stamp: formatKeyTimestamp(new Date()).slice(0, 15).replace('T', '_'),
  }
  const stagingDir = join(dirname(siblingPath(first, '')), options.made.slice(first.name.length + 1))
  if (!existing && !(await existsOnNode(first, stagingDir)))
    throw errors.notFound(
      `Cannot put the restored data in place: ${stagingDir} on ${first.name} is missing, or belongs to another attempt`,
      { object: stagingDir, next: 'start the restore again' },
    )
  await writeNodeFile(first, journalPath(first), JSON.stringify(note))
  try {
    await replaceDataAndRestart(origin, manifest, { first, filled: stagingDir, note }, context)
  } catch (error) {
    const back = await rollBackCommit(origin).then(
      () => 'the old data was put back',
      (second: unknown) => `putting the old data back failed: ${messageOf(second)}`,
    )
    if (context?.signal.aborted) throw error
    throw errors.verifyFailed(`the cluster did not start with the restored data: ${messageOf(error)}; ${back}`, {
      object: first.name,
      cause: error,
      next: 'read the logs of the nodes, then start the restore again',
    })
  }
  await writeNodeFile(first, join(oldDataDir(first, note), DONE_MARKER), note.made)
  await removeJournal(first)
  return buildCommitResult(origin, manifest, first, note)
}

interface CommitState {
  first: RaftNode
  filled: string
  note: CommitJournal
}

async function replaceDataAndRestart(
  origin: RaftContext,
  manifest: Manifest,
  { first, filled, note }: CommitState,
  context?: DriverContext,
): Promise<void> {
  const { config } = origin
  const signal = context?.signal
  context?.onProgress({ phase: 'stop the nodes' })
  await stopAllNodes(config, signal)
  for (const node of listNodes(config)) {
    context?.onProgress({ phase: `move aside on ${node.name}` })
    await moveOldData(origin, node, note, signal)
  }
  const take = listStateDirs(origin).map(
    (part) =>
      `if [ -e ${shellLine(join(filled, part))} ]; then ${shellLine('mv', '-T', join(filled, part), join(first.dataDir, part))}; fi`,
  )
  await runOnNode(
    first,
    `${shellLine('mkdir', '-p', first.dataDir)}; ${take.join('; ')}; ${syncScript(first.dataDir)}; ${shellLine('rm', '-rf', '--', filled)}`,
    { signal },
  )
  await requireCleared(origin, first, signal)
  await markRestored(origin, manifest, signal)
  context?.onProgress({ phase: `start ${first.name}` })
  await startNode(first, signal)
  await startCluster(config, manifest, { first, bootstrap: listAddressChanges(origin, manifest).length > 0 }, context)
}

/** Moves a node's data to its old data directory. The marker prevents a retry from moving the restored data too. */
async function moveOldData(origin: RaftContext, node: RaftNode, journal: CommitJournal, signal: AbortSignal | undefined): Promise<void> {
  const kept = oldDataDir(node, journal)
  const moves = listStateDirs(origin).map(
    (part) =>
      `if [ -e ${shellLine(join(node.dataDir, part))} ]; then ${shellLine('mv', '-T', join(node.dataDir, part), join(kept, part))}; fi`,
  )
  const moved = shellLine(join(kept, MOVED_MARKER))
  await runOnNode(
    node,
    `${shellLine('mkdir', '-p', kept)}; if [ ! -e ${moved} ]; then ${moves.join('; ')}; ${syncScript(kept)}; touch ${moved}; fi; ${syncScript(kept)}`,
    { signal },
  )
}

/** Returns the directories that hold a node's state, relative to `dataDir`. */
const listStateDirs = ({ config: { folders } }: RaftContext): string[] => [folders.raft, folders.store]

/** Checks that the other nodes are empty. A remaining Raft log could be longer than the restored log and override it. */
async function requireCleared(origin: RaftContext, first: RaftNode, signal: AbortSignal | undefined): Promise<void> {
  for (const node of listNodes(origin.config)) {
    if (node.name === first.name) continue
    for (const part of listStateDirs(origin))
      if (await existsOnNode(node, join(node.dataDir, part), signal))
        throw errors.sourceUnfit(`Cannot clear ${node.name}: something created ${join(node.dataDir, part)} again`, {
          object: node.name,
          next: `stop the store on ${node.name}, then start the restore again`,
        })
  }
}

/** Rolls back an unfinished commit and restarts the nodes. Does nothing unless a reachable node has a journal. */
export async function rollBackCommit(origin: RaftContext): Promise<void> {
  const { config } = origin
  for (const first of listNodes(config)) {
    if ((await getShellError(first)) !== undefined) continue
    const journal = await readJournal(first)
    if (!journal) continue
    await stopAllNodes(config)
    for (const node of listNodes(config)) await restoreOldData(origin, node, journal)
    for (const node of listNodes(config)) await startNode(node)
    await removeJournal(first)
  }
}

/**
 * Moves a node's old data back. It first deletes new directories that have no old counterpart, then the marker, and then moves the old
 * directories. With this order, a retry never mistakes old data for new data and deletes it.
 */
async function restoreOldData(origin: RaftContext, node: RaftNode, journal: CommitJournal): Promise<void> {
  const kept = oldDataDir(node, journal)
  const moved = shellLine(join(kept, MOVED_MARKER))
  const each = (act: (now: string, before: string) => string) =>
    listStateDirs(origin)
      .map((part) => act(join(node.dataDir, part), join(kept, part)))
      .join('; ')
  const removeNew = each((now, before) => `if [ ! -e ${shellLine(before)} ]; then ${shellLine('rm', '-rf', '--', now)}; fi`)
  const bring = each(
    (now, before) => `if [ -e ${shellLine(before)} ]; then ${shellLine('rm', '-rf', '--', now)}; ${shellLine('mv', '-T', before, now)}; fi`,
  )
  await runOnNode(
    node,
    `if [ -d ${shellLine(kept)} ]; then if [ -e ${moved} ]; then ${removeNew}; ${syncScript(kept)}; rm -f ${moved}; ${syncScript(kept)}; fi; ${bring}; ${syncScript(kept)}; ${shellLine('rmdir', kept)}; fi`,
  )
}

/** Shell command that makes the preceding renames durable. The nodes are remote, so src/repository/stores/durable-files.ts cannot be used. */
const syncScript = (folder: string): string => shellLine('sync', '-f', folder)

async function removeJournal(node: RaftNode): Promise<void> {
  await runOnNode(node, `${shellLine('rm', '-f', '--', journalPath(node))}; ${syncScript(dirname(journalPath(node)))}`)
}

async function readJournal(node: RaftNode): Promise<CommitJournal | undefined> {
  const text = await readNodeFile(node, journalPath(node))
  return text === undefined ? undefined : (JSON.parse(text) as CommitJournal)
}

function concurrentRestoreError(node: RaftNode, note: CommitJournal): HoldfastError {
  return errors.storeConflict(`another restore of this cluster began at ${note.made}, and has not finished`, {
    object: node.name,
    next: `make sure that it no longer runs. What it moved is next to dataDir of each node, as *.pre_restore_${note.stamp}. When the cluster is as you want it, delete ${journalPath(node)}`,
  })
}

/** Returns the timestamp of a completed commit of the same staging directory, if any. */
async function findCompletedCommit(first: RaftNode, made: string): Promise<Pick<CommitJournal, 'stamp'> | undefined> {
  const all = siblingPath(first, 'pre_restore_')
  const found = await runOnNode(
    first,
    `for mark in ${shellLine(all)}*/${DONE_MARKER}; do if [ -e "$mark" ] && [ "$(cat "$mark")" = ${shellLine(made)} ]; then echo "$mark"; fi; done`,
  )
  const kept = found
    .trim()
    .split('\n')[0]
    ?.slice(0, -DONE_MARKER.length - 1)
  return kept ? { stamp: kept.slice(all.length) } : undefined
}

function buildCommitResult(
  { config }: RaftContext,
  manifest: Manifest,
  first: RaftNode,
  note: Pick<CommitJournal, 'stamp'>,
): InPlaceCommitResult {
  const kept = listNodes(config).map((node) => `on ${node.name}: rm -r ${shellLine(oldDataDir(node, note))}`)
  return {
    database: manifest.source,
    keptAs: oldDataDir(first, note),
    notes: [`the old data of each node is kept next to its folder until you delete it: ${kept.join('; ')}`],
  }
}
