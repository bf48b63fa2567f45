/** Compares the duration of a planned failover by Holdfast with a manual switchover (clean stop, `pg_promote`, `nsupdate`). */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { type FailoverReport, FAILOVER_PHASES } from '../../src/contract/failover.ts'
import { run } from '../../src/process/run.ts'
import { until } from '../../src/process/wait.ts'
import { RECORD, ZONE } from '../quickstart/names.ts'
import { awaitUnattendedResult } from '../quickstart/session.ts'
import type { Stack } from '../quickstart/stack.ts'
import { approveAs } from '../quickstart/steps-failover.ts'
import { findProgram } from '../toolbox/find.ts'
import { awaitStreaming, type PairSite } from '../toolbox/pair.ts'
import { type Bench, raceWithAbort } from './bench.ts'
import { buildComparisonRow, median, round } from './rows.ts'
import { awaitWhileWorkerRuns } from './stack.ts'

export async function benchFailover(bench: Bench, stack: Stack): Promise<void> {
  const { primary: east, standby: west, slot } = stack.pair
  const totalTimes: number[] = []
  const outage: number[] = []
  const manualTimes: number[] = []
  const phases: Record<string, number[]> = {}
  // Round 0 is a warm-up and is not counted, because it includes compilation, connections and other one-time setup.
  for (let number = 0; number <= bench.rounds; number++) {
    bench.signal.throwIfAborted()
    const counted = number > 0
    const report = await awaitWhileWorkerRuns(stack, runFailoverWorkflow(stack, number), bench.signal)
    const totalSeconds = FAILOVER_PHASES.filter((phase) => phase !== 'approval').reduce((sum, phase) => sum + report.phases[phase], 0)
    if (counted) {
      totalTimes.push(totalSeconds)
      outage.push(totalSeconds - report.phases.detect)
      for (const phase of FAILOVER_PHASES) phases[phase] = [...(phases[phase] ?? []), report.phases[phase]]
    }
    const seconds = await raceWithAbort(switchManually(stack, { from: west, to: east }), bench.signal)
    if (counted) manualTimes.push(seconds)
    bench.say(
      `${counted ? `round ${number} of ${bench.rounds}` : 'warm-up'}: failover ${totalSeconds.toFixed(2)} s, manual ${seconds.toFixed(2)} s`,
    )
    await raceWithAbort(rejoinAsStandby(west, east, slot), bench.signal)
  }
  const parts = FAILOVER_PHASES.filter((phase) => phase !== 'approval').map(
    (phase) => `${phase} ${round(median(phases[phase] ?? []), 2)} s`,
  )
  const against = 'a manual switchover in the opposite direction: clean stop through the same supervisor, pg_promote and nsupdate'
  const limit = `${parts.join(', ')}; each step is an activity on the affected host, and fencing is verified by checking that the old primary cannot start`
  const goal = { factor: 1, plusSeconds: 2 }
  bench.add(buildComparisonRow({ name: 'failover time, all phases except approval', against, limit }, totalTimes, manualTimes, goal))
  bench.add(
    buildComparisonRow(
      {
        name: 'failover time from fencing to the first successful write',
        against,
        limit: 'as above, without the readiness checks, during which the old primary still accepts writes',
      },
      outage,
      manualTimes,
      goal,
    ),
  )
}

async function runFailoverWorkflow(stack: Stack, number: number): Promise<FailoverReport> {
  const input = { group: 'shop', mode: 'planned', reason: 'bench', requestedBy: 'bench' }
  const handle = await stack.client.workflow.start('failover', {
    taskQueue: 'holdfast',
    workflowId: `bench-failover-${number}`,
    args: [input],
  })
  await approveAs(handle, 'second-person', 'bench')
  return awaitUnattendedResult<FailoverReport>(handle)
}

/** Makes `to` the primary with the commands that an administrator would type, without safety checks. Returns the duration in seconds. */
async function switchManually({ dns }: Stack, { from, to }: { from: PairSite; to: PairSite }): Promise<number> {
  const started = performance.now()
  const stopped = await from.supervise('stop')
  if (stopped.exitCode !== 0) throw new Error(`Cannot stop ${from.name}: ${stopped.message}`)
  await to.query('select pg_promote(true, 60)')
  const [host, port] = dns.server.split(':')
  const lines = [
    `key ${dns.key.algorithm}:${dns.key.name} ${dns.key.secret}`,
    `server ${host} ${port}`,
    `zone ${ZONE}`,
    `update delete ${RECORD} A`,
    `update add ${RECORD} 1 A ${to.config.address}`,
    'send',
    '',
  ]
  await run({ program: findProgram('nsupdate'), args: ['-v'], stdin: lines.join('\n') })
  return (performance.now() - started) / 1000
}

/** Restarts the stopped site as a standby of `primary`, so that the next benchmark round can fail over again. This step is not timed. */
async function rejoinAsStandby(site: PairSite, primary: PairSite, slot: string): Promise<void> {
  const { address, port } = primary.config
  await primary.query(
    `select pg_create_physical_replication_slot('${slot}', true) where not exists (select from pg_replication_slots where slot_name = '${slot}')`,
  )
  await writeFile(join(site.config.dataDir, 'standby.signal'), '')
  await run({
    program: 'chown',
    args: ['--reference', join(site.config.dataDir, 'PG_VERSION'), join(site.config.dataDir, 'standby.signal')],
  })
  const reply = await site.supervise('start')
  if (reply.exitCode !== 0) throw new Error(`Cannot start ${site.name}: ${reply.message}`)
  await until(() => site.query('select 1').catch(() => false as const), { timeoutMs: 60_000, label: `${site.name} to answer` })
  await site.query(`alter system set primary_conninfo = 'host=${address} port=${port} user=repl application_name=${site.name}'`)
  await site.query(`alter system set primary_slot_name = '${slot}'`)
  await site.query('select pg_reload_conf()')
  await site.query(`select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = '${slot}'`)
  await awaitStreaming(primary)
  await awaitTimeline(site, primary)
}

/**
 * Waits until the standby's control file shows the primary's timeline. PostgreSQL updates that file only at a restartpoint. Without this
 * wait, the next failover would read the old timeline from the file.
 */
async function awaitTimeline(site: PairSite, primary: PairSite): Promise<void> {
  const readTimeline = async (server: PairSite) =>
    Number((await server.query('select timeline_id as id from pg_control_checkpoint()'))[0]?.['id'])
  await primary.query('checkpoint')
  const timeline = await readTimeline(primary)
  await until(
    async () => {
      await site.query('checkpoint')
      return (await readTimeline(site)) === timeline
    },
    { timeoutMs: 60_000, everyMs: 250, label: `${site.name} to record timeline ${timeline}` },
  )
}
