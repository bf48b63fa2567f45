/**
 * Operations on the live cluster during a restore in place: identifying its data directory, preparing the directory
 * swap, and starting its server.
 */
import { access, constants, lstat, readdir, realpath, rm, stat } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import { queryRow, queryValue, withClient } from '../../postgres/connection/client.ts'
import { destroyInstance, resolvePostgresUser, stopInstance } from '../../postgres/instance/isolated-instance.ts'
import { findBinDir, readDataDirVersion } from '../../postgres/programs.ts'
import { isServerIn } from '../../postgres/server/server-identity.ts'
import { readServerState, requireNoHiddenServer, watchForStandstill } from '../../postgres/server/server-state.ts'
import { resolveRunAsUser } from '../../util/process/launch.ts'
import { listKeptPaths } from '../../driver-kit/entry-swap.ts'
import { processesIn } from '../../util/process/find-processes.ts'
import { until } from '../../util/concurrency/wait.ts'
import { ifMissing, pathExists } from '../../util/filesystem/missing-files.ts'
import type { SourceContext } from '../../driver-kit/job.ts'
import { listMountPoints, openSwapJournal, type SwapTarget, tryStartService } from '../../driver-kit/directory-swap.ts'
import type { PhysicalSourceConfig } from './config.ts'
import { type ControlFileFields, readControlData } from './recovery-settings.ts'
import { REPLAY_TIMEOUT_MS } from './replay.ts'
import { hasCluster, MOUNT_DATA_PATTERN, MOUNT_WORK_DIR, removeHoldingDirs } from './site-layout.ts'
import { type StartFailure, TRIAL_SUFFIX } from './trial-start.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import type { PatroniNode } from '../../postgres/patroni/api.ts'
import { buildPgCtlCommands } from '../../postgres/patroni/pg-ctl.ts'

export interface LiveCluster
  extends Pick<PhysicalSourceConfig, 'binDir' | 'osUser' | 'configDir'>,
    Pick<SwapTarget, 'service' | 'mountPoint'> {
  host: string
  dataDir: string
  connection: string
  /** The members of the Patroni cluster that the server belongs to, if Holdfast may control it. */
  patroniNodes?: PatroniNode[]
}

/**
 * Returns the location and service commands of a source's live cluster. The commands run in `/`, because the PostgreSQL
 * user may lack access to other directories.
 */
export function getLiveCluster({
  config,
  connection,
}: Pick<SourceContext<PhysicalSourceConfig>, 'config' | 'connection'>): LiveCluster {
  const { host = '', dataDir = '', service, binDir, osUser, configDir, nodes, patroni } = config
  const patroniNodes = patroni && nodes?.map((node) => ({ ...node, patroni }))
  const user = patroni && resolvePostgresUser(osUser)
  return {
    host,
    dataDir,
    service: service && { ...service, cwd: '/', user },
    binDir,
    osUser,
    configDir,
    connection,
    patroniNodes,
  }
}

/** Like `getLiveCluster`, but also finds out whether the data directory is a mount point, which a swap must know. */
export async function inspectLiveCluster(source: Parameters<typeof getLiveCluster>[0]): Promise<LiveCluster> {
  const cluster = getLiveCluster(source)
  const { dataDir } = cluster
  const found = await lstat(dataDir).catch(ifMissing(undefined))
  if (!found?.isDirectory()) return cluster
  // A Btrfs subvolume has its own device, but no line in the mount table.
  const isMountPoint =
    found.dev !== (await stat(dirname(dataDir))).dev ||
    (await listMountPoints(dataDir)).includes(await realpath(dataDir))
  const mountPoint = { workDir: join(dataDir, MOUNT_WORK_DIR), dataPattern: MOUNT_DATA_PATTERN, keyEntry: 'global' }
  return isMountPoint ? { ...cluster, mountPoint } : cluster
}

/**
 * Requires that the worker can write the restored files, and that they will belong to the server's user, whose ID may
 * differ between containers.
 *
 * @throws SOURCE_UNFIT
 */
export async function requireWritableAsOwner({ dataDir, mountPoint, osUser }: LiveCluster): Promise<void> {
  const refuse = (reason: string, next: string) =>
    errors.sourceUnfit(`Cannot restore ${dataDir} in place: ${reason}`, { object: dataDir, next })
  const folder = mountPoint ? dataDir : dirname(dataDir)
  await access(folder, constants.W_OK)
    .catch(ifMissing(undefined))
    .catch((error: unknown) => {
      throw refuse(messageOf(error), `mount ${folder} with write access, and let the worker's user write to it`)
    })

  const uid = resolveRunAsUser(resolvePostgresUser(osUser))?.uid ?? process.getuid?.()
  const owner = (await hasCluster(dataDir)) ? (await stat(dataDir)).uid : uid
  if (owner !== uid)
    throw refuse(
      `it belongs to the user ID ${owner}, but the restored files would belong to ${uid}`,
      `run the worker with the user ID ${owner}, or run it as root and set osUser to that user`,
    )
}

/**
 * Extends the job of a Patroni node with the commands that stop and start its server while Patroni is paused. Returns
 * other jobs unchanged.
 */
export async function addPgCtlService<J extends { config: PhysicalSourceConfig; manifest: Manifest }>(
  job: J,
): Promise<J> {
  const { config, manifest } = job
  if (!config.patroni) return job
  const binDir = config.binDir ?? (await findBinDir({ version: manifest.versions['postgresql'], server: true }))
  const service = buildPgCtlCommands({ binDir, dataDir: config.dataDir ?? '', configDir: config.configDir })
  return { ...job, config: { ...config, service } }
}

/** Returns the parameters for swapping the live data directory with the restored directory of recovery point `id`. */
export function toSwapTarget(cluster: LiveCluster, id: string): SwapTarget {
  const { dataDir, mountPoint } = cluster
  const prefix = mountPoint ? join(mountPoint.workDir, basename(dataDir)) : dataDir
  return {
    path: dataDir,
    mountPoint,
    service: cluster.service,
    stagingPrefix: `${prefix}.${id}-`,
    removeStagingDir: (dir) => removeStagingDir(dataDir, dir),
    keptPrefix: `${prefix}.before-`,
    keptSuffix: id,
    findUsers: listServerProcesses,
    stopHint:
      'stop the server, then start the restore with --no-safety-backup; or set service.stop and service.start of the source',
    stopTimeoutMs: 120_000,
    requireNoHiddenUser: requireNoHiddenServer,
    mayHaveWrites: async () => !(await hasSignalFile(dataDir)) || (await hasLeftRecovery(cluster)),
  }
}

async function removeStagingDir(dataDir: string, dir: string): Promise<void> {
  if (dir.endsWith(TRIAL_SUFFIX)) {
    await stopInstance({ dataDir: dir })
    return rm(dir, { recursive: true, force: true })
  }
  await removeHoldingDirs(dataDir, dir)
  await destroyInstance(dir)
}

/** Lists the processes in a data directory, except the temporary servers of a restore. */
const listServerProcesses = async (dataDir: string) =>
  (await processesIn(dataDir)).filter(({ cwd }) => !cwd.includes(`/${MOUNT_WORK_DIR}/`))

/** Returns true if a file requests recovery. PostgreSQL removes the file before it accepts writes. */
const hasSignalFile = async (dataDir: string): Promise<boolean> =>
  (await pathExists(join(dataDir, 'recovery.signal'))) || pathExists(join(dataDir, 'standby.signal'))

/**
 * Returns true if the control file shows that recovery has ended. A signal file can outlast the recovery: if both files
 * exist, a promotion may remove only standby.signal.
 */
async function hasLeftRecovery(cluster: LiveCluster): Promise<boolean> {
  const state = (await readLiveControlData(cluster).catch(() => undefined))?.['Database cluster state']
  return state === 'in production' || state === 'shut down'
}

/**
 * Returns the system identifier of the cluster in the data directory, or undefined if the directory is missing or
 * empty.
 * @throws SOURCE_UNFIT if the path is a link, was disabled (fenced) by a failover, or holds files that are not a
 *   cluster.
 */
async function readSystemId(cluster: LiveCluster): Promise<string | undefined> {
  const { dataDir } = cluster
  const unfit = (problem: string, next: string) =>
    errors.sourceUnfit(`${dataDir} ${problem}`, { object: dataDir, next })
  const found = await lstat(dataDir).catch(ifMissing(undefined))
  if (!found) return undefined
  if (!found.isDirectory()) throw unfit('is not a folder', 'set dataDir to the folder itself, not to a link')
  const isData = (name: string) => !cluster.mountPoint || new RegExp(MOUNT_DATA_PATTERN).test(name)
  if (!(await readdir(dataDir)).some(isData)) return undefined
  if (await pathExists(join(dataDir, 'global/pg_control.fenced')))
    throw unfit(
      'was fenced by a failover',
      'if its data is not needed: unmask its service, move the folder away, and start the restore again',
    )
  if (!(await pathExists(join(dataDir, 'global/pg_control'))))
    throw unfit('has files, but is not a PostgreSQL cluster', 'check these files, and move them away')
  return (await readLiveControlData(cluster))['Database system identifier'] ?? 'unknown'
}

/** Reads the control file with the pg_controldata version that matches the data directory. */
async function readLiveControlData(cluster: LiveCluster): Promise<ControlFileFields> {
  return readControlData(cluster.dataDir, await findLiveBinDir(cluster), cluster.osUser)
}

/** Returns the directory of the PostgreSQL programs that match the live data directory. */
export const findLiveBinDir = async ({ dataDir, binDir }: LiveCluster): Promise<string> =>
  binDir ?? findBinDir({ version: await readDataDirVersion(dataDir), server: true })

/**
 * Returns a fingerprint that identifies a running or stopped cluster: `<host>:<dataDir>:<system identifier>`. The user
 * confirms this fingerprint before a restore overwrites the cluster.
 */
export async function readClusterFingerprint(cluster: LiveCluster): Promise<string> {
  const { host, dataDir, mountPoint } = cluster
  const swap = await openSwapJournal(dataDir, mountPoint).read()
  const isHalfSwapped = mountPoint && swap && !(await hasCluster(dataDir))
  let systemId = isHalfSwapped ? undefined : await readSystemId(cluster)

  // An interrupted restore may have moved the old cluster. Read it there, so that the fingerprint stays the same.
  for (const dir of swap ? listKeptPaths(swap.kept) : []) {
    if (systemId !== undefined || !(await hasCluster(dir))) continue
    const hasVersion = await pathExists(join(dir, 'PG_VERSION'))
    const binDir = await findLiveBinDir(hasVersion ? { ...cluster, dataDir: dir } : cluster)
    systemId = await readSystemId({ ...cluster, dataDir: dir, binDir })
  }
  return `${host}:${dataDir}:${systemId ?? 'absent'}`
}

/**
 * How long to wait for a server to appear, because a start command may return earlier. A pod must be scheduled and get
 * its volume and image, and Kubernetes delays a restart by up to five minutes.
 */
const START_TIMEOUT_MS = { local: 30_000, other: 360_000 }
/** How long a recovery may go without a change of any file, if the worker cannot see whether its server is alive. */
const STANDSTILL_MS = 600_000
/**
 * How long to retry connecting after recovery has ended. All connection slots may be taken, or the host name or virtual
 * IP address may not point to the server yet. A Kubernetes Service waits for the readiness probe.
 */
const CONNECT_RETRY_MS = { local: 10_000, hidden: 120_000 }
/** SQLSTATE with which the server rejects connections until recovery has ended. */
const STARTING_UP = '57P03'

interface WritablePosition {
  timeline: number
  lsn: string
}

/**
 * The result of starting a restored server: its WAL position, or in `unconfirmed` the reason why Holdfast could not
 * confirm write access. In both cases the server has finished recovery, so clients may be writing.
 */
export type ServerStartResult = WritablePosition | { unconfirmed: string }

/**
 * Starts the server and waits until it has finished recovery and accepts writes.
 *
 * @param diagnose - Finds out why a server that is still in recovery has exited. Pass it only if the service
 *   is known to run its server in the worker's namespaces.
 * @throws PROCESS_FAILED if the server does not stay up. The error is retryable only if the next start may have another
 *   outcome.
 * @throws TARGET_NOT_REACHED if the server was started as a standby, or pauses its replay.
 */
export async function startServer(
  cluster: LiveCluster,
  systemId: string | undefined,
  { signal, onProgress }: DriverContext,
  diagnose?: () => Promise<StartFailure | undefined>,
): Promise<ServerStartResult> {
  const { dataDir } = cluster
  // Each start writes this file, so it reveals a server that has come and gone between two probes.
  const readStartTime = async () => (await stat(join(dataDir, 'postmaster.opts')).catch(ifMissing(undefined)))?.mtimeMs
  const previousStart = await readStartTime()
  // A supervisor may report a long recovery as a failed start, so the command's failure counts only if the server does
  // not stay up.
  const startError = await tryStartService(cluster, signal)
  const startTimeoutMs = diagnose ? START_TIMEOUT_MS.local : START_TIMEOUT_MS.other
  const isAtStandstill = watchForStandstill(dataDir, STANDSTILL_MS)
  const startedAt = Date.now()
  let wasRunning = false
  let lastRecoveringAt = Date.now()
  const probe = async () => {
    onProgress({ phase: 'recovery' })
    const result = await probeWrites(cluster, systemId).catch(toProbeFailure)
    const hasStarted = (await readStartTime()) !== previousStart
    const state = await readServerState(dataDir)
    const mayBeOpen = state !== 'stopped' && ('lsn' in result || !result.isStartingUp)
    const isRecovered = !(await hasSignalFile(dataDir)) || (mayBeOpen && (await hasLeftRecovery(cluster)))
    if (!isRecovered) await requireRecoveryCanEnd(dataDir, 'isPaused' in result)
    if (isRecovered && 'lsn' in result) return result

    // A recovered server that Holdfast cannot reach may still have other clients.
    const { reason, isPermanent, isStartingUp } = 'lsn' in result ? OTHER_SERVER_ANSWERS : result
    if (!isRecovered || state === 'stopped' || isStartingUp) lastRecoveringAt = Date.now()
    else if (isPermanent || Date.now() - lastRecoveringAt > CONNECT_RETRY_MS[state]) return { unconfirmed: reason }

    // Behind a readiness probe, a recovering server does not answer, so only its files show that it works.
    wasRunning ||= state !== 'stopped'
    if (state === 'local' || (state === 'hidden' && (isStartingUp || !(await isAtStandstill())))) return false
    const hasExited = state === 'stopped' && (wasRunning || hasStarted || startError !== undefined)
    if (state === 'stopped' && !hasExited && Date.now() - startedAt < startTimeoutMs) return false

    const failure = state === 'stopped' && !isRecovered ? await diagnose?.() : undefined
    const silence =
      state === 'hidden'
        ? `it has changed no file for ${STANDSTILL_MS / 1000} s, and does not answer: ${reason}`
        : `no server started there within ${startTimeoutMs / 1000} s`
    const cause = failure?.log ?? startError ?? (hasExited ? 'the server exited' : silence)
    throw errors.processFailed(`Cannot start PostgreSQL on ${dataDir}: ${cause}`, {
      object: dataDir,
      // A recovered cluster is never rolled back, so only a retry can start it again.
      retryable: failure ? failure.isTransient : isRecovered || wasRunning || hasStarted,
      next: `${failure ? 'fix the logged problem' : 'read the log of the service'}. ${isRecovered ? 'The restored cluster has finished its recovery, and stays in place' : 'A failed restore rolls back to the old cluster'}`,
    })
  }
  return until(probe, {
    timeoutMs: REPLAY_TIMEOUT_MS,
    everyMs: 250,
    label: `the server on ${dataDir} to accept writes`,
    signal,
  })
}

/** Throws TARGET_NOT_REACHED if the server was started in a way in which its recovery would never end. */
async function requireRecoveryCanEnd(dataDir: string, isPaused: boolean): Promise<void> {
  const isStandby = await pathExists(join(dataDir, 'standby.signal'))
  if (!isStandby && !isPaused) return
  const problem = isStandby ? 'it was started as a standby' : 'its replay is paused'
  throw errors.targetNotReached(
    `The server on ${dataDir} cannot finish its recovery: ${problem}, although Holdfast did not configure that`,
    {
      object: dataDir,
      next: 'set service.start to a command that starts PostgreSQL with its configuration files as they are, and stop any cluster manager. Then start the restore again',
    },
  )
}

/** The reason why write access could not be confirmed. */
interface WriteProbeFailure {
  reason: string
  isPermanent?: boolean
  isStartingUp?: boolean
  /** Set if the restored server itself answers, and has paused its replay. */
  isPaused?: true
}

const OTHER_SERVER_ANSWERS: WriteProbeFailure = { reason: 'another server answers at its address' }

/**
 * Tests whether the restored server accepts writes. Returns its WAL position, or the reason for the failure. The test
 * also fails if a different server answers at the address.
 */
function probeWrites(
  cluster: LiveCluster,
  systemId: string | undefined,
): Promise<WritablePosition | WriteProbeFailure> {
  return withClient(cluster.connection, {}, async (client) => {
    const { system, recovering, checkpoint } = await queryRow<{
      system: string
      recovering: boolean
      checkpoint: string
    }>(
      client,
      `select system_identifier::text as system, pg_is_in_recovery() as recovering, checkpoint_lsn::text as checkpoint
         from pg_control_system(), pg_control_checkpoint()`,
    )
    if (systemId !== undefined && system !== systemId)
      return { reason: `the server that answers belongs to the database system ${system}` }
    if (recovering) {
      const isPaused =
        (await queryValue<boolean>(client, 'select pg_is_wal_replay_paused()')) &&
        (await isServerIn(client, cluster.dataDir))
      return { reason: 'the server that answers is in recovery', ...(isPaused && { isPaused }) }
    }
    // The system identifier is not enough to recognize the server, because a promoted standby and the replaced cluster
    // have the same one.
    if (checkpoint !== (await readLiveControlData(cluster))['Latest checkpoint location']) return OTHER_SERVER_ANSWERS
    // Assigning a transaction ID tests write access.
    await client.query('select txid_current()')
    return queryRow<WritablePosition>(
      client,
      `select ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int as timeline, pg_current_wal_lsn()::text as lsn`,
    )
  })
}

function toProbeFailure(error: unknown): WriteProbeFailure {
  const { retryable = true, details = {} } = error instanceof HoldfastError ? error : {}
  return { reason: messageOf(error), isPermanent: !retryable, isStartingUp: details['sqlstate'] === STARTING_UP }
}
