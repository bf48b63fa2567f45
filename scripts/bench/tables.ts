/** Benchmarks a database of 100 equal tables: restoring one table, and backing up after only one table has changed. */
import { join } from 'node:path'
import type { DriverRestoreOptions } from '../../src/driver-kit/job.ts'
import type { Bench } from './bench.ts'
import { DATABASE } from './names.ts'
import { measureInRounds, formatBusyCores, formatCpuComparison, type Variant } from './rounds.ts'
import { buildComparisonRow, round } from './rows.ts'
import { startSource } from './source.ts'

const TABLES = 100

export async function benchTables(bench: Bench): Promise<void> {
  const { logical, cluster, context, artifacts, take, servers } = await startSource(bench, TABLES)
  const base = await take(logical)
  await cluster.query('update orders_50 set amount = amount + 1', DATABASE)
  let next = base
  const takeNext = async () => {
    next = await take(logical, 'manual', base)
  }
  const variants = [
    { name: 'first', run: () => take(logical) },
    { name: 'next', run: takeNext },
  ]
  const backups = await measureInRounds(variants, { ...bench, servers })
  const name = `logical backup after 1 of ${TABLES} tables changed`
  const limit = `${formatCpuComparison(backups, 'next', 'first', bench.cores)}; pg_dump still reads every table, because changes are detected by comparing rows`
  bench.add(
    buildComparisonRow(
      { name, against: 'the first backup', limit },
      backups.seconds['next'] ?? [],
      backups.seconds['first'] ?? [],
      {
        factor: 0.4,
      },
    ),
  )
  bench.add({
    ...{
      name: `${name}, bytes stored`,
      against: 'the stored bytes of one table',
      limit: 'every row of that table has changed',
    },
    ...{ value: round(next.storedBytes / (base.storedBytes / TABLES), 2), goal: 1.2, goalText: '1.2' },
  })

  const dir = join(bench.dir, 'scratch', 'hf')
  const after = () => logical.destroy({ dir })
  bench.cleanup.add(after)
  const restore = (name: string, options: DriverRestoreOptions): Variant => ({
    name,
    after,
    run: () => logical.restore(context, next, artifacts, { dir, options }),
  })
  const restores = await measureInRounds([restore('all', {}), restore('one', { tables: ['orders_7'] })], bench)
  const labels = {
    name: `restore of 1 of ${TABLES} tables`,
    against: 'a restore of all tables',
    limit: `${formatBusyCores(restores, 'one', bench.cores)}; initdb, the start of a server, and the definitions of all tables`,
  }
  bench.add(buildComparisonRow(labels, restores.seconds['one'] ?? [], restores.seconds['all'] ?? [], { factor: 0.1 }))
}
