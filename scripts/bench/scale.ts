/**
 * Backs up many small sources whose schedules are due at the same minute, kills a data worker midway, and compares the
 * cost per backup.
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { WorkflowExecutionInfo } from '@temporalio/client'
import { until } from '../../src/util/concurrency/wait.ts'
import type { Bench } from './bench.ts'
import { median, round } from './rows.ts'
import { type ScaleInstallation, startScaleInstallation } from './scale-installation.ts'

const BASELINE_SOURCES = 10
const DATA_WORKERS = [1, 3]
/** The goal is the same cost per backup. The margin is the variation between runs. */
const GOAL_RATIO = 1.1
/** For how long a baseline measures the CPU time of its processes at rest. */
const REST_MS = 15_000

/** The cost of one backup. Times are in seconds. */
interface BackupCost {
  /** By `control worker`, `data workers` and `Temporal`, without their CPU time at rest. */
  cpu: Record<string, number>
  /** The CPU seconds per second of the same processes at rest. */
  restRates: Record<string, number>
  requests: number
  /** The time from the due minute to the end of the last run, divided by the number of sources. */
  wall: number
  medianRun: number
}

export async function benchScale(bench: Bench): Promise<void> {
  // The baselines share one minute. They are idle for most of it, because their schedules spread ten backups over it.
  const baselines = await Promise.allSettled(
    DATA_WORKERS.map((workers) => measureBackups(bench, BASELINE_SOURCES, workers)),
  )
  for (const [at, workers] of DATA_WORKERS.entries()) {
    const baseline = baselines[at]
    if (baseline?.status !== 'fulfilled') throw baseline?.reason
    addRows(bench, workers, await measureBackups(bench, bench.sources, workers, baseline.value), baseline.value)
  }
}

/**
 * The CPU time at rest is taken from `baseline`, if it is given, so that idle schedules count as a cost of the
 * additional sources.
 */
async function measureBackups(
  bench: Bench,
  sources: number,
  workers: number,
  baseline?: BackupCost,
): Promise<BackupCost> {
  const installation = await startScaleInstallation(bench, sources, workers, baseline ? 0 : REST_MS)
  const { dueAt, readCpuSeconds, countRequests } = installation
  const { say, signal } = bench
  say(`${sources} sources on ${describeWorkers(workers)} are due at ${new Date(dueAt).toISOString()}`)
  await delay(Math.max(0, dueAt - REST_MS - Date.now()), undefined, { signal })
  const beforeRest = readCpuSeconds()
  await delay(Math.max(0, dueAt - Date.now()), undefined, { signal })
  const before = readCpuSeconds()
  const requests = await countRequests(async () => {
    await installation.killBusyWorker()
    await waitForAllRuns(bench, installation)
  })
  const [after, elapsedMs] = [readCpuSeconds(), Date.now() - dueAt]
  const runs = await Array.fromAsync(installation.client.workflow.list({ query: SCHEDULED_BACKUPS }))
  await requireOnePointEach(installation, runs)
  await installation.stop()
  const byProcess = (compute: (name: string) => number) =>
    Object.fromEntries(Object.keys(after).map((name) => [name, compute(name)]))
  const restRates =
    baseline?.restRates ?? byProcess((name) => ((before[name] ?? 0) - (beforeRest[name] ?? 0)) / (REST_MS / 1000))
  return {
    cpu: byProcess(
      (name) => ((after[name] ?? 0) - (before[name] ?? 0) - ((restRates[name] ?? 0) * elapsedMs) / 1000) / sources,
    ),
    restRates,
    requests: requests.length / sources,
    wall: (Math.max(...runs.map(({ closeTime }) => Number(closeTime))) - dueAt) / 1000 / sources,
    medianRun: median(runs.map(({ startTime, closeTime }) => (Number(closeTime) - Number(startTime)) / 1000)),
  }
}

const SCHEDULED_BACKUPS = "WorkflowType = 'backup' AND TemporalScheduledById IS NOT NULL"

async function waitForAllRuns({ signal }: Bench, { client, sources }: ScaleInstallation): Promise<void> {
  const count = sources.length
  const hasEnded = async () =>
    (await client.workflow.count(`${SCHEDULED_BACKUPS} AND ExecutionStatus != 'Running'`)).count >= count
  await until(hasEnded, { timeoutMs: 300_000 + 3_000 * count, everyMs: 2_000, label: `${count} backups`, signal })
}

async function requireOnePointEach(
  { sources, listPoints }: ScaleInstallation,
  runs: WorkflowExecutionInfo[],
): Promise<void> {
  const points = Map.groupBy(await listPoints(), ({ source }) => source)
  const problems = [
    ...runs
      .filter(({ status }) => status.name !== 'COMPLETED')
      .map(({ workflowId, status }) => `${workflowId} is ${status.name}`),
    ...sources.flatMap((source) => {
      const { length } = points.get(source) ?? []
      return length === 1 ? [] : [`${source} has ${length} recovery points`]
    }),
  ]
  if (problems.length > 0)
    throw new Error(`Each source must have one completed backup and one recovery point, but ${problems.join(', ')}`)
}

function addRows({ add, sources }: Bench, workers: number, measured: BackupCost, baseline: BackupCost): void {
  const addRow = (quantity: string, read: (cost: BackupCost) => number, describe: (cost: BackupCost) => string) =>
    add({
      name: `${quantity} per backup, ${sources} sources on ${describeWorkers(workers)}, as a ratio`,
      against: `${BASELINE_SOURCES} sources: ${describe(baseline)}`,
      limit: `${describe(measured)}; each source has one recovery point`,
      value: round(read(measured) / read(baseline), 2),
      goal: GOAL_RATIO,
      goalText: String(GOAL_RATIO),
    })
  addRow(
    'CPU time',
    ({ cpu }) => Object.values(cpu).reduce((sum, seconds) => sum + seconds, 0),
    ({ cpu }) =>
      Object.entries(cpu)
        .map(([name, seconds]) => `${name} ${round(seconds, 3)} s`)
        .join(', '),
  )
  addRow(
    'S3 requests',
    ({ requests }) => requests,
    ({ requests }) => `${round(requests, 1)} requests`,
  )
  addRow(
    'wall time',
    ({ wall }) => wall,
    ({ wall, medianRun }) =>
      `${round(wall, 2)} s with the jitter of the schedules, and a median run of ${round(medianRun, 1)} s`,
  )
}

const describeWorkers = (count: number): string => (count === 1 ? 'one data worker' : `${count} data workers`)
