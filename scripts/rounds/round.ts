/** One round: fail over under load, run on the other site for a while, and fail back. */
import { rename } from 'node:fs/promises'
import { join } from 'node:path'
import type { FailbackReport, FailoverReport } from '../../src/contract/failover.ts'
import { startLoad } from '../quickstart/load.ts'
import { awaitUnattendedResult, type QuickstartSession, startWriter } from '../quickstart/session.ts'
import { approveAs, lostWalPaths, crashWithWalLoss, killServer } from '../quickstart/steps-failover.ts'
import { awaitWrites } from '../quickstart/writer-log.ts'
import { findLostWrites, checkGuarantees, type RoundReport } from './guarantees.ts'
import type { Random } from './random.ts'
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

/** Runs one failover and one failback under load. Throws if a guarantee is violated, for example by unreported data loss. */
export async function runRound(session: QuickstartSession, { round, random, pauseMs }: RoundOptions): Promise<RoundReport> {
  const { stack, primary: home, standby: other } = session
  await home.query('truncate writes')
  session.writerLog = join(stack.dir, `writer-${round}.log`)
  await startWriter(session, { first: round * IDS_PER_ROUND, pauseMs })
  const backups = await startSlowBackups(session, round)
  await generateWalTraffic(home, random)
  const load = await startLoad(session)
  await awaitWrites(session.writerLog, 0, 200)

  const failureMode = round % 2 === 1 ? 'planned' : random(2) === 0 ? 'killed' : 'killed with WAL loss'
  if (failureMode !== 'planned') await home.supervise('mask')
  const failedAt = failureMode === 'planned' ? undefined : await (failureMode === 'killed' ? killServer(home) : crashWithWalLoss(home))
  const failover = await failOver(session, round, failedAt)
  await load.stop()
  session.primary = other
  session.standby = home
  await awaitWrites(session.writerLog, Date.parse(failover.firstWrite.at), 100)
  const lost = await findLostWrites(session)
  if (failover.loss.isZero && lost.length > 0) throw new Error(`the failover reported no data loss, but ${lost.length} writes are missing`)

  await awaitArchived(other)
  await generateWalTraffic(other, random)
  const { walDir, movedWalDir } = lostWalPaths(home)
  if (failureMode === 'killed with WAL loss') await rename(movedWalDir, walDir)
  const failback = await failBack(session, round)
  session.primary = home
  session.standby = other
  await awaitWrites(session.writerLog, Date.now(), 50)
  await backups.end()
  const after = await checkGuarantees(session, { lostBefore: lost, exported: failback.lostWrites })
  await session.writer?.stop()
  return {
    round,
    failureMode,
    rtoSeconds: failover.measurement.rto.seconds ?? Number.NaN,
    lost: lost.length,
    failbackMethod: failback.method,
    failbackSeconds: failback.seconds,
    ...after,
  }
}

async function failOver({ stack }: QuickstartSession, round: number, failedAt: number | undefined): Promise<FailoverReport> {
  const unplanned = { mode: 'unplanned', acceptLoss: true, failedAt: new Date(failedAt ?? 0).toISOString() }
  const input = { group: 'shop', reason: `round ${round}`, requestedBy: 'rounds', ...(failedAt ? unplanned : { mode: 'planned' }) }
  const handle = await stack.client.workflow.start('failover', { taskQueue: 'holdfast', workflowId: `failover-${round}`, args: [input] })
  await approveAs(handle, 'second-person', 'plan reviewed')
  return awaitUnattendedResult<FailoverReport>(handle)
}

async function failBack({ stack }: QuickstartSession, round: number): Promise<FailbackReport> {
  const input = { group: 'shop', reason: `round ${round}`, requestedBy: 'rounds' }
  const handle = await stack.client.workflow.start('failback', { taskQueue: 'holdfast', workflowId: `failback-${round}`, args: [input] })
  await approveAs(handle, 'second-person', 'plan reviewed')
  return awaitUnattendedResult<FailbackReport>(handle)
}
