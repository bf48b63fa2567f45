/** Replays the WAL in a hot standby that waits at chosen records, and continues without a restart. */
import { rename, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { formatLsn, parseLsn } from '../../core/wal/lsns.ts'
import type { SteppedReplayRequest, SteppedStandby } from '../../driver-kit/capabilities.ts'
import type { Job } from '../../driver-kit/job.ts'
import {
  type Client,
  closeSession,
  connect,
  queryRow,
  queryRows,
  queryValue,
  withDatabase,
} from '../../postgres/connection/client.ts'
import { giveToPostgres, startInstance, stopInstance } from '../../postgres/instance/isolated-instance.ts'
import { FIRST_USER_OID } from '../../postgres/restore/dependencies.ts'
import { toSuperuserConnection } from '../../postgres/restore/restore-sessions.ts'
import { SCRATCH_USER } from '../../util/process/launch.ts'
import { run } from '../../util/process/run.ts'
import type { PhysicalSourceConfig } from './config.ts'
import type { ClusterPart, InstanceDirs, PhysicalEngine } from './engine.ts'
import { followLog, REPLAY_TIMEOUT_MS, replayFailure } from './replay.ts'
import { listInstanceMounts, requireSpace, restoreAndReplay } from './restore.ts'
import { WalFeed } from './wal-feed.ts'

/** These override the recovery settings with which the instance has reached the first position. */
const STANDBY_SETTINGS = {
  restore_command: '',
  recovery_target_lsn: '',
  wal_retrieve_retry_interval: '1ms',
  wal_recycle: 'off',
  // A waiting standby logs at every retry.
  log_min_messages: 'fatal',
}

/** Implements `PointInTime.replayInSteps`. */
export async function replayInSteps(engine: PhysicalEngine, request: Job<PhysicalSourceConfig> & SteppedReplayRequest) {
  // An ordinary recovery leads to the first position. Unlike a standby, it fails if the WAL before that is unusable.
  const { lsn, timeline, dir } = request
  const job = { ...request, options: {}, stopAt: { lsn, timeline, acceptsEarlierEnd: true } }
  const part = selectPart(request)
  const backup = { ...(await engine.openBackup(job, true)), database: 'template1' }
  const { target, dirs, binDir, listing, archiveGet } = await restoreAndReplay(job, backup, part)
  const connection = await toSuperuserConnection(target.connection)

  // A paused recovery can only be promoted, so the instance starts again as a standby.
  await stopInstance(dirs)
  const feed = new WalFeed({ ...dirs, downloadPath: join(dir, 'segment'), listing, timeline, archiveGet })
  await feed.cutAt(parseLsn(lsn))
  const signalFile = join(dirs.dataDir, 'standby.signal')
  await rm(signalFile, { force: true })
  await writeFile(signalFile, '', { flag: 'wx' })
  await giveToPostgres(signalFile, SCRATCH_USER)

  const standby = new Standby(connection, { request, dirs, binDir, part, feed })
  try {
    await standby.advance('before', parseLsn(lsn))
    await request.use(standby)
  } finally {
    await standby.disconnect()
  }
}

interface StandbyParts {
  request: SteppedReplayRequest
  dirs: InstanceDirs
  binDir: string
  part: ClusterPart | undefined
  feed: WalFeed
}

/** Most steps need only a few polls, so the first ones follow each other quickly. */
const FAST_POLLS = 50
const SLOW_POLL_MS = 20
/** A standby that asks for more WAL in this many slow polls, without advancing, cannot read the WAL that it has. */
const MAX_IDLE_POLLS = 250

const REPLAY_STATE_SQL = `select pg_is_wal_replay_paused() as "isPaused", exists (select from pg_stat_activity a
  where a.backend_type = 'startup' and a.wait_event = 'RecoveryRetrieveRetryInterval') as "isIdle"`

class Standby implements SteppedStandby {
  readonly connection: string
  restarts = 0
  readonly #parts: StandbyParts
  /** The limits, such as `max_connections`, that the source has raised since the first position. */
  readonly #raised: Record<string, string> = {}
  /** Undefined while the instance is stopped. */
  #session: Client | undefined
  #position = 0n

  constructor(connection: string, parts: StandbyParts) {
    this.connection = connection
    this.#parts = parts
  }

  async advance(side: 'before' | 'through', lsn: bigint): Promise<void> {
    const { feed } = this.#parts
    const awaitReplay = (position: bigint) => this.#awaitReplay(position)
    await (side === 'before' ? feed.writeUpTo(lsn, awaitReplay) : feed.writeRecord(lsn, awaitReplay))
    this.#position = side === 'before' ? feed.findPreviousEnd(lsn) : lsn + 1n
    await awaitReplay(this.#position)
  }

  async withPromotedCopy<T>(use: () => Promise<T>): Promise<T> {
    const { request, dirs, part } = this.#parts
    await this.#stop()
    await requireSpace(request.dir, part?.bytes ?? request.manifest.sizeBytes)
    const putBack = await saveFiles(dirs, request.signal)

    await this.#awaitReplay(this.#position)
    if (!(await queryValue<boolean>(this.connection, 'select pg_promote(true, 3600)')))
      throw errors.processTimeout(`The instance in ${request.dir} was not promoted within an hour`, {
        object: request.dir,
      })
    await rollBackPrepared(this.connection, part)
    const result = await use()

    // The next call of a method starts the standby again.
    await this.#stop()
    await putBack()
    return result
  }

  async disconnect(): Promise<void> {
    if (this.#session) await closeSession(this.#session)
    this.#session = undefined
  }

  async #stop(): Promise<void> {
    await this.disconnect()
    await stopInstance(this.#parts.dirs)
    this.restarts += 1
  }

  /** Starts the instance if it is stopped, and again if it has exited because one of its limits was too low. */
  async #awaitReplay(position: bigint): Promise<void> {
    const { request, dirs, binDir } = this.#parts
    const { dataDir } = dirs
    const { signal } = request
    const logFile = `${dataDir}.log`
    try {
      if (!this.#session) {
        await rm(logFile, { force: true })
        const settings = { ...STANDBY_SETTINGS, ...this.#raised }
        const mounts = listInstanceMounts(request.dir)
        await startInstance({ dataDir, binDir, mounts, settings, timeoutMs: REPLAY_TIMEOUT_MS, signal })
        this.#session = await connect(this.connection, { signal })
      }
      await this.#poll(this.#session, position)
    } catch (error) {
      if (signal.aborted || hasErrorCode(error, 'INTEGRITY')) throw error
      await this.#stop()
      const log = await followLog(logFile)()
      if (Object.entries(log.raised).every(([name, value]) => this.#raised[name] === value))
        throw replayFailure(log, dataDir, error)
      Object.assign(this.#raised, log.raised)
      await this.#awaitReplay(position)
    }
  }

  async #poll(session: Client, position: bigint): Promise<void> {
    let idle = { at: '', polls: 0 }
    for (let polls = 0; idle.polls < MAX_IDLE_POLLS; polls++) {
      const at = await queryValue(session, 'select pg_last_wal_replay_lsn()::text')
      if (parseLsn(at) >= position) return
      await delay(polls < FAST_POLLS ? 1 : SLOW_POLL_MS)
      if (polls < FAST_POLLS) continue

      // A standby pauses if a limit is too low. When it is resumed, it logs the needed value and exits.
      const { isPaused, isIdle } = await queryRow<{ isPaused: boolean; isIdle: boolean }>(session, REPLAY_STATE_SQL)
      if (isPaused) await session.query('select pg_wal_replay_resume()')
      idle = { at, polls: at === idle.at ? idle.polls + Number(isIdle) : 0 }
    }
    throw errors.integrity(`Cannot replay the WAL up to ${formatLsn(position)}: it is unreadable at ${idle.at}`, {
      object: idle.at,
      next: 'restore the table from a dump, or with an earlier --time',
    })
  }
}

/** A database that is newer than the base backup may be a clone of another one, and would then consist of its zeros. */
function selectPart({
  manifest,
  onlyDatabase,
}: Pick<SteppedReplayRequest, 'manifest' | 'onlyDatabase'>): ClusterPart | undefined {
  const databases = manifest.consistency.databaseOids ?? []
  if (!onlyDatabase || !databases.some(({ oid }) => oid === onlyDatabase.oid)) return undefined
  const omitted = databases.flatMap(({ oid, name }) =>
    oid < FIRST_USER_OID || oid === onlyDatabase.oid || name === 'template1' ? [] : oid,
  )
  return omitted.length > 0 ? { omitted, bytes: Math.min(onlyDatabase.bytes, manifest.sizeBytes) } : undefined
}

/** Copies the files of a stopped instance, and returns a function that puts the copies in their place. */
async function saveFiles({ dataDir, workDir }: InstanceDirs, signal: AbortSignal): Promise<() => Promise<void>> {
  const folders = [dataDir, join(workDir, 'tablespaces')]
  for (const folder of folders)
    await run({ program: 'cp', args: ['-a', '--reflink=auto', '--', folder, `${folder}-saved`] }, { signal })
  return async () => {
    await run({ program: 'rm', args: ['-rf', '--', ...folders] }, { signal })
    for (const folder of folders) await rename(`${folder}-saved`, folder)
  }
}

/** A prepared transaction keeps its locks after a promotion. */
async function rollBackPrepared(connection: string, part: ClusterPart | undefined): Promise<void> {
  const prepared = await queryRows<{ database: string; sql: string }>(
    connection,
    `select d.datname::text as database, format('rollback prepared %L', p.gid) as sql
     from pg_prepared_xacts p join pg_database d on d.datname = p.database where d.oid <> all($1::oid[])`,
    part?.omitted ?? [],
  )
  for (const { database, sql } of prepared) await queryRows(withDatabase(connection, database), sql)
}
