/**
 * Measures competing implementations (variants). Each round runs every variant once, in rotating order, so that a
 * temporary slowdown of the machine affects all variants alike.
 */
import { readFileSync } from 'node:fs'
import { readCpuSeconds, TICKS_PER_SECOND } from './processes.ts'
import { median, round } from './rows.ts'

export interface Variant {
  name: string
  /** The operation to measure. It can call `lap(name)` to record an intermediate time. */
  run(lap: (name: string) => void): Promise<unknown>
  /**
   * Returns the CPU seconds that a child process used before `run` started, to subtract from the measurement. Needed if
   * the child exits during `run`, because the kernel then adds the child's lifetime CPU usage to the parent's total.
   */
  cpuBefore?(): number
  /** Setup and teardown, which are not timed. */
  before?(): Promise<unknown>
  after?(): Promise<unknown>
}

export interface RoundsOptions {
  rounds: number
  signal: AbortSignal
  say(line: string): void
  /** Returns the PIDs of servers whose CPU time is added to the CPU time of this process and its children. */
  servers?: () => number[]
  /** If false, skips the initial unmeasured round that warms up the caches. */
  warm?: boolean
}

export interface Samples {
  /** Elapsed seconds of each round, keyed by the name of the variant or of an intermediate time recorded with `lap`. */
  seconds: Record<string, number[]>
  /** CPU seconds of this process, its children and the servers, by variant. */
  cpu: Record<string, number[]>
  /** Average number of busy cores per round, by variant. Includes unrelated processes on the machine. */
  busy: Record<string, number[]>
}

export async function measureInRounds(variants: readonly Variant[], options: RoundsOptions): Promise<Samples> {
  const samples: Samples = { seconds: {}, cpu: {}, busy: {} }
  if (options.warm ?? true) for (const variant of variants) await measureOnce(variant, options, 'warm-up')
  for (let number = 0; number < options.rounds; number++) {
    for (let at = 0; at < variants.length; at++) {
      const variant = variants[(at + number) % variants.length] as Variant
      const { laps, cpu, busy } = await measureOnce(variant, options, `round ${number + 1} of ${options.rounds}`)
      for (const [name, seconds] of Object.entries(laps)) append(samples.seconds, name, seconds)
      append(samples.cpu, variant.name, cpu)
      append(samples.busy, variant.name, busy)
    }
  }
  return samples
}

async function measureOnce(
  { name, run, before, after, cpuBefore = () => 0 }: Variant,
  { signal, say, servers = () => [] }: RoundsOptions,
  label: string,
) {
  signal.throwIfAborted()
  await before?.()
  try {
    const laps: Record<string, number> = {}
    const counted = ['self', ...servers().map(String)]
    const [cpuFrom, machineFrom, from] = [cpuSeconds(counted), readMachineCpuSeconds(), performance.now()]
    const since = () => (performance.now() - from) / 1000
    await run((lap) => {
      laps[lap] = since()
    })
    const seconds = since()
    laps[name] = seconds
    say(`${label}: ${name} ${seconds.toFixed(2)} s`)
    return {
      laps,
      cpu: cpuSeconds(counted) - cpuFrom - cpuBefore(),
      busy: (readMachineCpuSeconds() - machineFrom) / seconds,
    }
  } finally {
    await after?.()
  }
}

/**
 * Formats the CPU comparison for a CPU-bound benchmark, like "CPU 12.3 s against 11.8 s (1.04×)", followed by the
 * number of busy cores.
 */
export function formatCpuComparison({ cpu, busy }: Samples, variant: string, baseline: string, cores: number): string {
  const [a, b] = [median(cpu[variant] ?? []), median(cpu[baseline] ?? [])]
  return `CPU ${round(a, 1)} s against ${round(b, 1)} s (${round(a / b, 2)}×), ${formatBusyCores({ busy }, variant, cores)}`
}

export function formatBusyCores({ busy }: Pick<Samples, 'busy'>, name: string, cores: number): string {
  return `${round(median(busy[name] ?? []), 1)} of the machine's ${cores} cores busy`
}

function append(into: Record<string, number[]>, name: string, value: number): void {
  into[name] = [...(into[name] ?? []), value]
}

/**
 * Returns the total CPU seconds of the given PIDs and their exited children. A PostgreSQL session is counted only after
 * it has closed.
 */
export function cpuSeconds(processes: readonly string[]): number {
  return processes.map((pid) => readCpuSeconds(pid)).reduce((sum, { own, children }) => sum + own + children, 0)
}

function readMachineCpuSeconds(): number {
  const [user = 0, nice = 0, system = 0, , , irq = 0, soft = 0] = (
    readFileSync('/proc/stat', 'utf8').split('\n')[0] ?? ''
  )
    .split(/\s+/)
    .slice(1)
    .map(Number)
  return (user + nice + system + irq + soft) / TICKS_PER_SECOND
}
