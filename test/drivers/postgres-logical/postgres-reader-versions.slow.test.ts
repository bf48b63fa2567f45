/** Compares Holdfast's reader of large tables with pg_dump on each version, also on PostgreSQL's regression database. */
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { DATABASE } from '../../../scripts/applications/application.ts'
import { regression } from '../../../scripts/applications/apps/regression.ts'
import { compareReader } from '../../../scripts/applications/compare-reader.ts'
import { ensureToolbox } from '../../../scripts/toolbox/ensure.ts'
import { type Cluster, createAccessibleTempDir, createCluster } from '../../../scripts/toolbox/postgres.ts'
import { PROGRAMS } from '../../../scripts/toolbox/programs.ts'
import { run } from '../../../src/util/process/run.ts'
import { expectSameBytes } from '../../support/reader-shapes.ts'

const SETTINGS = { max_connections: '100', shared_buffers: '128MB' }
let original: Cluster
let root: string

// The regression tests belong to the system's version, so the other versions get a dump of their result.
beforeAll(async () => {
  const { signal } = new AbortController()
  original = await createCluster({ dbname: DATABASE, settings: SETTINGS })
  root = await createAccessibleTempDir('holdfast-regression-')
  const dir = join(root, 'tests')
  await mkdir(dir)
  await regression.create({
    packageDir: await regression.install(signal),
    dir,
    cluster: original,
    role: original.user,
    signal,
  })
  const args = ['--no-owner', '--no-acl', `--file=${join(root, 'dump.sql')}`, original.connection(DATABASE)]
  await run({ program: join(original.binDir, 'pg_dump'), args })
}, 900_000)
afterAll(async () => {
  await original?.destroy()
  if (root) await rm(root, { recursive: true })
})

async function loadCopy(version: 14 | 16 | 17 | 18 | 19): Promise<Cluster> {
  await ensureToolbox({ only: PROGRAMS.filter(({ name }) => name === `postgres-${version}`) })
  const copy = await createCluster({ version, dbname: DATABASE, settings: SETTINGS })
  onTestFinished(() => copy.destroy())
  // psql continues after the definitions that this version rejects.
  const args = ['-Xq', '--output=/dev/null', `--file=${join(root, 'dump.sql')}`, copy.connection(DATABASE)]
  await run({ program: join(original.binDir, 'psql'), args })
  return copy
}

it.for([14, 15, 16, 17, 18, 19] as const)(
  'stores the bytes of pg_dump on PostgreSQL %i',
  { timeout: 900_000 },
  async (version) => {
    const server = version === 15 ? original : await loadCopy(version)
    await expectSameBytes(server)
    const { readTables, differences } = await compareReader({ ...server, connection: server.connection(DATABASE) })
    expect(differences).toEqual([])
    expect(readTables).toBeGreaterThan(300)
  },
)
