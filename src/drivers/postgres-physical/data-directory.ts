/**
 * Inspects the data directory that a restore in place replaces: which cluster it holds, whether a server uses it, and whether a swap is in
 * progress.
 */
import { lstat, readdir, stat } from 'node:fs/promises'
import { dirname } from 'node:path'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { processesIn } from '../../process/find-processes.ts'
import { readJson, removeDurably, writeDurably } from '../../repository/stores/durable-files.ts'
import { findBinDir, readDataDirVersion } from '../../postgres/programs.ts'
import type { PgbackrestConfig } from './config.ts'
import { type ControlFileFields, readControlData } from './recovery-settings.ts'

export interface LiveCluster {
  host: string
  dataDir: string
  service?: { stop: readonly string[]; start: readonly string[] } | undefined
  binDir?: string | undefined
  osUser?: string | undefined
  connection: string
}

/** Returns a hint on what to configure if the source cannot be restored in place, and undefined if it can. */
export function explainNoInPlaceRestore({ dataDir, stanza }: PgbackrestConfig): string | undefined {
  if (dataDir !== undefined) return undefined
  return `restore to a new instance; or set dataDir of the source of ${stanza}, and service.stop and service.start, like [systemctl, stop, postgresql@15-main]`
}

type LiveClusterConfig = Pick<PgbackrestConfig, 'dataDir' | 'service' | 'binDir' | 'osUser'>

/** Builds the description of the cluster to replace from a source's configuration. */
export function describeLiveCluster(
  { dataDir, service, binDir, osUser }: LiveClusterConfig,
  host: string,
  connection: string,
): LiveCluster {
  return { host, dataDir: dataDir ?? '', service, binDir, osUser, connection }
}

export interface DataDirectoryState {
  /** Undefined if the directory is missing or empty. */
  systemId?: string
  standby: boolean
}

/**
 * Identifies the cluster in the data directory.
 * @throws SOURCE_UNFIT if the path is a link or a mount point, is fenced, or holds files that are not a cluster.
 */
export async function inspectDataDirectory(cluster: LiveCluster): Promise<DataDirectoryState> {
  const { dataDir } = cluster
  const found = await lstatIfExists(dataDir)
  if (!found) return { standby: false }
  if (!found.isDirectory()) throw sourceUnfitError(dataDir, `${dataDir} is not a folder`, 'set dataDir to the folder itself, not to a link')
  if (found.dev !== (await stat(dirname(dataDir))).dev)
    throw sourceUnfitError(dataDir, `${dataDir} is a mount point, and cannot be replaced`, 'set dataDir to a folder below it')
  const names = await readdir(dataDir)
  if (names.length === 0) return { standby: false }
  if (await lstatIfExists(`${dataDir}/global/pg_control.fenced`))
    throw sourceUnfitError(
      dataDir,
      `${dataDir} was fenced by a failover`,
      'if nobody needs its data: unmask its service, move the folder away, and start the restore again',
    )
  if (!(await lstatIfExists(`${dataDir}/global/pg_control`)))
    throw sourceUnfitError(dataDir, `${dataDir} has files, but is not a PostgreSQL cluster`, 'check these files, and move them away')
  const control = await readLiveControlData(cluster)
  return { systemId: control['Database system identifier'] ?? 'unknown', standby: names.includes('standby.signal') }
}

/** Reads the control file with the pg_controldata version that matches the data directory. */
export async function readLiveControlData({ dataDir, binDir, osUser }: LiveCluster): Promise<ControlFileFields> {
  const programs = binDir ?? (await findBinDir({ version: await readDataDirVersion(dataDir), server: true }))
  return readControlData({ dataDir, binDir: programs, osUser })
}

/** Returns `<host>:<dataDir>:<system identifier>`, which identifies the cluster whether or not it is running. */
export async function readClusterFingerprint(cluster: LiveCluster): Promise<string> {
  const systemId = (await inspectDataDirectory(cluster)).systemId ?? (await readRenamedSystemId(cluster))
  return `${cluster.host}:${cluster.dataDir}:${systemId ?? 'absent'}`
}

/**
 * Returns the system identifier of the old cluster if a restore was killed between its two renames. The confirmation still refers to that
 * cluster.
 */
async function readRenamedSystemId(cluster: LiveCluster): Promise<string | undefined> {
  const journal = await readSwapJournal(cluster.dataDir)
  return journal && (await inspectDataDirectory({ ...cluster, dataDir: journal.kept })).systemId
}

export async function isRunning({ dataDir }: Pick<LiveCluster, 'dataDir'>): Promise<boolean> {
  return (await processesIn(dataDir)).length > 0
}

/** Throws SOURCE_LOCKED if any process uses the data directory. */
export async function requireStopped(cluster: LiveCluster): Promise<void> {
  const [first] = await processesIn(cluster.dataDir)
  if (!first) return
  throw errors.sourceLocked(`Cannot replace ${cluster.dataDir}: ${first.name} (pid ${first.pid}) uses it`, {
    object: cluster.dataDir,
    retryable: false,
    next: 'stop the server, then start the restore with --no-safety-backup; or set service.stop and service.start of the source',
  })
}

export async function lstatIfExists(path: string) {
  return lstat(path).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'ENOENT') return undefined
    throw error
  })
}

export async function isNonEmptyDirectory(path: string): Promise<boolean> {
  return (await lstatIfExists(path)) !== undefined && (await readdir(path)).length > 0
}

function sourceUnfitError(object: string, message: string, next: string): HoldfastError {
  return errors.sourceUnfit(message, { object, next })
}

/** Record of a directory swap in progress. It is stored next to the data directory and survives a crash of the machine. */
export interface SwapJournal {
  /** `<directory>/<inode>` of the staged cluster, as returned by `stageRestore`. */
  made: string
  /** Path that the old cluster is renamed to. All attempts use the same path. */
  kept: string
}

const swapJournalPath = (dataDir: string): string => `${dataDir}.restore-under-way`

export const readSwapJournal = (dataDir: string): Promise<SwapJournal | undefined> => readJson<SwapJournal>(swapJournalPath(dataDir))

export const writeSwapJournal = (dataDir: string, journal: SwapJournal): Promise<void> =>
  writeDurably(swapJournalPath(dataDir), JSON.stringify(journal))

export const removeSwapJournal = (dataDir: string): Promise<void> => removeDurably(swapJournalPath(dataDir))
