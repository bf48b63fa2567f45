/** The checks of `npm run cluster`: the cost at rest, the loss of each part, and a recovery. */
import assert from 'node:assert/strict'
import { setTimeout as delay } from 'node:timers/promises'
import { STREAM_WAL } from '../../src/contract/wal-stream.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { type ClusterInstallation, DATABASE, type HoldfastProcess } from './installation.ts'
import { SERVICES, type TemporalCluster } from './temporal-cluster.ts'

/** A running cluster with Holdfast on it. */
export interface ClusterBed {
  temporal: TemporalCluster
  installation: ClusterInstallation
  signal: AbortSignal
  say(line: string): void
}

/** The actions a day before the receiver sent sparse heartbeats, and the goal as a share of them. */
const FORMER_ACTIONS = 55_000
const ACTION_GOAL = 0.25
const REPLACEMENT_GOAL_SECONDS = 30
/** A Prometheus scrape times out after ten seconds by default. */
const SCRAPE_TIMEOUT_MS = 10_000
const WAIT = { timeoutMs: 300_000, everyMs: 500 }

/** Step 5 of docs/cluster.md. */
export async function checkInstallation({ installation: { holdfast, tryCommand }, say }: ClusterBed): Promise<void> {
  const hasWorkers = async () => (await tryCommand(['doctor', '--only', 'temporal'])).exitCode === 0
  await until(hasWorkers, { ...WAIT, label: 'the workers' })
  await holdfast('backup', '--all', '--verify', 'full')
  await holdfast('take-over', '--here')
  await holdfast('status')
  say('every source has a verified backup, a takeover is recorded, and the status is healthy')
}

/** Counts the actions of some minutes without any work, and scales them to a day. */
export async function measureIdleActions(
  { temporal, installation, signal, say }: ClusterBed,
  minutes: number,
): Promise<void> {
  // After its last change, the server writes WAL at its next checkpoint, and for a few seconds more.
  await installation.server.query('checkpoint')
  await delay(45_000, undefined, { signal })
  const before = await temporal.countActions()
  await delay(minutes * 60_000, undefined, { signal })
  const perDay = [...(await temporal.countActions())]
    .map(([name, count]) => ({ name, count: Math.round(((count - (before.get(name) ?? 0)) * 1440) / minutes) }))
    .filter(({ count }) => count > 0)
  const total = perDay.reduce((sum, { count }) => sum + count, 0)
  assert.ok(total > 0, 'the frontend has counted no action')

  const share = total / FORMER_ACTIONS
  const verdict = `${share.toFixed(2)} of ${FORMER_ACTIONS}; the goal of ${ACTION_GOAL} is ${share <= ACTION_GOAL ? 'met' : 'MISSED'}`
  say(`at rest, ${total} actions a day: ${verdict}`)
  for (const { name, count } of perDay) say(`  ${String(count).padStart(6)}  ${name}`)
}

/** Inserts rows until `stop`, and logs the IDs whose commit the server has acknowledged. */
export function startClient({ server }: ClusterInstallation) {
  const acknowledged: number[] = []
  let isStopped = false
  const writing = (async () => {
    for (let id = 1; !isStopped; id++) {
      await server.query(`insert into orders values (${id})`, DATABASE)
      acknowledged.push(id)
      await delay(100)
    }
  })()
  writing.catch(() => {})
  return {
    acknowledged,
    stop() {
      isStopped = true
      return writing
    },
  }
}

/** Kills each process of Holdfast and of Temporal once, and crashes Temporal's database. */
export async function killEachPart(bed: ClusterBed): Promise<void> {
  const { temporal, installation, say } = bed
  await replaceReceiver(bed)

  const parts = [
    ...(['control', 'data-1', 'data-2', 'serve'] as const).map((name) => ({
      name: `Holdfast's ${name}`,
      kill: () => installation.kill(name),
      start: () => installation.start(name),
    })),
    ...SERVICES.map((name) => ({
      name: `Temporal's ${name} service`,
      kill: () => temporal.kill(name).then(() => scrapeMetrics(installation)),
      start: () => temporal.start(name),
    })),
    {
      name: "Temporal's database",
      kill: () => temporal.database.stop('immediate').then(() => scrapeMetrics(installation)),
      start: () => temporal.database.start(),
    },
  ]
  for (const { name, kill, start } of parts) {
    const { workflowId } = JSON.parse(
      await installation.holdfast('--json', 'backup', DATABASE, '--verify', 'full', '--detach'),
    )
    await kill()
    await start()

    // A client's calls fail until the cluster has recovered.
    const handle = temporal.client.workflow.getHandle(workflowId)
    const hasEnded = async () => ((await handle.describe().catch(() => undefined))?.closeTime ?? false) !== false
    await until(hasEnded, { ...WAIT, label: `the backup after the loss of ${name}` })
    const { verification } = await handle.result()
    assert.equal(verification?.ok, true)
    say(`a backup that was running when ${name} was killed is verified`)
  }
}

/** Kills the data worker that receives the WAL, and measures how soon the other one takes over. */
async function replaceReceiver({ temporal: { client }, installation, say }: ClusterBed): Promise<void> {
  const [stream] = await Array.fromAsync(
    client.workflow.list({ query: `WorkflowType = '${STREAM_WAL}' AND ExecutionStatus = 'Running'` }),
  )
  const findReceiver = async () => {
    const { raw } = await client.workflow.getHandle(stream?.workflowId ?? '').describe()
    const [activity] = raw.pendingActivities ?? []
    const pid = activity?.lastStartedTime && Number.parseInt(activity.lastWorkerIdentity ?? '', 10)
    return (['data-1', 'data-2'] as HoldfastProcess[]).find((name) => installation.getPid(name) === pid)
  }
  const victim = await until(findReceiver, { ...WAIT, label: 'the receiver' })
  await installation.kill(victim)
  const killedAt = performance.now()
  await until(findReceiver, { ...WAIT, everyMs: 200, label: 'the next receiver' })
  const seconds = (performance.now() - killedAt) / 1000
  say(
    `the receiver was replaced after ${seconds.toFixed(1)} s: the goal of ${REPLACEMENT_GOAL_SECONDS} s is ${seconds <= REPLACEMENT_GOAL_SECONDS ? 'met' : 'MISSED'}`,
  )
  await installation.start(victim)
}

/** Requires that `serve` answers a scrape in time, until its answer shows the outage or the cache has been renewed. */
async function scrapeMetrics({ metricsUrl }: ClusterInstallation): Promise<void> {
  for (let scrapes = 0; scrapes < 3; scrapes++) {
    const response = await fetch(metricsUrl, { signal: AbortSignal.timeout(SCRAPE_TIMEOUT_MS) }).catch(
      (cause: unknown) => {
        throw new Error('/metrics does not answer while a part of Temporal is down', { cause })
      },
    )
    assert.match(await response.text(), /^holdfast_/m)
    await delay(5_000)
  }
}

/** Restores the database to the present, and compares it with the client's log. */
export async function compareRecovery(
  { installation, say }: ClusterBed,
  acknowledged: readonly number[],
): Promise<void> {
  const [now] = await installation.server.query("select to_json(clock_timestamp()) #>> '{}' as time")
  const { connection, instance } = JSON.parse(
    await installation.holdfast('--json', 'restore', DATABASE, '--time', String(now?.['time'])),
  )
  const restored = await queryColumn(connection, 'select id from public.orders order by id').finally(() =>
    installation.holdfast('instance', 'discard', DATABASE, instance),
  )
  assert.deepEqual(restored.map(Number), acknowledged)
  say(`the recovery has all ${acknowledged.length} acknowledged rows, and no other`)
}
