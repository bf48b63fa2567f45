/** Benchmarks the repair of 100 deleted rows in one large table, from the first command to the commit. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { until } from '../../src/util/concurrency/wait.ts'
import { type Cluster, createCluster } from '../toolbox/postgres.ts'
import type { Bench } from './bench.ts'
import { fillOrderTables } from './fill.ts'
import { type InstalledPackage, installPackage, startHoldfastUp } from './installation.ts'
import { DATABASE } from './names.ts'
import { readResidentMb } from './processes.ts'
import { measureInRounds, type Variant } from './rounds.ts'
import { buildComparisonRow, median, round } from './rows.ts'
import { createKeys } from '../installation.ts'

export const REPAIR_PARTS = ['repair', 'repair-memory']
const TABLE = 'public.orders_1'
const DELETED_ROWS = 100
const MEMORY_FACTOR = 5

async function createSource(bench: Bench, name: string, size: number): Promise<Cluster> {
  const cluster = await createCluster({ dir: join(bench.dir, name), dbname: DATABASE })
  bench.cleanup.add(() => cluster.destroy())
  await fillOrderTables(cluster, { ...bench, size }, 1)
  return cluster
}

/** Starts an installation, and takes a backup. `peaks` gets the worker's peak memory in MB during each repair. */
async function prepareRepair(
  bench: Bench,
  name: string,
  cluster: Cluster,
  { holdfast: command, keys }: Omit<InstalledPackage, 'connection'>,
): Promise<Variant & { peaks: number[] }> {
  const config = {
    ...keys,
    repositories: { hot: { type: 'folder', path: join(bench.dir, `${name}-repository`) } },
    sources: { shop: { driver: 'postgres-logical', connection: cluster.connection(DATABASE), repository: 'hot' } },
  }
  const holdfast = await startHoldfastUp(bench, command, { name, config, args: ['--no-schedules'] })
  await holdfast.run('backup', 'shop')
  const [last] = await cluster.query(`select max(id) / ${DELETED_ROWS} as step from ${TABLE}`, DATABASE)
  const rows = `${TABLE} where id in (select n * ${last?.['step']} from generate_series(1, ${DELETED_ROWS}) n)`
  const isRepaired = async () => (await cluster.query(`select from ${rows}`, DATABASE)).length === DELETED_ROWS

  const peaks: number[] = []
  let ended: Promise<unknown> | undefined
  return {
    name,
    peaks,
    async before() {
      await cluster.query(`delete from ${rows}`, DATABASE)
      // Resets the peak memory of the process.
      await writeFile(`/proc/${holdfast.pid}/clear_refs`, '5')
    },
    async run(lap) {
      const { instance } = await holdfast.run<{ instance: string }>('restore', 'shop', '--table', TABLE)
      lap(`${name} preview`)
      ended = holdfast.run('instance', 'copy-back', 'shop', instance, '--table', TABLE, '--yes')
      const committed = until(isRepaired, {
        timeoutMs: 3_600_000,
        everyMs: 250,
        label: 'the commit',
        signal: bench.signal,
      })
      await Promise.race([committed, ended.then(() => committed)])
      peaks.push(readResidentMb(holdfast.pid, 'VmHWM'))
    },
    // The copy-back ends with a backup.
    after: async () => ended,
  }
}

export async function benchRepair(bench: Bench, selected: readonly string[]): Promise<void> {
  const installed = { holdfast: await installPackage(bench), keys: (await createKeys(bench.dir)).keys }
  const cluster = await createSource(bench, 'source', bench.size)
  const current = await prepareRepair(bench, 'current', cluster, installed)
  const variants = [current]
  if (bench.baseline)
    variants.push(await prepareRepair(bench, 'baseline', cluster, { ...installed, holdfast: bench.baseline }))
  const { seconds } = await measureInRounds(variants, { ...bench, warm: false })

  const name = `repair of ${DELETED_ROWS} deleted rows`
  const limit = `the restore reads the live table once and the dump twice, in ${round(median(seconds['current preview'] ?? []), 1)} s`
  const labels = { name, against: 'the build of --baseline', limit }
  if (bench.baseline)
    bench.add(buildComparisonRow(labels, seconds['current'] ?? [], seconds['baseline'] ?? [], { factor: 0.25 }))
  else bench.say(`${limit}. To compare the time with another build, add --baseline PATH`)
  if (!selected.includes('repair-memory')) return

  const source = await createSource(bench, 'large-source', bench.size * MEMORY_FACTOR)
  const large = await prepareRepair(bench, 'large', source, installed)
  await measureInRounds([large], { ...bench, rounds: 1, warm: false })
  const [[small = 0], [peak = 0]] = [current.peaks, large.peaks]
  bench.add({
    name: `${name}, the worker's memory at ${MEMORY_FACTOR} times the size`,
    against: 'the first repair at --size',
    limit: `${peak} MB against ${small} MB`,
    value: round(peak / small, 2),
    goal: 1.2,
    goalText: '1.2',
  })
}
