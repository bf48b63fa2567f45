/**
 * Measures a day of backups every 15 minutes: a full backup and 96 deltas, of a database and of a folder. It has one
 * round, and uses only the installed command, so it can also measure the package of another commit (`--command`).
 */
import { join } from 'node:path'
import type { BackupResult, RestoreReport } from '../../src/contract/results.ts'
import { run } from '../../src/util/process/run.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { createPostgresDir } from '../toolbox/postgres.ts'
import { BENCH_PROGRAMS } from '../toolbox/programs.ts'
import type { Bench } from './bench.ts'
import { installPackage, type RunningHoldfast, startHoldfastUp } from './installation.ts'
import { configureSources, listFileSizes, openRestic } from './restic.ts'
import { createDumpWorkload, createFolderWorkload, type Workload } from './restic-workloads.ts'
import { buildBytesRow, buildComparisonRow, round } from './rows.ts'
import { createKeys } from '../installation.ts'

export const DAY_PARTS = ['day', 'day-dump', 'day-folder'] as const

const BACKUPS = 96
/**
 * The bytes of the dump's 96 deltas as a multiple of its full backup, when each delta stored all changes since that
 * full backup.
 */
const BASELINE_FACTOR = 12.53
/**
 * The steps at which restic is timed on the dump. It also backs up the step before each of them, so that it gets the
 * same changes.
 */
const RESTIC_DUMP_STEPS = [1, BACKUPS / 2, BACKUPS]
const RESTORE_ROUNDS = 2

interface MeasuredBackup {
  id: string
  seconds: number
  /** The total size of the files that the command added to the repository. */
  bytes: number
}

interface MeasuredDay {
  full: MeasuredBackup
  deltas: MeasuredBackup[]
  resticSeconds: number[]
}

export async function benchDay(bench: Bench, selected: readonly string[]): Promise<void> {
  const { dir, say, signal } = bench
  await ensureToolbox({ only: BENCH_PROGRAMS, progress: say, signal })
  const isSelected = (part: string) => selected.includes('day') || selected.includes(part)
  const folder = isSelected('day-folder') ? await createFolderWorkload(bench) : undefined
  const dump = isSelected('day-dump') ? await createDumpWorkload(bench) : undefined
  const workloads = [dump, folder].filter((workload) => workload !== undefined)

  const repository = join(dir, 'repository')
  const command = await installPackage(bench)
  const scratchDir = await createPostgresDir(join(dir, 'scratch'), 0o755)
  const common = { repository: 'hot', scratchDir, retention: { keepLast: 2 * BACKUPS } }
  const sources = Object.assign({}, ...workloads.map((workload) => configureSources(workload, common)))
  const config = {
    repositories: { hot: { type: 'folder', path: repository } },
    ...(await createKeys(dir)).keys,
    sources,
  }
  const holdfast = await startHoldfastUp(bench, command, { name: 'holdfast', config, args: ['--no-schedules'] })
  for (const { source } of workloads) await holdfast.run('backup', `warm-${source}`)

  for (const workload of workloads) {
    const day = await measureDay(bench, holdfast, repository, workload)
    if (workload === dump) reportDump(bench, day)
    else reportAgainstRestic(bench, day, { name: 'folder', against: 'restic backup DIR', factor: 1.3 })
    await measureRestores(bench, holdfast, workload, day)
  }
}

/** Returns the wall time of a command in seconds, and its result. */
async function measure<T>({ dir, signal }: Bench, command: () => Promise<T>): Promise<{ seconds: number; result: T }> {
  // Otherwise the command's first fsync could wait for the writes of the preparation.
  await run({ program: 'sync', args: ['--file-system', dir] }, { signal })
  const from = performance.now()
  const result = await command()
  return { seconds: (performance.now() - from) / 1000, result }
}

const sum = (values: Iterable<number>): number => [...values].reduce((total, value) => total + value, 0)
const mean = (values: readonly number[]): number => sum(values) / values.length

async function measureDay(
  bench: Bench,
  holdfast: RunningHoldfast,
  repository: string,
  workload: Workload,
): Promise<MeasuredDay> {
  const { source } = workload
  const restic = openRestic({ bench }, workload)
  const isTimed = (step: number) => step > 0 && (source === 'folder' || RESTIC_DUMP_STEPS.includes(step))
  await workload.reset()
  await restic.clear()

  const backups: MeasuredBackup[] = []
  const resticSeconds: number[] = []
  let repositoryBytes = sum((await listFileSizes(repository)).values())
  for (let step = 0; step <= BACKUPS; step++) {
    if (step > 0) await workload.advanceDay?.(step, BACKUPS)
    const { seconds, result } = await measure(bench, () => holdfast.run<BackupResult>('backup', source))
    if (step > 0 && !result.parents)
      throw new Error(`Cannot measure the day: backup ${step} of ${source} is not a delta`)
    const bytes = sum((await listFileSizes(repository)).values()) - repositoryBytes
    repositoryBytes += bytes
    backups.push({ id: result.id, seconds, bytes })

    const other = isTimed(step) || isTimed(step + 1) ? await measure(bench, restic.backUp) : undefined
    if (other && isTimed(step)) resticSeconds.push(other.seconds)
    const compared = other ? `; restic ${other.seconds.toFixed(2)} s` : ''
    bench.say(
      `${source}, backup ${step} of ${BACKUPS}: ${seconds.toFixed(2)} s, ${(bytes / 1e6).toFixed(3)} MB${compared}`,
    )
  }
  return { full: backups[0] as MeasuredBackup, deltas: backups.slice(1), resticSeconds }
}

function reportDump(bench: Bench, day: MeasuredDay): void {
  const { full, deltas } = day
  const bytes = [sum(deltas.map((delta) => delta.bytes))]
  const stored = {
    name: `dump, bytes of ${BACKUPS} deltas`,
    limit: 'none; all new files of the repository are counted',
  }
  const baseline = `deltas that each build on the full backup, as recorded: ${BASELINE_FACTOR} times the full backup`
  bench.add(buildBytesRow({ ...stored, against: baseline }, bytes, [BASELINE_FACTOR * full.bytes], 0.1))
  bench.add(buildBytesRow({ ...stored, against: 'the full backup' }, bytes, [full.bytes], 1.5))

  const seconds = deltas.map((delta) => delta.seconds)
  const names = { name: 'dump, mean time of a delta', against: 'the first delta', limit: describeTimes(seconds) }
  bench.add(buildComparisonRow(names, [mean(seconds)], seconds.slice(0, 1), { factor: 1.25 }))
  reportAgainstRestic(bench, day, { name: 'dump', against: 'pg_dump -Fc -Z0 | restic backup --stdin', factor: 0.4 })
}

function reportAgainstRestic(
  bench: Bench,
  { deltas, resticSeconds }: MeasuredDay,
  row: { name: string; against: string; factor: number },
) {
  const seconds = deltas.map((delta) => delta.seconds)
  const names = { name: `${row.name}, mean time of a delta`, against: row.against, limit: describeTimes(seconds) }
  bench.add(buildComparisonRow(names, [mean(seconds)], [mean(resticSeconds)], row))
}

const describeTimes = (seconds: readonly number[]): string =>
  `the deltas took from ${round(Math.min(...seconds), 2)} to ${round(Math.max(...seconds), 2)} s`

/** Restores the full backup, the last backup, and the one before it, whose chain is among the longest of the day. */
async function measureRestores(
  bench: Bench,
  holdfast: RunningHoldfast,
  { source }: Workload,
  { full, deltas }: MeasuredDay,
) {
  const seconds = new Map([full, ...deltas.slice(-2)].map(({ id }) => [id, [] as number[]]))
  for (let count = 0; count < RESTORE_ROUNDS; count++)
    for (const [id, times] of count % 2 === 0 ? seconds : [...seconds].reverse()) {
      const restore = await measure(bench, () => holdfast.run<RestoreReport>('restore', source, id))
      await holdfast.run('instance', 'discard', source, restore.result.instance)
      times.push(restore.seconds)
      bench.say(`${source}, restore of ${id}: ${restore.seconds.toFixed(2)} s`)
    }

  const [baseline = [], ...others] = seconds.values()
  for (const [at, times] of others.entries()) {
    const name = `${source}, restore of backup ${BACKUPS - 1 + at}`
    const names = {
      name,
      against: 'a restore of the full backup',
      limit: 'the objects of the chain are read side by side',
    }
    bench.add(buildComparisonRow(names, times, baseline, { factor: 1.25 }))
  }
}
