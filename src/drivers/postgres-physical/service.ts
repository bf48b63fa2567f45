/** Stops and starts the live server with the source's `service` commands, and waits until it accepts writes. */
import { join } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { signalAll } from '../../process/find-processes.ts'
import { run } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import type { DriverContext } from '../../core/progress.ts'
import { withClient } from '../../postgres/client.ts'
import { findRunningInstance } from '../../postgres/instance.ts'
import { readLiveControlData, isRunning, type LiveCluster, requireStopped, lstatIfExists } from './data-directory.ts'

const SERVICE_COMMAND_TIMEOUT_MS = 300_000
const SHUTDOWN_TIMEOUT_MS = 120_000
const DAY_MS = 24 * 3600 * 1000
/** How long to wait for a server process. A start command may return before the server has started. */
const PROCESS_START_TIMEOUT_MS = 30_000
/** How long to retry connecting after recovery has ended. All connection slots may be taken, or the address may still be moving. */
const CONNECT_RETRY_MS = 10_000
/** SQLSTATE with which the server rejects connections until recovery has ended. */
const STARTING_UP = '57P03'

/**
 * Stops the server. If the source has no `service`, only checks that the server is stopped.
 * @throws SOURCE_LOCKED if a process still uses the data directory.
 */
export async function stopServer(cluster: LiveCluster, signal: AbortSignal): Promise<void> {
  if (!cluster.service) return requireStopped(cluster)
  // The processes of a server in another container are not visible. In that case, wait until postmaster.pid is removed.
  const isInOtherContainer = !(await isRunning(cluster)) && (await isAnswering(cluster))
  await runServiceCommand(cluster.service.stop, signal)
  const isStopped = async () =>
    !(await isRunning(cluster)) && !(isInOtherContainer && (await lstatIfExists(`${cluster.dataDir}/postmaster.pid`)))
  await until(isStopped, { timeoutMs: SHUTDOWN_TIMEOUT_MS, what: `the server on ${cluster.dataDir} to end`, signal }).catch(
    async (error: unknown) => {
      await requireStopped(cluster)
      throw error
    },
  )
}

export interface WritablePosition {
  timeline: number
  lsn: string
}

/**
 * The server runs and has finished recovery, so clients may be writing to it, but Holdfast could not confirm that. `unseen` is the reason.
 */
export interface UnconfirmedStart {
  unseen: string
}

export type ServerStartResult = WritablePosition | UnconfirmedStart

/** Returns true if recovery.signal is gone. A staged cluster has this file, and PostgreSQL removes it before it accepts writes. */
export async function hasFinishedRecovery(dataDir: string): Promise<boolean> {
  return (await lstatIfExists(join(dataDir, 'recovery.signal'))) === undefined
}

/**
 * Starts the server and waits until it has finished recovery and accepts writes.
 * @throws PROCESS_FAILED if the server does not stay up.
 */
export async function startServer(cluster: LiveCluster, systemId: string | undefined, context: DriverContext): Promise<ServerStartResult> {
  const { signal, onProgress } = context
  if (!cluster.service) throw new Error('only a source with a service is started')
  // A supervisor may report a long recovery as a failed start, so the command's failure counts only if the server does not stay up.
  const startError = await runServiceCommand(cluster.service.start, signal).then(
    () => undefined,
    (error: unknown) => (signal.aborted ? Promise.reject(error) : messageOf(error)),
  )
  let lastSeenRunningAt = Date.now()
  let lastRecoveringAt = Date.now()
  return until(
    async () => {
      onProgress({ phase: 'recovery' })
      const found = await probeWrites(cluster, systemId)
      const [ended, running] = await Promise.all([hasFinishedRecovery(cluster.dataDir), isRunning(cluster)])
      if (ended && 'lsn' in found) return found
      const { why, mayPass, startingUp } = 'lsn' in found ? OTHER_SERVER_ANSWERS : found
      if (running) lastSeenRunningAt = Date.now()
      if (!ended || !running || startingUp) lastRecoveringAt = Date.now()
      else if (!mayPass || Date.now() - lastRecoveringAt > CONNECT_RETRY_MS) return { unseen: why }
      if (Date.now() - lastSeenRunningAt < PROCESS_START_TIMEOUT_MS) return false
      throw errors.processFailed(`Cannot start PostgreSQL on ${cluster.dataDir}: ${startError ?? why}`, {
        object: cluster.dataDir,
        next: 'read the log of PostgreSQL. The restore tries again, and finally puts the old cluster back, unless the new one has finished its recovery',
      })
    },
    { timeoutMs: DAY_MS, everyMs: 250, what: `the server on ${cluster.dataDir} to take writes`, signal },
  )
}

/** Returns true if any server answers at the cluster's address. */
async function isAnswering({ connection }: LiveCluster): Promise<boolean> {
  return withClient(connection, {}, async (client) => (await client.query('select 1')).rowCount === 1).catch(() => false)
}

/** Reason why write access could not be confirmed. `mayPass` is true if the reason may be temporary. */
interface WriteProbeFailure {
  why: string
  mayPass: boolean
  startingUp?: boolean
}

const OTHER_SERVER_ANSWERS: WriteProbeFailure = { why: 'another server answers at its address', mayPass: true }

/** Returns the server's WAL position if it accepts writes, or the reason why not. Fails if a different server answers at the address. */
async function probeWrites(cluster: LiveCluster, systemId: string | undefined): Promise<WritablePosition | WriteProbeFailure> {
  return withClient(cluster.connection, {}, async (client) => {
    const { rows } = await client.query<{ system: string; recovering: boolean; checkpoint: string }>(
      `select system_identifier::text as system, pg_is_in_recovery() as recovering, checkpoint_lsn::text as checkpoint
         from pg_control_system(), pg_control_checkpoint()`,
    )
    const [row] = rows
    if (systemId !== undefined && row?.system !== systemId)
      return { why: `the server that answers is of database system ${row?.system}`, mayPass: true }
    if (row?.recovering !== false) return { why: 'the server that answers is in recovery', mayPass: true }
    if (row.checkpoint !== (await readCheckpointLsn(cluster))) return OTHER_SERVER_ANSWERS
    // Assigning a transaction ID tests write access.
    await client.query('select txid_current()')
    const { rows: at } = await client.query<WritablePosition>(
      `select ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int as timeline, pg_current_wal_lsn()::text as lsn`,
    )
    return at[0] as WritablePosition
  }).catch(toProbeFailure)
}

/**
 * Reads the latest checkpoint from the data directory. The system identifier is not enough to recognize the server, because a promoted
 * standby and the replaced cluster have the same identifier.
 */
async function readCheckpointLsn(cluster: LiveCluster): Promise<string | undefined> {
  return (await readLiveControlData(cluster))['Latest checkpoint location']
}

function toProbeFailure(error: unknown): WriteProbeFailure {
  const { retryable = true, details = {} } = error instanceof HoldfastError ? error : {}
  return { why: messageOf(error), mayPass: retryable, startingUp: details['sqlstate'] === STARTING_UP }
}

/** Makes a running server reload its configuration. */
export async function reloadConfiguration({ dataDir }: LiveCluster): Promise<void> {
  const running = await findRunningInstance(dataDir)
  if (running) signalAll([{ pid: running.pid, cwd: dataDir, name: 'postgres' }], 'SIGHUP')
}

export async function runServiceCommand([program = '', ...args]: readonly string[], signal: AbortSignal): Promise<void> {
  await run({ program, args, cwd: '/' }, { timeoutMs: SERVICE_COMMAND_TIMEOUT_MS, signal })
}
