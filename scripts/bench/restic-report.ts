/** Turns the samples of the comparison with restic into result rows, and into the tables of docs/bench.md. */
import type { Bench } from './bench.ts'
import type { Scenario, Workload } from './restic-workloads.ts'
import { type BenchRow, buildBytesRow, buildComparisonRow, isGoalMet, median } from './rows.ts'

/** CPU seconds by process or group of processes. */
export type CpuByProcess = Record<string, number>

/** One run of one command. */
export interface Sample {
  seconds: number
  /** The total size of the files that the command added to the repository. */
  bytes: number
  cpu: CpuByProcess
}

/** One sample per round, keyed like `first dump: restic` or `dump: restore from a full backup`. */
export type SampleLog = Map<string, Sample[]>

const BASELINES = { dump: 'pg_dump -Fc -Z0 | restic backup --stdin', folder: 'restic backup DIR' }
const RESTORE_GOAL = 1.1

/** Adds the result rows, and prints the same results as Markdown tables. */
export function reportComparison(bench: Bench, workloads: readonly Workload[], log: SampleLog): void {
  const results = ['| work | Holdfast | restic | bytes | goal | time | goal |', '| --- | --- | --- | --- | --- | --- | --- |']
  const cpu = ['| work | CPU of Holdfast | CPU of restic |', '| --- | --- | --- |']
  for (const { source, first, changes } of workloads) {
    for (const scenario of [first, ...changes]) {
      const [holdfast = [], restic = []] = ['Holdfast', 'restic'].map((tool) => log.get(`${scenario.name}: ${tool}`))
      const rows = buildRows(scenario, BASELINES[source], holdfast, restic)
      for (const row of rows) bench.add(row)
      results.push(formatCells([scenario.name, formatCost(holdfast), formatCost(restic), ...rows.flatMap(formatRatioAndGoal)]))
      cpu.push(formatCells([scenario.name, formatCpu(holdfast), formatCpu(restic)]))
    }
  }
  const restores = ['| restore | from a delta | from a full backup | time | goal |', '| --- | --- | --- | --- | --- |']
  for (const workload of workloads) {
    const row = buildRestoreRow(workload, log)
    bench.add(row)
    if (row.ratio !== undefined)
      restores.push(formatCells([workload.source, `${row.seconds} s`, `${row.againstSeconds} s`, ...formatRatioAndGoal(row)]))
  }
  bench.say(`the comparison with restic:\n\n${[results, cpu, restores].map((table) => table.join('\n')).join('\n\n')}\n`)
}

function buildRows({ name, bytesGoal, timeGoal }: Scenario, against: string, holdfast: Sample[], restic: Sample[]): BenchRow[] {
  const bytes = { name: `${name}, bytes stored`, against, limit: 'none; all new files of the repository are counted' }
  const time = { name: `${name}, whole command`, against, limit: `CPU ${formatCpu(holdfast)}, against ${formatCpu(restic)}` }
  return [
    buildBytesRow(bytes, pluck(holdfast, 'bytes'), pluck(restic, 'bytes'), bytesGoal),
    buildComparisonRow(time, pluck(holdfast, 'seconds'), pluck(restic, 'seconds'), { factor: timeGoal }),
  ]
}

function buildRestoreRow({ source, changes }: Workload, log: SampleLog): BenchRow {
  const names = { name: `restore of the ${source} from a delta (${changes.at(-1)?.name})`, against: 'a restore of its full backup' }
  const [delta, full] = ['delta', 'full'].map((kind) => log.get(`${source}: restore from a ${kind} backup`))
  if (!delta || !full) return { ...names, limit: 'the backup was not a delta', goal: RESTORE_GOAL, goalText: String(RESTORE_GOAL) }
  const limit = `CPU ${formatCpu(delta)}, against ${formatCpu(full)}`
  return buildComparisonRow({ ...names, limit }, pluck(delta, 'seconds'), pluck(full, 'seconds'), { factor: RESTORE_GOAL })
}

const pluck = (samples: Sample[], field: 'seconds' | 'bytes') => samples.map((sample) => sample[field])
const formatCells = (cells: string[]) => `| ${cells.join(' | ')} |`
const formatRatioAndGoal = (row: BenchRow) => [String(row.ratio), `${row.goalText}, ${isGoalMet(row) ? 'met' : '**missed**'}`]

function formatCost(samples: Sample[]): string {
  const mb = median(pluck(samples, 'bytes')) / 1e6
  return `${mb.toFixed(mb < 10 ? 2 : 1)} MB, ${median(pluck(samples, 'seconds')).toFixed(1)} s`
}

/** Formats the median CPU seconds like "3.1 s: command 0.4, worker 2.7". Omits processes that were idle. */
function formatCpu(samples: Sample[]): string {
  const parts = Object.keys(samples[0]?.cpu ?? {}).map((name) => ({ name, seconds: median(samples.map(({ cpu }) => cpu[name] ?? 0)) }))
  const total = parts.reduce((sum, { seconds }) => sum + seconds, 0)
  const busy = parts.filter(({ seconds }) => seconds >= 0.05).map(({ name, seconds }) => `${name} ${seconds.toFixed(1)}`)
  return `${total.toFixed(1)} s: ${busy.join(', ')}`
}
