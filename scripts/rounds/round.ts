/** One round: fail over under load, run on the other site for a while, and fail back. */
import { rename } from 'node:fs/promises'
import { join } from 'node:path'
import type { FailbackReport, FailoverReport } from '../../src/contract/failover.ts'
import { startLoad } from '../quickstart/load.ts'
import { resultOf, type Session, startWriter } from '../quickstart/session.ts'
import { approveAs, awayFrom, crash, killServer } from '../quickstart/steps-failover.ts'
import { awaitWrites } from '../quickstart/writer-log.ts'
import { lostWrites, promisesAfter } from './promises.ts'
import type { Random } from './random.ts'
import { startSlowBackups } from './slow-backups.ts'
import { awaitArchived, ordinaryTraffic } from './traffic.ts'

export interface RoundReport {
  round: number
  /** How the primary was taken down. */
  way: 'planned' | 'killed' | 'killed, its log out of reach'
  rtoSeconds: number
  acknowledged: number
  /**
   * Number of acknowledged writes that were missing on the new primary. `reportedLost` is the number of rows that the failback exported.
   */
  lost: number
  reportedLost: number
  failbackBy: string
  failbackSeconds: number
  backup: string
}

/** The write IDs of round N start at N times this value, so that rounds do not overlap. */
const IDS = 1e9

export interface Played {
  round: number
  random: Random
  /** Pause between two writes of a client. */
  pauseMs: number
}

/** Runs one round. Throws at the first violated guarantee. */
export async function playRound(session: Session, { round, random, pauseMs }: Played): Promise<RoundReport> {
  const { stack, primary: home, standby: other } = session
  await home.query('truncate writes')
  session.writerLog = join(stack.dir, `writer-${round}.log`)
  await startWriter(session, { first: round * IDS, pauseMs })
  const backups = await startSlowBackups(session, round)
  await ordinaryTraffic(home, random)
  const load = await startLoad(session)
  await awaitWrites(session.writerLog, 0, 200)

  const way = round % 2 === 1 ? 'planned' : random(2) === 0 ? 'killed' : 'killed, its log out of reach'
  if (way !== 'planned') await home.supervise('mask')
  const failedAt = way === 'planned' ? undefined : await (way === 'killed' ? killServer(home) : crash(home))
  const over = await failOver(session, round, failedAt)
  await load.stop()
  session.primary = other
  session.standby = home
  await awaitWrites(session.writerLog, Date.parse(over.firstGoodWrite.at), 100)
  const lost = await lostWrites(session)
  if (over.loss.zero && lost.length > 0) throw new Error(`the failover says that nothing is lost, and ${lost.length} writes are`)

  await awaitArchived(other)
  await ordinaryTraffic(other, random)
  const { walDir, away } = awayFrom(home)
  if (way === 'killed, its log out of reach') await rename(away, walDir)
  const back = await failBack(session, round)
  session.primary = home
  session.standby = other
  await awaitWrites(session.writerLog, Date.now(), 50)
  await backups.end()
  const after = await promisesAfter(session, { lostBefore: lost, exported: back.lost })
  await session.writer?.stop()
  return {
    round,
    way,
    rtoSeconds: over.rtoSeconds,
    lost: lost.length,
    failbackBy: back.method,
    failbackSeconds: back.seconds,
    ...after,
  }
}

async function failOver({ stack }: Session, round: number, failedAt: number | undefined): Promise<FailoverReport> {
  const unplanned = { mode: 'unplanned', acceptLoss: true, failedAt: new Date(failedAt ?? 0).toISOString() }
  const input = { group: 'shop', reason: `round ${round}`, requestedBy: 'rounds', ...(failedAt ? unplanned : { mode: 'planned' }) }
  const handle = await stack.client.workflow.start('failover', { taskQueue: 'holdfast', workflowId: `failover-${round}`, args: [input] })
  await approveAs(handle, 'second-person', 'the plan is right')
  return resultOf<FailoverReport>(handle)
}

async function failBack({ stack }: Session, round: number): Promise<FailbackReport> {
  const input = { group: 'shop', reason: `round ${round}`, requestedBy: 'rounds' }
  const handle = await stack.client.workflow.start('failback', { taskQueue: 'holdfast', workflowId: `failback-${round}`, args: [input] })
  await approveAs(handle, 'second-person', 'the plan is right')
  return resultOf<FailbackReport>(handle)
}
