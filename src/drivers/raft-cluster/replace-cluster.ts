/**
 * Commits or rolls back a restore in place of a Raft cluster.
 *
 * The commit stops all nodes, moves their old data away, and starts the first node with the restored data. The other
 * nodes start empty and replicate from the first node. A journal file on the first node lets a retry resume the commit,
 * or a rollback undo it.
 */
import { dirname, join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import { formatNameTimestamp } from '../../core/points/ids.ts'
import type { ConfirmedJob, InPlaceCommitResult } from '../../driver-kit/driver.ts'
import { type RaftRestoreJob, STATE_DIRS } from './artifacts.ts'
import {
  existsOnNode,
  listNodes,
  listReachableNodes,
  type RaftNode,
  readNodeFile,
  runOnNode,
  sh,
  writeNodeFile,
} from './client.ts'
import type { RaftClusterConfig } from './config.ts'
import { controlService, startCluster, stopAllNodes } from './node-lifecycle.ts'
import { markRestored } from './wal.ts'

/** The node and directory that hold the restored data until the commit step moves it into the live data directory. */
export interface StagedData {
  node: string
  dir: string
}

interface CommitJournal {
  stagedDir: string
  /**
   * Timestamp in the names of the `.pre_restore_*` directories, which keep the old data. Retries of the restore reuse
   * this value.
   */
  stamp: string
}

const journalPath = ({ dataDir }: RaftNode): string => `${dataDir}.restore-under-way.json`
const oldDataDir = ({ dataDir }: RaftNode, stamp: string): string => `${dataDir}.pre_restore_${stamp}`
/**
 * Name of the marker file which shows that all of a node's old data has been moved to its `.pre_restore_*` directory.
 */
const MOVED_MARKER = '.moved'
/**
 * Name of a marker file that makes a retry skip the check for empty nodes. A restore loads the data on the first node
 * and checks once that the other nodes are empty. A repeated check could fail, because those nodes then replicate the
 * restored data.
 */
const CLEARED_MARKER = '.cleared'
/**
 * Name of the marker file that a restore writes after replacing the cluster's data. The file is stored with the first
 * node's old data. Its content is the path of the restore's staging directory, by which a retry recognizes its own
 * marker.
 */
const DONE_MARKER = '.replaced-by'

export async function replaceCluster(
  job: ConfirmedJob<RaftClusterConfig>,
  staged: StagedData,
): Promise<InPlaceCommitResult> {
  // Omit the cancellation signal, so that a cancellation does not interrupt updates of the journal and the marker
  // files.
  const nodes = listNodes({ config: job.config })
  const first = nodes.find(({ name }) => name === staged.node) ?? nodes[0]
  const stamp = (await findCompletedCommit(first, staged.dir)) ?? (await commit(job, first, staged))
  job.onProgress({ phase: 'clean up' })
  if ((await readJournal(first))?.stagedDir === staged.dir) await removeJournal(first)
  const commands = nodes.map((node) => `on ${node.name}: ${sh`rm -r ${oldDataDir(node, stamp)}`}`)
  return {
    database: job.manifest.source,
    keptAs: oldDataDir(first, stamp),
    notes: [`the old data of each node is kept next to its data directory until you delete it: ${commands.join('; ')}`],
  }
}

/**
 * Checks whether an earlier attempt has already replaced the cluster's data with the restored data from `dir`. If so,
 * returns the timestamp in the name of the `.pre_restore_<timestamp>` directory that keeps the old data. Otherwise
 * returns undefined.
 */
async function findCompletedCommit(first: RaftNode, dir: string): Promise<string | undefined> {
  const prefix = oldDataDir(first, '')
  const script = sh`for mark in ${prefix}*/${DONE_MARKER}; do if [ -e "$mark" ] && [ "$(cat "$mark")" = ${dir} ]; then echo "$mark"; fi; done`
  const [marker] = (await runOnNode(first, script)).split('\n')
  return marker ? dirname(marker).slice(prefix.length) : undefined
}

/**
 * Replaces the cluster's data with the staged data, or resumes an interrupted replacement. Rolls back on failure.
 * Returns the timestamp in the names of the `.pre_restore_*` directories.
 */
async function commit(job: ConfirmedJob<RaftClusterConfig>, first: RaftNode, { dir }: StagedData): Promise<string> {
  const existing = await readJournal(first)
  if (existing && existing.stagedDir !== dir)
    throw errors.storeConflict(`another restore of this cluster, from ${existing.stagedDir}, has not finished`, {
      object: first.name,
      next: `make sure that the other restore has stopped. The old data is next to each node's dataDir, in *.pre_restore_${existing.stamp}. Once the cluster has the correct data, delete ${journalPath(first)}`,
    })
  if (!existing) await job.requireConfirmed()
  if (!existing && !(await existsOnNode(first, dir)))
    throw errors.notFound(
      `Cannot commit the restored data: ${dir} on ${first.name} is missing, or belongs to another attempt`,
      {
        object: dir,
        next: 'start the restore again',
      },
    )
  const journal = existing ?? { stagedDir: dir, stamp: formatNameTimestamp(new Date()) }
  await writeNodeFile(first, journalPath(first), JSON.stringify(journal))
  try {
    await replaceDataAndRestart(job, { ...first, signal: job.signal }, journal)
  } catch (cause) {
    const outcome = await rollBackCommit(job.config).then(
      () => 'the restore was rolled back',
      (error: unknown) => `the rollback failed: ${messageOf(error)}`,
    )
    throw errors.verifyFailed(`the cluster did not start with the restored data: ${messageOf(cause)}; ${outcome}`, {
      object: first.name,
      cause,
      next: 'read the logs of the nodes, then start the restore again',
    })
  }
  await writeNodeFile(first, join(oldDataDir(first, journal.stamp), DONE_MARKER), dir)
  return journal.stamp
}

/**
 * Returns a shell script that moves `raft/` and `store/`, if they exist, from the directory `from` to `to`, and flushes
 * the change to disk.
 */
function moveStateScript(from: string, to: string): string {
  const moves = STATE_DIRS.map(
    (name) => sh`if [ -e ${join(from, name)} ]; then mv -T ${join(from, name)} ${join(to, name)}; fi`,
  )
  return [sh`mkdir -p ${to}`, ...moves, sh`sync -f ${to}`].join('; ')
}

async function replaceDataAndRestart(
  job: RaftRestoreJob,
  first: RaftNode,
  { stagedDir, stamp }: CommitJournal,
): Promise<void> {
  const nodes = listNodes(job)
  job.onProgress({ phase: 'stop the nodes' })
  await stopAllNodes(job)
  for (const node of nodes) {
    job.onProgress({ phase: `move the old data on ${node.name}` })
    const oldDir = oldDataDir(node, stamp)
    // The marker prevents a retry from moving the restored data too.
    const marker = sh`${join(oldDir, MOVED_MARKER)}`
    await runOnNode(
      node,
      `if [ ! -e ${marker} ]; then ${moveStateScript(node.dataDir, oldDir)}; touch ${marker}; fi`,
      sh`sync -f ${oldDir}`,
    )
  }
  job.onProgress({ phase: `move the restored data on ${first.name}` })
  await runOnNode(first, moveStateScript(stagedDir, first.dataDir), sh`rm -rf -- ${stagedDir}`)
  // If an earlier attempt has started the other nodes, they are no longer empty: they have replicated the restored
  // data.
  const clearedMarker = join(oldDataDir(first, stamp), CLEARED_MARKER)
  if (!(await existsOnNode(first, clearedMarker))) {
    for (const node of nodes) if (node.name !== first.name) await requireCleared(node)
    await runOnNode(first, sh`: > ${clearedMarker}; sync -f ${clearedMarker}`)
  }
  await markRestored(job)
  await startCluster(job, first)
}

/** Checks that a node is empty. A remaining Raft log could be longer than the restored log and override it. */
async function requireCleared(node: RaftNode): Promise<void> {
  for (const path of STATE_DIRS.map((name) => join(node.dataDir, name)))
    if (await existsOnNode(node, path))
      throw errors.sourceUnfit(`Cannot clear ${node.name}: another process recreated ${path}`, {
        object: node.name,
        next: `stop the store on ${node.name}, then start the restore again`,
      })
}

/**
 * Rolls back an interrupted replacement of the cluster's data: moves the old data back and restarts the nodes. A
 * journal file on one node records that a replacement is in progress. If no reachable node has that file, this function
 * does nothing. It cannot be cancelled.
 */
export async function rollBackCommit(config: RaftClusterConfig): Promise<void> {
  for (const first of await listReachableNodes({ config })) {
    const journal = await readJournal(first)
    if (!journal) continue
    // The commit is complete, and was interrupted only before it removed its journal.
    if ((await findCompletedCommit(first, journal.stagedDir)) !== undefined) {
      await removeJournal(first)
      continue
    }
    await runOnNode(first, sh`rm -f -- ${join(oldDataDir(first, journal.stamp), CLEARED_MARKER)}`)
    await stopAllNodes({ config })
    for (const node of listNodes({ config })) await restoreOldData(node, oldDataDir(node, journal.stamp))
    for (const node of listNodes({ config })) await controlService(node, 'start')
    await removeJournal(first)
  }
}

/**
 * Moves a node's old data from `oldDir` back into its data directory, during the rollback of a restore. Safe to retry.
 *
 * While the `.moved` marker file exists, all old data is in `oldDir`, so anything in the data directory came from the
 * restore and may be deleted. The marker is removed before any old data moves back, so that a retry cannot mistake that
 * data for restored data.
 */
async function restoreOldData(node: RaftNode, oldDir: string): Promise<void> {
  const marker = join(oldDir, MOVED_MARKER)
  const sync = sh`sync -f ${oldDir}`
  const pairs = STATE_DIRS.map((name) => ({ live: join(node.dataDir, name), old: join(oldDir, name) }))
  const removeNew = pairs.map(({ live, old }) => sh`if [ ! -e ${old} ]; then rm -rf -- ${live}; fi`)
  const moveBack = pairs.map(({ live, old }) => sh`if [ -e ${old} ]; then rm -rf -- ${live}; mv -T ${old} ${live}; fi`)
  // Test the marker in the same script. Between two scripts, another rollback could move the old data back, and this
  // one would delete it.
  const ifMoved = `${sh`if [ -e ${marker} ]`}; then ${[...removeNew, sync, sh`rm -f ${marker}`, sync].join('; ')}; fi`
  await runOnNode(node, sh`[ -d ${oldDir} ] || exit 0`, ifMoved, ...moveBack, sync, sh`rmdir ${oldDir}`)
}

const removeJournal = (node: RaftNode) =>
  runOnNode(node, sh`rm -f -- ${journalPath(node)}; sync -f ${dirname(node.dataDir)}`)

async function readJournal(node: RaftNode): Promise<CommitJournal | undefined> {
  const text = await readNodeFile(node, journalPath(node))
  return text === undefined ? undefined : (JSON.parse(text) as CommitJournal)
}
