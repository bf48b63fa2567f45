/** Tests the size of a load, and the work that starts as soon as a large table has its rows. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { createCluster } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { sizeServerLoad } from '../../../src/postgres/load/size-load.ts'
import { queryRows } from '../../../src/postgres/connection/client.ts'
import type { ArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  root,
  runInPlace,
  source,
} from '../../support/logical-cases.ts'

const TUNING = { minParallelBytes: 100_000, splitSizes: { own: 50_000, object: 100_000 } }
const TABLES = `create table big (id int primary key, gone int, u text, size int generated always as (length(u)) stored);
  insert into big (id, u) select n, md5(n::text) from generate_series(1, 20000) n;
  alter table big drop gone; create index on big (lower(u));
  create table small (id int references big); insert into small values (1)`

const openDriver = (database = 'postgres') => driverOf({ parts: ['database'] }, cluster.connection(database), TUNING)

async function backUp(database: string, sql = ''): Promise<Manifest> {
  await createDatabase(database, `${TABLES}; ${sql}`)
  return takePoint(openDriver(database), repository, nextRequest())
}

/** Restores to the test's server, and returns the statements that it has logged. */
async function restoreCopy(
  manifest: Manifest,
  database: string,
  { jobs, script }: { jobs?: number; script?: string } = {},
) {
  const { length } = await readFile(cluster.logFile, 'utf8')
  const server = { name: 'staging', database, isSource: false, script }
  const { warnings } = await runInPlace(inPlaceOf(openDriver()), manifest, { server, jobs })
  expect(warnings).toEqual([])
  return (await readFile(cluster.logFile, 'utf8')).slice(length)
}

async function verify(manifest: Manifest, from = source(), context = contextFor()) {
  const driver = openDriver()
  const dir = join(root, manifest.id)
  onTestFinished(() => driver.destroy({ dir }))
  const { target, warnings = [] } = await driver.restore(context, manifest, from, { dir, depth: 'full' })
  const failed = failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))
  return { ...target, warnings, failed: JSON.stringify(failed) }
}

let plain: Manifest
beforeAll(async () => {
  await openLogicalCases({ settings: { log_statement: 'all' } })
  plain = await backUp('plain')
})
afterAll(closeLogicalCases)

describe('a large table', () => {
  it('gets its indexes and statistics before the small tables are loaded, and is compared once, in ranges', async () => {
    const log = await restoreCopy(plain, 'ordered', { jobs: 3 })
    const steps = ['ADD CONSTRAINT big_pkey', 'CREATE INDEX big_lower_idx', 'analyze public.big', 'COPY public.small']
    expect(log.match(new RegExp(steps.join('|'), 'g'))).toEqual([...steps, 'COPY public.small'])
    expect(log.match(/copy .*"big".* to stdout/g)).toEqual(Array(3).fill(expect.stringContaining('u.ctid >=')))
  })

  it('is compared during the load of a verification', async () => {
    expect(await verify(plain)).toMatchObject({ matchedTables: ['public.big'], failed: '[]', warnings: [] })
  })

  it('fails the verification if it differs from the manifest', async () => {
    const manifest = structuredClone(plain)
    Object.assign(manifest.content?.tables['public.big'] ?? {}, { digest: '0'.repeat(16) })
    expect(await verify(manifest)).toMatchObject({ matchedTables: [], failed: expect.stringContaining('public.big') })
  })

  it('is loaded without passing through the main thread', async () => {
    const read: ArtifactSource['read'] = (artifact, ranges) => {
      // Only the small table has less than one object.
      expect(artifact.role === 'archive-data' ? artifact.plainBytes : 0).toBeLessThan(TUNING.splitSizes.own)
      return source().read(artifact, ranges)
    }
    expect(await verify(plain, { ...source(), read })).toMatchObject({ failed: '[]', warnings: [] })
  })

  it('stops its thread if the restore is cancelled while a download is silent', async () => {
    const cancel = new AbortController()
    const decodeInto: ArtifactSource['decodeInto'] = (_object, _fd, signal) =>
      new Promise((_, reject) => {
        signal?.addEventListener('abort', () => reject(signal.reason))
        cancel.abort()
        signal?.throwIfAborted()
      })
    const restore = verify(plain, { ...source(), decodeInto }, { ...contextFor(), signal: cancel.signal })
    await expect(restore).rejects.toMatchObject({ code: 'CANCELLED' })
    expect(process.report.getReport()).toMatchObject({ workers: [] })
  })

  const CHANGE = `create function change() returns bool language sql as $$ update public.big set u = u || 'x' where id = 2 returning true $$`
  it.each([
    ['constraint', 'create table checked (id int check (change())); insert into checked values (1)'],
    ['domain', 'create domain odd as int check (change()); create table typed (id odd); insert into typed values (1)'],
    ['view', 'create materialized view changed as select change()'],
  ])('is compared at the end if the function of a %s can change it', async (name, sql) => {
    const result = await verify(await backUp(`with_${name}`, `${CHANGE}; ${sql}`))
    expect(result).toMatchObject({ matchedTables: [], failed: expect.stringContaining('public.big') })
  })

  it('is analyzed after its extended statistics exist', async () => {
    const { connection } = await verify(await backUp('extended', 'create statistics pairs on id, u from big'))
    expect(await queryRows(connection, 'select from pg_stats_ext')).toHaveLength(1)
  })

  it('is analyzed after its children are loaded', async () => {
    const child = 'create table child () inherits (big); insert into child (id) select generate_series(1, 2000)'
    const { connection } = await verify(await backUp('inherited', child))
    const sql = `select from pg_stats where attname = 'u' and inherited and null_frac > 0`
    expect(await queryRows(connection, sql)).toHaveLength(1)
  })

  it('keeps its keys if it is a partition', async () => {
    const sql = `create table parts (id int primary key references big, u text) partition by hash (id); create index on parts (u);
      create table even partition of parts for values with (modulus 2, remainder 0);
      create table odd partition of parts for values with (modulus 2, remainder 1); insert into parts select id, u from big`
    const { matchedTables, failed, warnings } = await verify(await backUp('partitioned', sql))
    expect([matchedTables?.length, failed, warnings]).toEqual([3, '[]', []])
  })

  it('leaves no values in the statistics if the script of the server empties it', async () => {
    const script = join(root, 'mask.sql')
    await writeFile(script, 'truncate public.big cascade;')
    await restoreCopy(plain, 'masked', { script })
    expect(await cluster.query(`select from pg_stats where tablename = 'big'`, 'masked')).toEqual([])
  })

  it('reports an index that the server rejects, and gets the others', async () => {
    const corrupt = `create index sizes on big (size); update pg_index set indisunique = true where indexrelid = 'sizes'::regclass`
    const { warnings, connection } = await verify(await backUp('rejected', corrupt))
    expect(warnings).toMatchObject([{ message: expect.stringContaining('could not create unique index "sizes"') }])
    expect(await queryRows(connection, `select from pg_indexes where tablename = 'big'`)).toHaveLength(2)
  })
})

describe('the size of a load into a server', () => {
  it('is two jobs with 128 MB, unless the server is tuned', async () => {
    expect(await sizeServerLoad(cluster.connection())).toEqual({ jobs: 2, indexMemory: '128MB' })
  })

  it('follows the settings, and leaves half of the free connections', async () => {
    const tuned = await createCluster({ settings: { shared_buffers: '2GB', maintenance_work_mem: '1GB' } })
    onTestFinished(() => tuned.destroy())
    await tuned.query('alter database postgres connection limit 5')
    expect(await sizeServerLoad(tuned.connection())).toEqual({ jobs: 4, indexMemory: '256MB' })
    await tuned.query('create role limited login connection limit 14')
    expect(await sizeServerLoad(`${tuned.connection()} user=limited`)).toEqual({ jobs: 2, indexMemory: '512MB' })
  })

  it('is refused if the requested jobs lack connections', async () => {
    await expect(restoreCopy(plain, 'crowded', { jobs: 32 })).rejects.toThrow('Cannot restore with 32 jobs')
  })
})
