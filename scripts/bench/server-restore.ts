/**
 * Times a restore to a running server, including the comparison with the backup, against `pg_restore -j2` from a local
 * file and ANALYZE.
 */
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { createCluster, POSTGRES_BIN } from '../toolbox/postgres.ts'
import type { Bench } from './bench.ts'
import { connectionArgs } from './logical.ts'
import { DATABASE } from './names.ts'
import { formatBusyCores, measureInRounds } from './rounds.ts'
import { buildComparisonRow } from './rows.ts'
import { type BenchSource, openLogicalSource } from './source.ts'

const COPY = 'copy'

/** Unlike a scratch instance, a server that others use is durable. */
export const DURABLE_SETTINGS = {
  fsync: 'on',
  full_page_writes: 'on',
  synchronous_commit: 'on',
  shared_buffers: '128MB',
  max_wal_size: '4GB',
  maintenance_work_mem: '128MB',
}

/** The database of `source.logical`, and the labels of its result. */
interface RestoredDatabase {
  name: string
  database: string
  /** The owner of the objects, unless it is the superuser. */
  role?: string
  /** The highest acceptable ratio of the times. */
  goal: number
}

const ORDERS: RestoredDatabase = { name: 'restore to a server', database: DATABASE, goal: 1.25 }

export async function benchServerRestore(
  bench: Bench,
  source: BenchSource,
  { name, database, role, goal } = ORDERS,
): Promise<void> {
  const { signal } = bench
  bench.say('taking a logical backup and a plain dump to restore')
  const manifest = await source.take(source.logical)
  const file = join(bench.dir, 'plain.dump')
  await run(
    { program: join(POSTGRES_BIN, 'pg_dump'), args: ['-Fc', '-Z0', '-f', file, ...connectionArgs(source, database)] },
    { signal },
  )
  const cluster = await createCluster({ dir: join(bench.dir, 'server'), settings: DURABLE_SETTINGS })
  bench.cleanup.add(() => cluster.destroy())
  if (role) await cluster.query(`create role ${role}`)
  const after = async () => void (await cluster.query(`drop database ${COPY}`))

  const restorePlainly = async () => {
    await cluster.query(`create database ${COPY}`)
    const args = ['-j2', '--exit-on-error', ...connectionArgs({ ...source, cluster }, COPY), file]
    await run({ program: join(POSTGRES_BIN, 'pg_restore'), args }, { signal })
    await cluster.query('analyze', COPY)
  }
  const { inPlace } = openLogicalSource(cluster.connection(), { connection: 'given', repository: 'hot' })
  if (!inPlace) throw new Error('the driver cannot restore to a server')
  const options = { server: { name: 'bench', database: COPY, isSource: false } }
  const request = {
    context: source.context,
    manifest,
    artifacts: source.artifacts,
    options,
    dir: join(bench.dir, 'scratch', 'server'),
  }
  const restore = async () => {
    const confirm = await inPlace.fingerprint(source.context, options)
    await inPlace.check(request, confirm)
    await inPlace.commit(request, confirm, (await inPlace.stage(request)).staged)
  }
  const samples = await measureInRounds(
    [
      { name: 'bare', run: restorePlainly, after },
      { name: 'restore', run: restore, after },
    ],
    bench,
  )
  const limit = `${formatBusyCores(samples, 'restore', bench.cores)}; Holdfast also downloads, decrypts, and reads all rows again to compare them`
  const labels = { name, against: 'pg_restore -j2 from a local file, and ANALYZE', limit }
  bench.add(
    buildComparisonRow(labels, samples.seconds['restore'] ?? [], samples.seconds['bare'] ?? [], { factor: goal }),
  )
}
