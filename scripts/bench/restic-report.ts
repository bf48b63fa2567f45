/** Turns the samples of the comparison with restic into result rows, and into the tables of docs/bench.md. */
import type { Bench } from './bench.ts'
import type { Scenario, Workload } from './restic-workloads.ts'
import { type BenchRow, buildBytesRow, buildComparisonRow, isGoalMet, median, round } from './rows.ts'

/** CPU seconds by process or group of processes. */
export type CpuByProcess = Record<string, number>

export type ToolName = 'Holdfast' | 'restic' | 'skipPages: false'

/** One run of one command. */
export interface Sample {
  seconds: number
  /** The total size of the files that the command added to the repository. */
  bytes: number
  /** The traffic on the loopback interface during the command, which includes all bytes that the server sent. */
  sentBytes: number
  cpu: CpuByProcess
}

/** One sample per round, keyed like `first dump: restic` or `dump: restore from a full backup`. */
export type SampleLog = Map<string, Sample[]>

const PG_DUMP_BASELINE = 'pg_dump -Fc -Z0 | restic backup --stdin'
const BASELINES = { dump: PG_DUMP_BASELINE, embeddings: PG_DUMP_BASELINE, folder: 'restic backup DIR' }
const RESTORE_GOAL = 1.1
/** Page skipping may add a tenth to the stored bytes, or 50 kB if that is more. */
const GROWTH_GOAL = { factor: 1.1, bytes: 50_000, text: '1.1 or 50 kB more' }

const TABLE_HEADERS = {
  results: ['work', 'Holdfast', 'restic', 'bytes', 'goal', 'time', 'goal'],
  sent: ['bytes sent by the server', 'Holdfast', 'pg_dump', 'ratio', 'goal'],
  growth: ['bytes stored', 'with page skipping', 'skipPages: false', 'ratio', 'goal'],
  cpu: ['work', 'CPU of Holdfast', 'CPU of restic'],
  restores: ['restore', 'from a delta', 'from a full backup', 'time', 'goal'],
}

/** Adds the result rows, and prints the same results as Markdown tables. Omits comparisons that have no samples. */
export function reportComparison(
  bench: Pick<Bench, 'add' | 'say'>,
  workloads: readonly Workload[],
  log: SampleLog,
): void {
  const tables: Record<keyof typeof TABLE_HEADERS, string[][]> = {
    results: [],
    sent: [],
    growth: [],
    cpu: [],
    restores: [],
  }
  /** Adds a result row, and returns its cells for the ratio and the goal. */
  const add = (row: BenchRow | undefined): string[] => {
    if (!row) return ['–', '–']
    bench.add(row)
    return [String(row.ratio), `${row.goalText}, ${isGoalMet(row) ? 'met' : '**missed**'}`]
  }
  const addBytes = (name: string, row: BenchRow) => [name, formatMb(row.bytes), formatMb(row.againstBytes), ...add(row)]
  for (const { source, first, changes } of workloads) {
    for (const scenario of [first, ...changes]) {
      const { name } = scenario
      const getSamples = (tool: ToolName) => log.get(`${name}: ${tool}`)
      const [holdfast, restic, whole] = [getSamples('Holdfast'), getSamples('restic'), getSamples('skipPages: false')]
      if (holdfast && whole) tables.growth.push(addBytes(name, buildGrowthRow(name, holdfast, whole)))
      if (!holdfast || !restic) continue
      const { bytes, time, sent } = buildRows(scenario, BASELINES[source], holdfast, restic)
      tables.results.push([name, formatCost(holdfast), formatCost(restic), ...add(bytes), ...add(time)])
      if (sent) tables.sent.push(addBytes(name, sent))
      tables.cpu.push([name, formatCpu(holdfast), formatCpu(restic)])
    }
    const [delta, full] = ['delta', 'full'].map((kind) => log.get(`${source}: restore from a ${kind} backup`))
    if (!delta || !full) continue
    const row = buildRestoreRow(`restore of the ${source} from a delta (${changes.at(-1)?.name})`, delta, full)
    tables.restores.push([source, `${row.seconds} s`, `${row.againstSeconds} s`, ...add(row)])
  }
  const text = Object.entries(TABLE_HEADERS).flatMap(([name, header]) => {
    const rows = tables[name as keyof typeof tables]
    return rows.length > 0 ? [[header, header.map(() => '---'), ...rows].map(formatCells).join('\n')] : []
  })
  if (text.length > 0) bench.say(`the comparison:\n\n${text.join('\n\n')}\n`)
}

function buildRows(
  { name, bytesGoal, timeGoal, sentGoal }: Scenario,
  against: string,
  holdfast: Sample[],
  restic: Sample[],
) {
  const compareBytes = (field: 'bytes' | 'sentBytes', label: string, limit: string, goal: number | undefined) =>
    goal === undefined
      ? undefined
      : buildBytesRow({ name: `${name}, ${label}`, against, limit }, pluck(holdfast, field), pluck(restic, field), goal)
  const time = {
    name: `${name}, whole command`,
    against,
    limit: `CPU ${formatCpu(holdfast)}, against ${formatCpu(restic)}`,
  }
  return {
    bytes: compareBytes('bytes', 'bytes stored', 'none; all new files of the repository are counted', bytesGoal),
    time: buildComparisonRow(time, pluck(holdfast, 'seconds'), pluck(restic, 'seconds'), { factor: timeGoal }),
    sent: compareBytes(
      'sentBytes',
      'bytes sent by the server',
      'none; all traffic on the loopback interface is counted',
      sentGoal,
    ),
  }
}

function buildGrowthRow(scenario: string, skipping: Sample[], whole: Sample[]): BenchRow {
  const names = {
    name: `${scenario}, bytes stored with page skipping`,
    against: 'the same backup of a source with skipPages: false',
    limit: 'none; all new files of the repository are counted',
  }
  const goal = round(Math.max(GROWTH_GOAL.factor, 1 + GROWTH_GOAL.bytes / median(pluck(whole, 'bytes'))), 3)
  return { ...buildBytesRow(names, pluck(skipping, 'bytes'), pluck(whole, 'bytes'), goal), goalText: GROWTH_GOAL.text }
}

function buildRestoreRow(name: string, delta: Sample[], full: Sample[]): BenchRow {
  const names = {
    name,
    against: 'a restore of its full backup',
    limit: `CPU ${formatCpu(delta)}, against ${formatCpu(full)}`,
  }
  return buildComparisonRow(names, pluck(delta, 'seconds'), pluck(full, 'seconds'), { factor: RESTORE_GOAL })
}

const pluck = (samples: Sample[], field: 'seconds' | 'bytes' | 'sentBytes') => samples.map((sample) => sample[field])
const formatCells = (cells: string[]) => `| ${cells.join(' | ')} |`
const formatMb = (bytes = 0) => `${(bytes / 1e6).toFixed(bytes < 1e7 ? 2 : 1)} MB`

function formatCost(samples: Sample[]): string {
  return `${formatMb(median(pluck(samples, 'bytes')))}, ${median(pluck(samples, 'seconds')).toFixed(1)} s`
}

/** Formats the median CPU seconds like "3.1 s: command 0.4, worker 2.7". Omits processes that were idle. */
function formatCpu(samples: Sample[]): string {
  const parts = Object.keys(samples[0]?.cpu ?? {}).map((name) => ({
    name,
    seconds: median(samples.map(({ cpu }) => cpu[name] ?? 0)),
  }))
  const total = parts.reduce((sum, { seconds }) => sum + seconds, 0)
  const busy = parts
    .filter(({ seconds }) => seconds >= 0.05)
    .map(({ name, seconds }) => `${name} ${seconds.toFixed(1)}`)
  return `${total.toFixed(1)} s: ${busy.join(', ')}`
}
