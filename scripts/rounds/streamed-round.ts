/**
 * One round with streamed WAL and an asynchronous standby: two planned switches, or two crashes with a rebuild after
 * each. A moment of each timeline is then restored, and compared with the client's log. Each site has a cascading replica,
 * which must have the primary's rows after each switch.
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { FailoverReport, StandbyReport } from '../../src/contract/failover.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import type { RecoveryWindows } from '../../src/core/wal/pitr-plan.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { findWalStream } from '../../src/temporal/wal-streams.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { awaitUnattendedResult, readWrittenIds } from '../quickstart/session.ts'
import { holdfastCommand } from '../quickstart/stack.ts'
import { killServer } from '../quickstart/steps-failover.ts'
import { awaitWrites, findMissingIds, readWriterLog } from '../quickstart/writer-log.ts'
import { assertNoInactiveSlots, assertSinglePrimary } from './guarantees.ts'
import { type ClientOutage, measureSwitch } from './measure-switch.ts'
import type { Random } from './random.ts'
import { assertReplicaHasRows, assertReplicaIsReported, cloneReplica } from './replicas.ts'
import { assertNoClientErrors, beginRound, type RoundOptions, runApproved, startApproved } from './round.ts'
import type { RoundsSession } from './setup.ts'
import { startSlowBackups } from './slow-backups.ts'
import { generateWalTraffic } from './traffic.ts'

/** The goal for the age of the oldest acknowledged commit that a crash loses. */
const MAX_LOST_SECONDS = 15
/** Each client of the writer can have one commit whose acknowledgement is not logged yet. */
const WRITER_CLIENTS = 4

type Crash = 'killed' | 'killed, standby cut off' | 'killed, repository silent'

/** The result of one switch. */
export interface StreamedSwitch {
  mode: 'planned' | Crash
  outage: ClientOutage
  /** The seconds for which the standby was cut off before the crash. */
  lagSeconds: number
  /** The acknowledged writes that the new primary lacks, and the time from the first of them to the crash. */
  lost: { writes: number; seconds: number }
  /** How the old primary became the standby after a crash. */
  rebuild?: StandbyReport['method']
}

/** Runs one round. Throws if a guarantee is violated. */
export async function runStreamedRound(session: RoundsSession, options: RoundOptions): Promise<StreamedSwitch[]> {
  const { round, random } = options
  await beginRound(session, options)
  // On two cores, these backups leave the receiver far behind.
  const backups = round % 10 === 1 ? await startSlowBackups(session, round) : undefined
  const lostIds = new Set<number>()
  const switches: StreamedSwitch[] = []
  const moments: number[] = []
  for (const isReturn of [false, true]) {
    const mode = round % 2 === 1 ? 'planned' : chooseCrash(round, isReturn, random)
    const since = Date.now()
    await awaitWrites(session.writerLog, since, 200)
    moments.push(since + random(Date.now() - since))

    // A planned switch meets a receiver with a backlog. The goal for a crash assumes that it keeps up.
    if (mode === 'planned') await generateWalTraffic(session.primary, random)
    else await awaitReplicas(session)
    const lagSeconds = mode !== 'killed, standby cut off' ? 0 : round === 2 ? 60 : 3 + random(10)
    const result = await switchOnce(session, { round, isReturn, mode, lagSeconds, random }, lostIds)
    session.say(`round ${round}: ${formatSwitch(result)}`)
    await assertReplicaIsReported(session)
    switches.push(result)
  }
  await backups?.end()
  await session.writer?.stop()

  await assertSinglePrimary(session.primary, session.standby)
  // The receiver advances its slot with SQL, so that slot is never active.
  await assertNoInactiveSlots(session.primary, findWalStream(session.stack.config, 'shop')?.slot)
  await assertNoInactiveSlots(session.standby)
  await awaitReplicas(session)
  await assertNoGap(session)
  for (const moment of moments) await assertMomentMatchesLog(session, moment, lostIds)
  return switches
}

/** The first rounds with a crash cover each kind. */
function chooseCrash(round: number, isReturn: boolean, random: Random): Crash {
  if (round === 2) return isReturn ? 'killed, repository silent' : 'killed, standby cut off'
  return random(2) === 0 ? 'killed' : 'killed, standby cut off'
}

/** Waits until the standby, the receiver and the primary's own replica have every commit so far. */
async function awaitReplicas({ primary }: RoundsSession): Promise<void> {
  const [row] = await primary.query('select pg_current_wal_flush_lsn() as lsn')
  const sql = `select from pg_stat_replication where write_lsn >= '${row?.['lsn']}'`
  await until(async () => (await primary.query(sql)).length >= 3, { timeoutMs: 180_000, label: 'the replicas' })
}

interface SwitchOptions extends Pick<StreamedSwitch, 'mode' | 'lagSeconds'>, Pick<RoundOptions, 'round' | 'random'> {
  isReturn: boolean
}

/** Moves the primary to the other site, and leaves the old one as its standby. Adds the lost writes to `lostIds`. */
async function switchOnce(session: RoundsSession, options: SwitchOptions, lostIds: Set<number>) {
  const { round, isReturn, mode, lagSeconds } = options
  const switchSites = async () => {
    if (mode !== 'planned') return crashAndFailOver(session, options)
    await (isReturn ? runApproved(session, 'failback', round) : runApproved(session, 'failover', round, { mode }))
    return undefined
  }
  const { result: crashedAt, outage } = await measureSwitch(session, switchSites)
  await assertReplicaHasRows(session, session.primary)

  const { acknowledged } = await readWriterLog(session.writerLog)
  const lost = findMissingIds(acknowledged, await readWrittenIds(session.primary)).filter((id) => !lostIds.has(id))
  for (const id of lost) lostIds.add(id)
  if (crashedAt === undefined) {
    if (lost.length > 0) throw new Error(`a planned switch lost ${lost.length} acknowledged writes`)
    assertNoClientErrors(outage, 'the switch')
    await assertReplicaHasRows(session, session.standby)
    return { mode, outage, lagSeconds, lost: { writes: 0, seconds: 0 } }
  }

  const firstLostAt = Math.min(crashedAt, ...lost.map((id) => acknowledged.get(id) ?? crashedAt))
  const seconds = (crashedAt - firstLostAt) / 1000
  if (seconds > MAX_LOST_SECONDS) throw new Error(`the failover lost the commits of ${seconds} s`)

  // The new primary recycles the WAL that the old one needs.
  await generateWalTraffic(session.primary, options.random)
  const { method, lostWrites } = await rebuildStandby(session, round)
  if (!lostWrites.known || lostWrites.transactions < lost.length)
    throw new Error(`${lost.length} writes were lost, but the export has ${lostWrites.transactions} transactions`)

  // The replica of the crashed primary may have WAL beyond the fork, and PostgreSQL cannot take that back.
  await cloneReplica(session, session.standby)
  await assertReplicaHasRows(session, session.standby)
  return { mode, outage, lagSeconds, lost: { writes: lost.length, seconds }, rebuild: method }
}

/** Returns the time of the crash, in epoch milliseconds. */
async function crashAndFailOver(session: RoundsSession, { round, mode, lagSeconds }: SwitchOptions) {
  const { primary, standby, stack, writerLog } = session
  if (lagSeconds > 0) {
    await standby.query("alter system set primary_conninfo = 'host=127.0.0.9 port=1'")
    await standby.query('select pg_reload_conf()')
    await delay(lagSeconds * 1000)
  }
  await primary.supervise('mask')
  const input = { mode: 'unplanned', acceptLoss: true }
  if (mode !== 'killed, repository silent') {
    const crashedAt = await killServer(primary)
    await runApproved(session, 'failover', round, input)
    return crashedAt
  }

  // The repository answers again only when clients can write on the new primary.
  const resume = async () => void process.kill(stack.s3.pid, 'SIGCONT')
  stack.onStop(resume)
  process.kill(stack.s3.pid, 'SIGSTOP')
  const crashedAt = await killServer(primary)
  const handle = await startApproved(session, 'failover', round, input)
  await awaitWrites(writerLog, Date.now(), 20).finally(resume)
  await awaitUnattendedResult<FailoverReport>(handle)
  return crashedAt
}

async function rebuildStandby({ stack }: RoundsSession, round: number): Promise<StandbyReport> {
  const args = [{ group: 'shop', requestedBy: 'rounds' }]
  const options = { taskQueue: 'holdfast', workflowId: `rebuild-${round}`, args }
  return awaitUnattendedResult(await stack.client.workflow.start('rebuildStandby', options))
}

/** Runs a command, and returns its result. The exit code of `status` shows incidents, which are not checked here. */
async function runCommand<T>({ stack }: RoundsSession, ...args: string[]): Promise<T> {
  const accept = args[0] === 'status' ? [0, 1, 3] : [0]
  const { stdout } = await run(holdfastCommand(['--config', stack.configFile, '--json', ...args]), { accept })
  return JSON.parse(stdout) as T
}

async function assertNoGap(session: RoundsSession): Promise<void> {
  type Status = { sources: { source: string; window?: RecoveryWindows }[] }
  const { sources } = await runCommand<Status>(session, 'status', '--window')
  const gaps = sources.find(({ source }) => source === 'shop')?.window?.gaps
  if (gaps?.length !== 0) throw new Error(`the WAL has gaps, or cannot be listed: ${JSON.stringify(gaps)}`)
}

/** Restores a moment (epoch milliseconds) without naming its timeline. `lostIds` may be missing from the result. */
async function assertMomentMatchesLog(session: RoundsSession, moment: number, lostIds: Set<number>): Promise<void> {
  const time = new Date(moment).toISOString()
  const { connection = '', instance } = await runCommand<RestoreReport>(session, 'restore', 'shop', '--time', time)
  const restored = new Set((await queryColumn(connection, 'select id from public.writes')).map(Number))
  await runCommand(session, 'instance', 'discard', 'shop', instance)

  const { acknowledged, unknown } = await readWriterLog(session.writerLog, 0, moment - 1)
  const missing = findMissingIds(acknowledged, restored).filter((id) => !lostIds.has(id))
  const later = [...restored].filter((id) => !acknowledged.has(id) && !unknown.has(id))
  // A client may also commit once more within the millisecond of the moment.
  if (missing.length > 0 || later.length > 2 * WRITER_CLIENTS)
    throw new Error(`the state at ${time} lacks ${missing.length} writes, and has ${later.length} later ones`)
}

function formatSwitch({ mode, outage, lagSeconds, lost, rebuild }: StreamedSwitch): string {
  return [
    `${mode}${lagSeconds > 0 ? ` for ${lagSeconds} s` : ''}`,
    `outage ${outage.seconds.toFixed(2)} s`,
    `${lost.writes} writes of ${lost.seconds.toFixed(1)} s lost`,
    ...(rebuild ? [`rebuilt by ${rebuild}`] : []),
  ].join(', ')
}
