/**
 * Replaces the data directory with a staged cluster in two renames.
 *
 * A journal next to the data directory lets a retry resume after a killed attempt, and lets a rollback reinstate and start the old cluster.
 */
import { rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { processesIn } from '../../process/find-processes.ts'
import { renameDurably } from '../../repository/stores/durable-files.ts'
import { unlinkShortPath } from '../kit/scratch-dir.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  isNonEmptyDirectory,
  type LiveCluster,
  lstatIfExists,
  readSwapJournal,
  removeSwapJournal,
  type SwapJournal,
  writeSwapJournal,
} from './data-directory.ts'
import { runServiceCommand, hasFinishedRecovery, type ServerStartResult, startServer, stopServer } from './service.ts'

export interface DirectorySwapRequest {
  /** `<directory>/<inode>` of the staged cluster, as returned by `stageRestore`. No other directory is accepted. */
  made: string
  /** Throws if the cluster differs from the confirmed fingerprint. */
  confirmed(): Promise<void>
  /** Throws if this attempt is stale. */
  requireCurrent?(): Promise<void>
}

export interface DirectorySwapResult {
  kept?: string
  /** Missing if the source has no `service`. The operator starts the server then. */
  started?: ServerStartResult
}

/** Stops the server, swaps the directories and starts the server. If an earlier attempt already swapped them, only starts the server. */
export async function swapDataDirectory(
  cluster: LiveCluster,
  manifest: Manifest,
  request: DirectorySwapRequest,
  context: DriverContext,
): Promise<DirectorySwapResult> {
  const { dataDir } = cluster
  const [folder = '', inode] = request.made.split('/')
  const stagingDir = join(dirname(dataDir), folder)
  const stagedDataDir = join(stagingDir, 'data')
  const journal = await readSwapJournal(dataDir)
  if (!(await hasInode(dataDir, inode))) {
    const kept = await prepareSwap(cluster, manifest, request, journal)
    if (!(await hasInode(stagedDataDir, inode)))
      throw errors.notFound(`Cannot put the restored cluster in place: ${stagedDataDir} is missing, or belongs to another attempt`, {
        object: stagedDataDir,
        next: 'start the restore again',
      })
    context.onProgress({ phase: 'stop the server' })
    await request.requireCurrent?.()
    await stopServer(cluster, context.signal)
    // Check again, because another attempt may have done the swap while this attempt was suspended.
    if (!(await hasInode(dataDir, inode))) await renameIntoPlace(dataDir, stagedDataDir, kept)
  }
  const kept = (await readSwapJournal(dataDir))?.kept ?? (await findLatestOldClusterPath(dataDir, manifest))
  const started = cluster.service ? await startServer(cluster, manifest.consistency.systemId, context) : undefined
  return { ...((await lstatIfExists(kept)) && { kept }), ...(started && { started }) }
}

/**
 * Renames the old cluster to `kept` and the staged cluster to `dataDir`.
 * @throws SOURCE_LOCKED if a server was started on the old cluster before the rename. It would keep serving the old data at the same
 *   address.
 */
async function renameIntoPlace(dataDir: string, copy: string, kept: string): Promise<void> {
  if (await isNonEmptyDirectory(dataDir)) await renameDurably(dataDir, kept)
  const [first] = await processesIn(kept)
  if (first) {
    await renameDurably(kept, dataDir)
    throw errors.sourceLocked(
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
export async function cleanUpSwap(cluster: LiveCluster, stagedId: string): Promise<void> {
  await removeSwapJournal(cluster.dataDir)
  await unlinkShortPath(getStagingDir(cluster.dataDir, stagedId))
  if (cluster.service) await rm(getStagingDir(cluster.dataDir, stagedId), { recursive: true, force: true, maxRetries: 5 })
}

export const getStagingDir = (dataDir: string, stagedId: string): string => join(dirname(dataDir), stagedId.split('/')[0] ?? '')

/** Rolls back an unfinished swap. Does nothing if no swap is in progress, and keeps the new cluster if it may have accepted writes. */
export async function rollBackSwap(cluster: LiveCluster, { signal, onProgress }: DriverContext): Promise<void> {
  const { dataDir } = cluster
  const journal = await readSwapJournal(dataDir)
  if (!journal) return
  onProgress({ phase: 'put the old cluster back' })
  const isNew = () => hasInode(dataDir, journal.made.split('/')[1])
  if (await isNew()) {
    if (await hasFinishedRecovery(dataDir)) return removeSwapJournal(dataDir)
    await stopServer(cluster, signal)
    if (!(await isNew())) return
    // Recovery may have finished just before the stop. In that case the new cluster stays and is started again.
    if (!(await hasFinishedRecovery(dataDir))) await renameDurably(dataDir, join(getStagingDir(dataDir, journal.made), 'data'))
  }
  const old = await isNonEmptyDirectory(journal.kept)
  if (old && !(await isNonEmptyDirectory(dataDir))) await renameDurably(journal.kept, dataDir)
  if (cluster.service && (await isNonEmptyDirectory(dataDir))) await runServiceCommand(cluster.service.start, signal)
  await removeSwapJournal(dataDir)
}

/** Checks the confirmation and writes the journal before anything is changed. Returns the path for the old cluster. */
async function prepareSwap(
  cluster: LiveCluster,
  manifest: Manifest,
  request: DirectorySwapRequest,
  journal: SwapJournal | undefined,
): Promise<string> {
  const { dataDir } = cluster
  if (!journal || !(await isNonEmptyDirectory(journal.kept))) await request.confirmed()
  else if (await isNonEmptyDirectory(dataDir))
    throw errors.storeConflict(
      `Cannot replace ${dataDir}: another program created it again meanwhile; the old cluster is at ${journal.kept}`,
      { object: dataDir, next: 'stop the server that created it, move the folder away, and start the restore again' },
    )
  if (journal) return journal.kept
  const kept = await findUnusedOldClusterPath(dataDir, manifest)
  await writeSwapJournal(dataDir, { made: request.made, kept })
  return kept
}

const oldClusterPath = (dataDir: string, { id }: Manifest, sequence: number) =>
  `${dataDir}.before-${id}${sequence > 1 ? `-${sequence}` : ''}`

async function findUnusedOldClusterPath(dataDir: string, manifest: Manifest): Promise<string> {
  for (let sequence = 1; ; sequence += 1) {
    const name = oldClusterPath(dataDir, manifest, sequence)
    if (!(await lstatIfExists(name))) return name
  }
}

/** Returns the path of the cluster that the latest restore of this recovery point replaced. */
async function findLatestOldClusterPath(dataDir: string, manifest: Manifest): Promise<string> {
  for (let sequence = 1; ; sequence += 1) {
    if (!(await lstatIfExists(oldClusterPath(dataDir, manifest, sequence + 1)))) return oldClusterPath(dataDir, manifest, sequence)
  }
}

async function hasInode(path: string, inode: string | undefined): Promise<boolean> {
  const found = await lstatIfExists(path)
  return found !== undefined && String(found.ino) === inode
}
