/** Compares the time and the memory of a backup, a verification and a restore at `--size` and at a twentieth of it. */
import { join } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { createPostgresDir } from '../toolbox/postgres.ts'
import type { Bench } from './bench.ts'
import { installPackage, startHoldfastUp } from './installation.ts'
import { DATABASE } from './names.ts'
import { measureProcess, type ProcessUsage } from './processes.ts'
import { createDumpWorkload } from './restic-workloads.ts'
import { buildComparisonRow, round } from './rows.ts'
import { createKeys } from '../installation.ts'

const SIZE_FACTOR = 20
/** How far the time for each byte, and the memory, may grow with the size. */
const TOLERANCE = 1.25
const COPY = 'restored'
const TOTALS_SQL = `select count(*), sum(amount) from orders union all select count(*), sum(order_id) from events order by 2`

export async function benchGrowth(bench: Bench): Promise<void> {
  const command = await installPackage(bench)
  const measureAt = async (name: string, size: number) =>
    measureOperations({ ...bench, size, dir: await createPostgresDir(join(bench.dir, name), 0o755) }, command)
  const small = await measureAt('small', bench.size / SIZE_FACTOR)
  const large = await measureAt('large', bench.size)

  const against = `the same at 1/${SIZE_FACTOR} of the size`
  for (const operation of ['full backup', 'delta', 'verification', 'restore'] as const) {
    const [before, after] = [small[operation], large[operation]]
    const names = { name: `time of the ${operation}`, against, limit: 'the server reads or loads every page' }
    bench.add(buildComparisonRow(names, [after.seconds], [before.seconds], { factor: SIZE_FACTOR * TOLERANCE }))
    bench.add({
      name: `peak memory of holdfast up during the ${operation}`,
      against,
      limit: `${after.peak} MB against ${before.peak} MB`,
      value: round(after.peak / before.peak, 2),
      goal: TOLERANCE,
      goalText: String(TOLERANCE),
    })
  }
}

/** Creates a database and an installation, and runs each operation once. Throws if the restored rows differ. */
async function measureOperations(bench: Bench, command: string) {
  const { data, changes, reset } = await createDumpWorkload(bench)
  const { cluster } = data
  await reset()
  const config = {
    ...(await createKeys(bench.dir)).keys,
    repositories: { hot: { type: 'folder', path: join(bench.dir, 'repository') } },
    servers: { target: { connection: cluster.connection('postgres') } },
    sources: { shop: { driver: 'postgres-logical', connection: cluster.connection(DATABASE), repository: 'hot' } },
  }
  const holdfast = await startHoldfastUp(bench, command, { name: 'holdfast', config, args: ['--no-schedules'] })
  const measure = async (...args: string[]): Promise<ProcessUsage> => {
    const usage = await measureProcess(holdfast.pid, () => holdfast.run(...args))
    bench.say(`${args[0]}: ${round(usage.seconds, 1)} s, ${usage.peak} MB, largest child process ${usage.children} MB`)
    return usage
  }

  const full = await measure('backup', 'shop')
  await changes[0]?.apply()
  const delta = await measure('backup', 'shop')

  // The source is dropped, so that the disk needs room for only one copy at a time.
  const totals = await cluster.query(TOTALS_SQL, DATABASE)
  await cluster.query(`drop database ${DATABASE} with (force)`, 'postgres')
  const verification = await measure('verify', 'shop')
  const restore = await measure('restore', 'shop', '--server', 'target', '--into', COPY)
  if (!isDeepStrictEqual(await cluster.query(TOTALS_SQL, COPY), totals))
    throw new Error('The restored database has other rows than the source had')

  await holdfast.stop({ graceMs: 60_000 })
  await cluster.destroy()
  return { 'full backup': full, delta, verification, restore }
}
