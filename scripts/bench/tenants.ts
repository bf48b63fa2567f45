/**
 * Benchmarks the database of django-tenants from `npm run applications`, whose time goes into 2,000 small tables
 * instead of rows.
 */
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { run } from '../../src/util/process/run.ts'
import { DATABASE } from '../applications/application.ts'
import { djangoTenants } from '../applications/apps/django-tenants.ts'
import { ROLE } from '../applications/servers.ts'
import { POSTGRES_BIN } from '../toolbox/postgres.ts'
import type { Bench } from './bench.ts'
import { connectionArgs } from './logical.ts'
import { formatCpuComparison, measureInRounds } from './rounds.ts'
import { buildComparisonRow } from './rows.ts'
import { benchServerRestore } from './server-restore.ts'
import { openLogicalSource, startSource } from './source.ts'

export async function benchTenants(bench: Bench): Promise<void> {
  const { signal } = bench
  const servers = await startSource({ ...bench, size: 1e6 }, 1)
  const { cluster } = servers
  bench.say('creating the tenants')
  await cluster.query(`create role ${ROLE} login`)
  await cluster.query(`create database ${DATABASE} owner ${ROLE}`)
  const dir = join(bench.dir, 'application')
  await mkdir(dir)
  await djangoTenants.create({ packageDir: await djangoTenants.install(signal), dir, cluster, role: ROLE, signal })
  await cluster.query('vacuum analyze', DATABASE)
  const source = {
    ...servers,
    logical: openLogicalSource(cluster.connection(DATABASE), { connection: 'given', repository: 'hot' }),
  }

  const file = join(bench.dir, 'tenants.dump')
  const dump = {
    program: join(POSTGRES_BIN, 'pg_dump'),
    args: ['-Fc', '-f', file, ...connectionArgs(source, DATABASE)],
  }
  let manifest: Manifest | undefined
  const takeBackup = async () => {
    manifest = await source.take(source.logical)
  }
  const samples = await measureInRounds(
    [
      { name: 'bare', run: () => run(dump, { signal }), after: () => rm(file) },
      { name: 'backup', run: takeBackup, after: async () => manifest && source.forget(manifest) },
    ],
    { ...bench, servers: source.servers },
  )
  const limit = `${formatCpuComparison(samples, 'backup', 'bare', bench.cores)}; Holdfast also reads the catalog for its own checks`
  const labels = { name: 'backup of 2,000 tables', against: 'pg_dump -Fc', limit }
  bench.add(buildComparisonRow(labels, samples.seconds['backup'] ?? [], samples.seconds['bare'] ?? [], { factor: 1.4 }))

  await benchServerRestore(bench, source, {
    name: 'restore of 2,000 tables to a server',
    database: DATABASE,
    role: ROLE,
    goal: 1.8,
  })
}
