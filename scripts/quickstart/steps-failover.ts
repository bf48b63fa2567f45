/** Quickstart step 8: the primary crashes with unreplicated writes, and a second person approves the failover. */
import { readFile, rename } from 'node:fs/promises'
import { join } from 'node:path'
import type { WorkflowHandle } from '@temporalio/client'
import type { FailoverReport } from '../../src/contract/failover.ts'
import { approve, type RunView, viewQuery } from '../../src/contract/updates-and-signals.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import type { PairSite } from '../toolbox/pair.ts'
import { prepareLoad, startLoad } from './load.ts'
import { readWrittenIds, awaitUnattendedResult, type QuickstartSession, startWriter } from './session.ts'
import { awaitWrites, findMissingIds, readWriterLog } from './writer-log.ts'

/** Returns the site's WAL directory, and the path to which it is moved to simulate a lost disk. */
export const lostWalPaths = (site: { dir: string }) => ({
  walDir: join(site.dir, 'data', 'pg_wal'),
  movedWalDir: join(site.dir, 'pg_wal.away'),
})

export async function crashAndFailOver(session: QuickstartSession): Promise<string> {
  const { primary, standby, stack } = session
  const { temporal } = stack
  await session.writer?.stop()
  await startWriter(session, { first: 1_000_000 })
  await prepareLoad(session)
  session.say('disconnecting the standby and starting load on the primary')
  await standby.query("alter system set primary_conninfo = 'host=127.0.0.1 port=1'")
  await standby.query('select pg_reload_conf()')
  await until(async () => (await primary.query('select 1 from pg_stat_replication')).length === 0, {
    timeoutMs: 30_000,
    label: 'the standby to disconnect',
  })
  const load = await startLoad(session)
  await awaitWrites(session.writerLog, Date.now(), 400)
  const crashedAt = await crashWithWalLoss(primary)
  session.say('killed the primary and made its WAL unavailable')

  const handle = await stack.client.workflow.start('failover', {
    taskQueue: 'holdfast',
    workflowId: 'failover-shop',
    args: [
      {
        group: 'shop',
        mode: 'unplanned',
        reason: 'the primary died',
        requestedBy: 'quickstart',
        failedAt: new Date(crashedAt).toISOString(),
        acceptLoss: true,
      },
    ],
  })
  session.say(`failover: ${temporal.uiUrl}/namespaces/default/workflows/failover-shop`)
  await approveAs(handle, 'second-person', 'the primary is down')
  const result = await awaitUnattendedResult<FailoverReport>(handle)
  await load.stop()
  session.primary = standby
  session.standby = primary
  const writesAgain = await awaitWrites(session.writerLog, Date.parse(result.firstWrite.at), 100)
  const outcomes = await readWriterLog(session.writerLog)
  const before = await readWriterLog(session.writerLog, 0, crashedAt + 10_000)
  const lost = findMissingIds(outcomes.acknowledged, await readWrittenIds(session.primary))
  session.report.failover = {
    rtoSeconds: result.measurement.rto.seconds ?? Number.NaN,
    phases: result.phases,
    acknowledged: before.acknowledged.size,
    lost: lost.length,
    reportedLost: 0,
    unknown: outcomes.unknown.size,
    fenceVerified: result.fenceVerified,
  }
  return `RTO ${result.measurement.rto.seconds?.toFixed(1)} s, ${lost.length} acknowledged writes had not reached the standby, ${writesAgain} writes on the new primary`
}

/** Moves the WAL directory away and kills the server. Returns the time of the crash in milliseconds since the epoch. */
export async function crashWithWalLoss(site: PairSite): Promise<number> {
  const { walDir, movedWalDir } = lostWalPaths(site)
  await rename(walDir, movedWalDir)
  return killServer(site)
}

/** Kills the postmaster with SIGKILL. Returns the time in milliseconds since the epoch. */
export async function killServer({ config }: PairSite): Promise<number> {
  process.kill(Number((await readFile(join(config.dataDir, 'postmaster.pid'), 'utf8')).split('\n')[0]), 'SIGKILL')
  return Date.now()
}

/**
 * Approves a failover or failback plan as `actor`. First waits until the workflow asks for approval and `ready` has
 * resolved.
 */
export async function approveAs(
  handle: WorkflowHandle,
  actor: string,
  reason: string,
  ready: () => Promise<unknown> = async () => true,
): Promise<void> {
  const plan = await until(
    async () => {
      const view = (await handle.query(viewQuery)) as RunView
      if (view.awaiting)
        throw new Error(`the run waits for an operator: ${view.awaiting.subject}: ${view.awaiting.reason}`)
      const { status } = await handle.describe()
      if (status.name !== 'RUNNING') await handle.result()
      return view.phase === 'approval' ? view.plan : false
    },
    { timeoutMs: 600_000, everyMs: 150, label: 'the plan to approve' },
  )
  await ready()
  await handle.executeUpdate(approve, { args: [{ actor, reason, planHash: plan.hash }] })
}
