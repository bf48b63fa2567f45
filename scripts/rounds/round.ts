/**
 * One round: fail over under load, run on the other site for a while, and fail back. A planned round then does the same
 * by script.
 */
import { rename } from 'node:fs/promises'
import { join } from 'node:path'
import type { WorkflowHandle } from '@temporalio/client'
import type { FailbackReport, FailoverReport } from '../../src/contract/failover.ts'
import { awaitUnattendedResult, runWorkflow, startWriter } from '../quickstart/session.ts'
import { approveAs, lostWalPaths, crashWithWalLoss, killServer } from '../quickstart/steps-failover.ts'
import { assertNoLostWrites, checkGuarantees } from './guarantees.ts'
import { type ClientOutage, measureSwitch } from './measure-switch.ts'
import type { Random } from './random.ts'
import { switchByScript } from './scripted-switch.ts'
import type { RoundsSession } from './setup.ts'
import { startSlowBackups } from './slow-backups.ts'
import { awaitArchived, generateWalTraffic } from './traffic.ts'

/** The write IDs of round N start at N times this value, so that rounds do not overlap. */
const IDS_PER_ROUND = 1e9

export interface RoundOptions {
  round: number
  random: Random
  /** Milliseconds that each client of the simulated application waits between two writes. */
  pauseMs: number
}

export interface RoundReport {
  round: number
  /** How the primary was taken down. */
  failureMode: 'planned' | 'killed' | 'killed with WAL loss'
  failover: ClientOutage
  /** The seconds that each phase of the failover took, to explain an unusual outage. */
  phases: FailoverReport['phases']
  failback: ClientOutage
  /** The same two switches by script. Empty unless the round is planned. */
  scripted: ClientOutage[]
  failbackMethod: string
  /** Number of acknowledged writes. All of them were found on the primary after each switch. */
  acknowledged: number
  /** ID of the verified recovery point that ended the round. */
  backup: string
}

/**
 * Runs one round. Throws if a guarantee is violated, for example by a lost write, or by a client error during a planned
 * switch.
 */
export async function runRound(session: RoundsSession, { round, random, pauseMs }: RoundOptions): Promise<RoundReport> {
  const { primary: home, standby: other } = session
  await beginRound(session, { round, random, pauseMs })
  const backups = await startSlowBackups(session, round)
  await generateWalTraffic(home, random)

  const failureMode = round % 2 === 1 ? 'planned' : random(2) === 0 ? 'killed' : 'killed with WAL loss'
  const failover = await measureSwitch(session, () => failOver(session, round, failureMode))
  await assertNoLostWrites(session, 'the failover')
  if (!failover.result.loss.isZero)
    throw new Error(`the failover did not report zero loss: ${failover.result.loss.text}`)
  if (failureMode === 'planned') assertNoClientErrors(failover.outage, 'the failover')

  await awaitArchived(other)
  await generateWalTraffic(other, random)
  const { walDir, movedWalDir } = lostWalPaths(home)
  if (failureMode === 'killed with WAL loss') await rename(movedWalDir, walDir)
  const failback = await measureSwitch(session, () => runApproved<FailbackReport>(session, 'failback', round))
  assertNoClientErrors(failback.outage, 'the failback')
  await backups.end()
  const acknowledged = await checkGuarantees(session)
  const { backup, method: failbackMethod } = failback.result
  if (!backup) throw new Error('the failback took no backup')
  const verification = await runWorkflow(session, 'verifyRestore', {
    source: 'shop',
    recoveryPoint: backup,
    depth: 'restore',
  })
  if (!verification.ok) throw new Error(`the verification of ${backup} failed`)

  const scripted = failureMode === 'planned' ? [await measureScript(session), await measureScript(session)] : []
  await session.writer?.stop()
  const outages = { failover: failover.outage, phases: failover.result.phases, failback: failback.outage, scripted }
  return { round, failureMode, ...outages, failbackMethod, acknowledged, backup }
}

/** Starts the writer with an empty table, and checks that the group is ready. */
export async function beginRound(session: RoundsSession, { round, pauseMs }: RoundOptions): Promise<void> {
  const { stack, pooler, primary } = session
  await primary.query('truncate writes')
  session.writerLog = join(stack.dir, `writer-${round}.log`)
  await startWriter(session, {
    first: round * IDS_PER_ROUND,
    pauseMs,
    pooler: { host: pooler.address, port: pooler.port },
  })
  await assertReady(session)
}

/**
 * Runs the readiness check in place of its schedule. The check also records the evidence that the standby confirms
 * every commit.
 */
async function assertReady(session: RoundsSession): Promise<void> {
  const { ready, checks } = await runWorkflow(session, 'evaluateReadiness', { group: 'shop' })
  if (!ready) throw new Error(`the failover group is not ready: ${JSON.stringify(checks.filter(({ ok }) => !ok))}`)
}

/**
 * Takes the primary down as `failureMode` says, and fails over. Accepts no loss, because the standby confirmed every
 * commit.
 */
async function failOver(
  session: RoundsSession,
  round: number,
  failureMode: RoundReport['failureMode'],
): Promise<FailoverReport> {
  if (failureMode === 'planned') return runApproved(session, 'failover', round, { mode: 'planned' })
  await session.primary.supervise('mask')
  const failedAt = await (failureMode === 'killed' ? killServer : crashWithWalLoss)(session.primary)
  return runApproved(session, 'failover', round, { mode: 'unplanned', failedAt: new Date(failedAt).toISOString() })
}

/** Runs a failover or failback. Throws if it needs an operator for more than the approval, or waives a guarantee. */
export async function runApproved<T extends FailoverReport | FailbackReport>(
  ...args: Parameters<typeof startApproved>
): Promise<T> {
  const report = await awaitUnattendedResult<T>(await startApproved(...args))
  if (report.guaranteesLost.length > 0)
    throw new Error(`the ${args[1]} is degraded: ${report.guaranteesLost.join('; ')}`)
  return report
}

/** Starts a failover or failback, and approves its plan. */
export async function startApproved(
  { stack }: RoundsSession,
  workflow: 'failover' | 'failback',
  round: number,
  options = {},
): Promise<WorkflowHandle> {
  const input = { group: 'shop', reason: `round ${round}`, requestedBy: 'rounds', ...options }
  const handle = await stack.client.workflow.start(workflow, {
    taskQueue: 'holdfast',
    workflowId: `${workflow}-${round}`,
    args: [input],
  })
  await approveAs(handle, 'second-person', 'plan reviewed')
  return handle
}

/**
 * Measures one switch by script. The script must meet the same conditions as Holdfast, or the comparison would be
 * unfair.
 */
async function measureScript(session: RoundsSession): Promise<ClientOutage> {
  const { outage } = await measureSwitch(session, () => switchByScript(session))
  await assertNoLostWrites(session, 'the script')
  assertNoClientErrors(outage, 'the script')
  return outage
}

export function assertNoClientErrors({ errors }: ClientOutage, subject: string): void {
  if (errors > 0) throw new Error(`${subject}, a planned switch, failed ${errors} writes of clients behind the pooler`)
}
