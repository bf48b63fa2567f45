/**
 * Follows the WAL replay of a restored instance through its server log and SQL. Accepting connections does not mean
 * that replay has reached its target.
 */
import { open } from 'node:fs/promises'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../util/concurrency/wait.ts'
import type { DriverContext } from '../../core/progress.ts'
import { roundUpToMillisecond } from '../../core/time/round-up.ts'
import { queryRow, withClient } from '../../postgres/connection/client.ts'
import { findRunningInstance } from '../../postgres/instance/isolated-instance.ts'

export interface ReplayStopPosition {
  lsn: string
  time?: string
  xid?: string
  paused: boolean
  reason: string
}

/** The progress and errors of a WAL replay, as parsed from the server log so far. */
interface ReplayLog {
  /**
   * The reason why replay stopped, as logged after "recovery stopping". Examples: `at restore point "x", time …` and
   * `before commit of transaction 7, time …`.
   */
  stopping?: string
  redoDone?: string
  lastCommit?: string
  lastRestored?: string
  restored: number
  endedEarly?: boolean
  beforeConsistency?: boolean
  promoted?: boolean
  /** The last error of `restore_command`, which PostgreSQL treats as the end of the archive. */
  fetchError?: string
  /** The last message about a WAL record that could not be read. */
  badRecord?: string
  /** The first error that ended the server, with its DETAIL, HINT and CONTEXT lines. */
  fatal?: string
  /** True if PostgreSQL logged that the WAL does not make the files of the backup consistent. */
  isInconsistent?: boolean
  /**
   * Server limits, such as `max_connections`, that were raised on the source after the backup, with their new values.
   */
  raised: Record<string, string>
  complaints: string[]
}

/**
 * Returns a function that follows a server log from the byte offset `from`. Each call parses the new lines and returns
 * the accumulated state of the WAL replay.
 */
export function followLog(file: string, from = 0): () => Promise<ReplayLog> {
  const log: ReplayLog = { restored: 0, raised: {}, complaints: [] }
  let position = from
  let rest = ''
  return async () => {
    const handle = await open(file, 'r').catch(() => undefined)
    if (!handle) return log
    try {
      const { size } = await handle.stat()
      if (size <= position) return log
      const { bytesRead, buffer } = await handle.read(Buffer.alloc(size - position), 0, size - position, position)
      position += bytesRead
      const lines = (rest + buffer.toString('utf8', 0, bytesRead)).split('\n')
      rest = lines.pop() ?? ''
      const messages = lines.join('\n').replace(CONTINUATION, ' ')
      for (const message of messages.split('\n')) parseLogLine(log, message)
      return log
    } finally {
      await handle.close()
    }
  }
}

const MAX_ERROR_LINES = 20
/** Matches the start of a line that continues a message of PostgreSQL or pgBackRest. */
const CONTINUATION = /\n[ \t]+|\n.*?\] (?=DETAIL:|HINT:|CONTEXT:)/g
/** Matches the errors that end only a session, such as Holdfast's own attempts to connect while the server starts. */
const REFUSED_CONNECTION =
  /FATAL: +(the database system is|terminating connection|(role|database) ".*" (does not exist|is not))/
/** Captures the message of a line whose severity is LOG. The output of a program can precede it on the same line. */
const LOG_MESSAGE = /^(?:(?!\] [A-Z]+: {2}).)*\] LOG: +(?:00000: )?(.*)/
const BAD_RECORD =
  /LOG: +((?:invalid (?:record|magic|resource|contrecord|info)|incorrect resource manager|record with|unexpected pageaddr).*)/

function parseLogLine(log: ReplayLog, line: string): void {
  const found = (pattern: RegExp) => pattern.exec(line)?.[1]

  // A message can quote a user's text, so positions and times count only at its start.
  const message = LOG_MESSAGE.exec(line)?.[1] ?? ''
  const stated = (pattern: RegExp) => pattern.exec(message)?.[1]
  const restored = stated(/^restored log file "([0-9A-F]{24})"/)
  log.stopping = stated(/^recovery stopping (.*)/) ?? log.stopping
  log.redoDone = stated(/^redo done at ([0-9A-F]+\/[0-9A-F]+)/) ?? log.redoDone
  log.lastCommit = stated(/^last completed transaction was at log time (.*)/) ?? log.lastCommit
  log.lastRestored = restored ?? log.lastRestored
  if (restored) log.restored += 1
  if (/^archive recovery complete/.test(message)) log.promoted = true

  if (/recovery ended before configured recovery target was reached/.test(line)) log.endedEarly = true
  if (/requested recovery stop point is before consistent recovery point/.test(line)) log.beforeConsistency = true
  log.fetchError = found(/(ERROR: \[\d+\].*|^ERROR: .*|^(?:cp|mv): .*)/) ?? log.fetchError
  log.badRecord = found(BAD_RECORD) ?? log.badRecord
  if (!REFUSED_CONNECTION.test(line))
    log.fatal ??= found(/\] ((?:FATAL|PANIC): .*)/) ?? found(/\] LOG: +(.* was terminated by signal .*)/)
  if (/could not locate required checkpoint|WAL ends before (end of|consistent)|references to invalid pages/.test(line))
    log.isInconsistent = true
  const raised = /(\w+) = \d+ is a lower setting than on the primary server, where its value was (\d+)/.exec(line)
  if (raised) log.raised[raised[1] as string] = raised[2] as string
  if (/(ERROR|FATAL|PANIC|WARN)/.test(line)) log.complaints = [...log.complaints, line].slice(-MAX_ERROR_LINES)
}

/**
 * A PostgreSQL instance that replays WAL. `isUnbounded` is true if the instance has no recovery target, and so promotes
 * itself at the end of the WAL instead of pausing.
 */
interface ReplayingInstance {
  dataDir: string
  connection: string
  readLog(): Promise<ReplayLog>
  isUnbounded: boolean
}

/** The time limit of a WAL replay. */
export const REPLAY_TIMEOUT_MS = 24 * 3600 * 1000

/**
 * Waits until WAL replay has stopped. Returns the position, or the settings that must be raised before replay can
 * continue. If the server exits, throws an error that is derived from the server log.
 */
export function awaitReplayStop(
  { dataDir, connection, readLog, isUnbounded }: ReplayingInstance,
  { signal, onProgress }: DriverContext,
): Promise<ReplayStopPosition | Pick<ReplayLog, 'raised'>> {
  const probe = async () => {
    const log = await readLog()
    onProgress({ phase: `replay ${log.lastRestored ?? ''}`.trim(), parts: log.restored })
    if (!(await findRunningInstance(dataDir))) throw replayFailure(await readLog(), dataDir)
    if (Object.keys(log.raised).length > 0) return { raised: log.raised }
    // Without a target, PostgreSQL promotes itself after a failed fetch.
    if (isUnbounded && log.promoted && log.fetchError) throw replayFailure({ ...log, endedEarly: true }, dataDir)
    if (isUnbounded) return log.promoted && readPromotedPosition(connection, log)
    // Replay also pauses if settings are too low, so a pause counts only after the log reports that the target was
    // reached.
    return log.stopping !== undefined && readPausedPosition(connection, log.stopping)
  }
  return until(probe, { timeoutMs: REPLAY_TIMEOUT_MS, everyMs: 100, label: `replay in ${dataDir} to stop`, signal })
}

async function readPausedPosition(connection: string, reason: string): Promise<ReplayStopPosition | undefined> {
  const row = await tryQueryRow<{ state: string; lsn: string | null; time: string | null }>(
    connection,
    `select pg_get_wal_replay_pause_state() as state, pg_last_wal_replay_lsn()::text as lsn,
      to_char(pg_last_xact_replay_timestamp() at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as time
     where pg_is_in_recovery()`,
  )
  if (row?.state !== 'paused' || !row.lsn) return undefined
  return {
    lsn: row.lsn,
    time: row.time ?? undefined,
    xid: /^after commit of transaction (\d+)/.exec(reason)?.[1],
    paused: true,
    reason,
  }
}

async function readPromotedPosition(connection: string, log: ReplayLog): Promise<ReplayStopPosition | undefined> {
  if (!(await tryQueryRow(connection, 'select 1 where not pg_is_in_recovery()'))) return undefined
  const time = log.lastCommit && roundUpToMillisecond(log.lastCommit)
  return {
    lsn: log.redoDone ?? '0/0',
    time,
    paused: false,
    reason: `at the end of the archive, ${log.lastRestored ?? ''}`,
  }
}

/**
 * Returns the first row of a query, or undefined if the query fails or returns no rows. Failures are expected while the
 * instance starts or is promoted, so the caller polls again.
 */
const tryQueryRow = <Row extends object>(connection: string, sql: string): Promise<Row | undefined> =>
  queryRow<Row>(connection, sql).catch(() => undefined)

/** Promotes an instance that is paused at its recovery target by resuming replay. */
export async function promoteRestoredInstance(connection: string, signal: AbortSignal): Promise<void> {
  await withClient(connection, {}, async (client) => {
    const isPromoted = async () => (await client.query('select 1 where not pg_is_in_recovery()')).rows.length > 0
    if (await isPromoted()) return
    await client.query('select pg_wal_replay_resume()')
    await until(isPromoted, { timeoutMs: 600_000, label: 'the restored instance to finish its recovery', signal })
  })
}

/** Matches the errors with which PostgreSQL reports damaged files or WAL. */
const DAMAGE = /WAL redo at|invalid (page|checkpoint|data)|checksum|corrupt|could not (locate|read block)/

/**
 * Builds the error for an instance that exited during replay. It quotes the server, and suspects damage only if the log
 * reports some.
 */
export function replayFailure(log: ReplayLog, object: string, cause?: unknown): HoldfastError {
  const { fetchError, badRecord, fatal = cause === undefined ? 'its log has no error' : messageOf(cause) } = log
  const progress = log.redoDone
    ? `replay ended at ${log.redoDone}${log.lastCommit ? `, its last commit at ${log.lastCommit}` : ', with no commit'}`
    : `the last WAL segment was ${log.lastRestored ?? 'none'}`
  const details = {
    stoppedAt: log.redoDone,
    lastCommit: log.lastCommit,
    lastWal: log.lastRestored,
    complaints: log.complaints,
    isDataAtFault: fetchError === undefined && Boolean(log.endedEarly || log.isInconsistent || DAMAGE.test(fatal)),
  }
  const options = { object, details, cause }
  const exited = `the restored instance exited during replay (${progress}): ${fatal}`
  if (/No space left on device/.test(`${fetchError} ${fatal}`))
    return errors.spaceShort(`${exited} ${fetchError ?? ''}`.trim(), options)
  if (log.beforeConsistency)
    return errors.targetOutOfRange('the target is before the end of the base backup', {
      ...options,
      next: 'start from an earlier recovery point',
    })
  if (fetchError !== undefined && (log.endedEarly || log.isInconsistent || /could not restore file/.test(fatal)))
    return errors.targetNotReached(`Cannot fetch the WAL up to the target (${progress}): ${fetchError}`, {
      ...options,
      // These are pgBackRest's codes for network errors.
      retryable: /\[(049|101)\]/.test(fetchError),
      next: 'fix that error of the WAL archive, then start the run again',
    })
  if (log.endedEarly)
    return errors.targetNotReached(
      `the archived WAL ends before the target: ${progress}${badRecord ? `; the server logged: ${badRecord}` : ''}`,
      {
        ...options,
        next: `check the target; or choose an earlier one${log.lastCommit ? `, such as --time ${roundUpToMillisecond(log.lastCommit)}` : ''}`,
      },
    )
  if (log.isInconsistent || DAMAGE.test(fatal))
    return errors.integrity(`${exited}${badRecord ? `; before that: ${badRecord}` : ''}`, options)
  // A server that was killed, for example for lack of memory, may succeed next time.
  const retryable = log.fatal === undefined || /by signal 9/.test(fatal)
  // Unless the archive failed, the cause is unknown. A verification then records the failure, but a restore does not
  // mark the backup.
  const unknown = { ...details, isDataAtFault: fetchError === undefined ? undefined : false }
  return errors.processFailed(exited, {
    ...options,
    details: unknown,
    retryable,
    next: 'fix the error that the server reports, then start the run again',
  })
}
