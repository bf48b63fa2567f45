/**
 * Follows the WAL replay of a restored instance through its server log and SQL. Accepting connections does not mean that replay has reached
 * its target.
 */
import { open } from 'node:fs/promises'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import type { Progress } from '../../core/progress.ts'
import { withClient } from '../../postgres/client.ts'
import { findRunningInstance } from '../../postgres/instance.ts'

export interface ReplayStopPosition {
  lsn: string
  time?: string
  xid?: string
  paused: boolean
  reason: string
}

/** Facts collected from the server log so far. */
export interface ReplayLog {
  /** The text after "recovery stopping", such as `at restore point "x", time …` or `before commit of transaction 7, time …`. */
  stopping?: string
  redoDone?: string
  lastCommit?: string
  lastRestored?: string
  restored: number
  endedEarly?: boolean
  beforeConsistency?: boolean
  promoted?: boolean
  /** True if `restore_command` failed, which PostgreSQL treats as the end of the archive. */
  hasFetchFailed?: boolean
  /** PostgreSQL says that the WAL does not make the files of the backup consistent. */
  isInconsistent?: boolean
  /** Settings that the source raised after the backup, with their new values. */
  raised: Record<string, string>
  complaints: string[]
}

/** Returns a function that reads the lines added since its last call and returns the accumulated facts. `from` is a byte offset. */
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
      for (const line of lines) parseLogLine(log, line)
      return log
    } finally {
      await handle.close()
    }
  }
}

const MAX_ERROR_LINES = 20

function parseLogLine(log: ReplayLog, line: string): void {
  const found = (pattern: RegExp) => pattern.exec(line)?.[1]
  log.stopping = found(/recovery stopping (.*)$/) ?? log.stopping
  log.redoDone = found(/redo done at ([0-9A-F]+\/[0-9A-F]+)/) ?? log.redoDone
  log.lastCommit = found(/last completed transaction was at log time (.*)$/) ?? log.lastCommit
  log.lastRestored = found(/restored log file "([0-9A-F]{24})"/) ?? log.lastRestored
  if (/restored log file "[0-9A-F]{24}"/.test(line)) log.restored += 1
  if (/recovery ended before configured recovery target was reached/.test(line)) log.endedEarly = true
  if (/requested recovery stop point is before consistent recovery point/.test(line)) log.beforeConsistency = true
  if (/archive recovery complete/.test(line)) log.promoted = true
  if (/ERROR: \[\d+\]|^(cp|mv): /.test(line)) log.hasFetchFailed = true
  if (/could not locate required checkpoint|WAL ends before (end of|consistent)|references to invalid pages/.test(line))
    log.isInconsistent = true
  const raised = /(\w+) = \d+ is a lower setting than on the primary server, where its value was (\d+)/.exec(line)
  if (raised) log.raised[raised[1] as string] = raised[2] as string
  if (/(ERROR|FATAL|PANIC|WARN)/.test(line)) log.complaints = [...log.complaints, line].slice(-MAX_ERROR_LINES)
}

export interface ReplayWatchOptions {
  dataDir: string
  connection: string
  log: () => Promise<ReplayLog>
  /** True if the instance replays all WAL and promotes itself instead of pausing at a target. */
  toTheEnd: boolean
  signal: AbortSignal
  onProgress(progress: Progress): void
}

const DAY_MS = 24 * 3600 * 1000

/**
 * Waits until replay has stopped. Returns the position, or the settings that must be raised before replay can continue. Throws the error
 * from `replayFailure` if the server exits.
 */
export async function awaitReplayStop(watch: ReplayWatchOptions): Promise<ReplayStopPosition | { raised: Record<string, string> }> {
  return until(
    async () => {
      const log = await watch.log()
      watch.onProgress({ phase: `replay ${log.lastRestored ?? ''}`.trim(), parts: log.restored })
      if (!(await findRunningInstance(watch.dataDir))) throw replayFailure(await watch.log(), watch.dataDir)
      if (Object.keys(log.raised).length > 0) return { raised: log.raised }
      if (watch.toTheEnd) return log.promoted ? readPromotedPosition(watch.connection, log) : false
      // Replay also pauses if settings are too low, so a pause counts only after the log reports that the target was reached.
      return log.stopping === undefined ? false : readPausedPosition(watch.connection, log)
    },
    { timeoutMs: DAY_MS, everyMs: 100, what: `replay in ${watch.dataDir} to stop`, signal: watch.signal },
  )
}

async function readPausedPosition(connection: string, log: ReplayLog): Promise<ReplayStopPosition | false> {
  const row = await readRecoveryState(connection)
  if (row?.pause !== 'paused' || !row.lsn) return false
  const xid = /^after commit of transaction (\d+)/.exec(log.stopping ?? '')?.[1]
  return { lsn: row.lsn, ...(row.time ? { time: row.time } : {}), ...(xid ? { xid } : {}), paused: true, reason: log.stopping ?? '' }
}

async function readPromotedPosition(connection: string, log: ReplayLog): Promise<ReplayStopPosition | false> {
  const row = await readRecoveryState(connection)
  if (!row || row.recovering) return false
  return {
    lsn: log.redoDone ?? '0/0',
    ...(log.lastCommit ? { time: new Date(log.lastCommit).toISOString() } : {}),
    paused: false,
    reason: `at the end of the archive, ${log.lastRestored ?? ''}`,
  }
}

interface RecoveryState {
  recovering: boolean
  pause: string | null
  lsn: string | null
  time: string | null
}

/** Returns the recovery state, or undefined if the query fails. It can fail if the instance is promoted between the two queries. */
async function readRecoveryState(connection: string): Promise<RecoveryState | undefined> {
  return withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ recovering: boolean }>('select pg_is_in_recovery() as recovering')
    const recovering = rows[0]?.recovering ?? false
    const sql = recovering
      ? `select pg_get_wal_replay_pause_state() as pause, pg_last_wal_replay_lsn()::text as lsn, to_char(pg_last_xact_replay_timestamp() at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as time`
      : 'select null as pause, null as lsn, null as time'
    return { recovering, ...((await client.query(sql)).rows[0] as Omit<RecoveryState, 'recovering'>) }
  }).catch(() => undefined)
}

/** Builds the error for an instance that exited during replay: TARGET_OUT_OF_RANGE, TARGET_NOT_REACHED or INTEGRITY. */
export function replayFailure(log: ReplayLog, object: string, cause?: unknown): HoldfastError {
  const where = log.redoDone
    ? `replay ended at ${log.redoDone}${log.lastCommit ? `, its last commit at ${log.lastCommit}` : ', with no commit'}`
    : 'nothing was replayed'
  const isDataAtFault = !log.hasFetchFailed && (log.endedEarly || log.isInconsistent)
  const details = {
    stoppedAt: log.redoDone,
    lastCommit: log.lastCommit,
    lastWal: log.lastRestored,
    complaints: log.complaints,
    isDataAtFault,
  }
  if (log.beforeConsistency)
    return errors.targetOutOfRange('the target is before the end of the backup that replay began with', {
      object,
      details,
      cause,
      next: 'begin with an earlier recovery point',
    })
  if (log.endedEarly) {
    return errors.targetNotReached(`the archived WAL ends before the target: ${where}`, {
      object,
      details,
      cause,
      next: `choose an earlier target, or "latest": for a time after ${log.lastCommit ?? 'the last commit'} it gives the same state if nothing was committed since`,
    })
  }
  return errors.integrity(`the copy ended while it replayed: ${where}: ${log.complaints.at(-1) ?? 'its log says nothing'}`, {
    object,
    details,
    cause,
    next: 'read complaints in details: a WAL segment may be missing or damaged',
  })
}
