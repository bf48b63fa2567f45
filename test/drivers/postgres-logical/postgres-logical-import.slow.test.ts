import { chmod, mkdir, mkdtemp, readFile, rm, utimes, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { type Cluster, createCluster, POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import { logicalSource } from '../../../src/config/schema.ts'
import type { Manifest, VerificationCheck } from '../../../src/core/records/schemas.ts'
import { run } from '../../../src/util/process/run.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, openRepository, type Repository } from '../../conformance/driver.ts'
import { findIn, importWithDriver } from '../../support/import.ts'
import { inPlaceOf, openLogicalSource } from '../../support/logical-cases.ts'
import { CACHED_INITDB_BIN } from '../../support/postgres-programs.ts'
import { connect, pgEnvironment } from '../../support/session.ts'
import { fillShop } from '../../support/shop.ts'
import { warningsOf } from '../../support/warnings.ts'

let cluster: Cluster
let repository: Repository
let root: string
let folder: string
beforeAll(async () => {
  cluster = await createCluster({ dbname: 'shop' })
  await fillShop(cluster, 'shop', 1000)
  await cluster.query('create database users')
  repository = await openRepository()
  root = await mkdtemp(join(tmpdir(), 'holdfast-import-'))
  await chmod(root, 0o755)
})
afterAll(async () => {
  await cluster?.destroy()
  for (const dir of [repository?.dir, root]) if (dir) await rm(dir, { recursive: true, force: true })
})
let folders = 0
beforeEach(async () => {
  folder = join(root, `old-${++folders}`)
  await mkdir(folder)
})

const config = logicalSource.parse({
  driver: 'postgres-logical',
  connection: '${env:UNUSED}',
  repository: 'hot',
  binDir: CACHED_INITDB_BIN,
})
const driver = () => openLogicalSource(config, cluster.connection('shop'))
const source = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })

/** Runs pg_dump directly, as an existing backup script would. */
async function dump(name: string, ...args: string[]): Promise<string> {
  const file = join(folder, name)
  const env = pgEnvironment(cluster.connection('shop'))
  await run({ program: join(POSTGRES_BIN, 'pg_dump'), args: [`--file=${file}`, ...args], env })
  return file
}
const gzip = (file: string) => run({ program: 'gzip', args: [file] })

async function withRestoredInstance<T>(
  manifest: Manifest,
  look: (ask: (sql: string) => Promise<unknown[]>, red: VerificationCheck[], names: string[]) => Promise<T>,
): Promise<T> {
  const dir = join(root, `copy-${manifest.id}`)
  const on = driver()
  try {
    const { target } = await on.restore(contextFor(), manifest, source(), { dir })
    const checks = await on.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
    const client = await connect(target.connection)
    const ask = async (sql: string) => (await client.query(sql)).rows
    return await look(
      ask,
      failures(checks),
      checks.map(({ name }) => name),
    ).finally(() => client.end())
  } finally {
    await on.destroy({ dir })
  }
}

const CONTENTS_QUERY = `select (select count(*)::int from sales.orders) as orders, (select count(*)::int from sales.lines) as lines,
  (select count(*)::int from pg_largeobject_metadata) as objects, pg_get_userbyid(relowner) as owner from pg_class where relname = 'orders'`
const EXPECTED_CONTENTS = [{ orders: 1000, lines: 1600, objects: 2, owner: 'clerk' }]

describe('importing a PostgreSQL dump', () => {
  it('imports a custom-format dump with the time in its name; verification reports contents as not compared', async () => {
    const file = await dump('backup_20250118_214530.dump', '-Fc')
    const [manifest, ...others] = await importWithDriver(driver(), repository, [folder])
    expect(others).toEqual([])
    expect(manifest).toMatchObject({
      kind: 'imported',
      createdAt: '2025-01-18T21:45:30.000Z',
      imported: { from: file },
    })
    expect(manifest?.artifacts.map(({ part }) => part)).toEqual(['database'])
    expect(manifest?.versions).toMatchObject({ encoding: 'UTF8', pg_dump: expect.stringMatching(/^\d+/) })
    expect(warningsOf(manifest ?? {}).join('\n')).toMatch(
      /no recorded row counts or digests.*\n.*no roles.*\n.*has no time zone/,
    )
    await withRestoredInstance(manifest as Manifest, async (ask, red, names) => {
      expect(red).toEqual([])
      expect(names).toEqual(['engine', 'content (not compared: imported without statistics)', 'amcheck'])
      expect(await ask(CONTENTS_QUERY)).toEqual(EXPECTED_CONTENTS)
      expect(await ask(`select current_setting('work_mem') as memory`)).toEqual([{ memory: '5MB' }])
    })
  })

  it('imports an SQL script and its gzipped copy as one recovery point', async () => {
    await dump('2025-01-19T020000Z.sql')
    await run({
      program: 'cp',
      args: [join(folder, '2025-01-19T020000Z.sql'), join(folder, 'copy_20250119_020000.sql')],
    })
    await gzip(join(folder, 'copy_20250119_020000.sql'))
    const found = await findIn(driver(), [folder])
    expect(found).toMatchObject({
      alreadyImported: 1,
      skipped: [],
      backups: [{ createdAt: '2025-01-19T02:00:00.000Z' }],
    })
    expect(await findIn(driver(), [folder], new Set(found.backups.map(({ origin }) => origin)))).toMatchObject({
      alreadyImported: 2,
      backups: [],
    })
    const [manifest] = await importWithDriver(driver(), repository, [join(folder, 'copy_20250119_020000.sql.gz')])
    expect(manifest?.artifacts.map(({ part }) => part)).toEqual(['plain'])
    await withRestoredInstance(manifest as Manifest, async (ask, red) => {
      expect(red).toEqual([])
      expect(await ask(CONTENTS_QUERY)).toEqual(EXPECTED_CONTENTS)
    })
  })

  it('restores each row of an --inserts archive once despite initial errors, and drops the pg_attver option', async () => {
    await cluster.query(
      `create function most() returns int language sql as 'select 9';
       create function few(n int) returns bool language plpgsql as 'begin if n = 1 then return true; end if; return n < most(); end';
       create table counted (n int check (few(n))); insert into counted values (1), (2), (3);
       create or replace function most() returns int language sql as 'select 3';
       create table noted (n int); alter table noted alter n set (n_distinct = 1)`,
      'shop',
    )
    const file = await dump('backup_20250119_040000.dump', '-Fc', '--inserts', '--exclude-table-data=sales.*')
    await cluster.query('drop table counted, noted; drop function few, most', 'shop')
    // The replacement has the same length. It is patched in because the local pg_dump may omit the pg_attver option.
    await writeFile(file, (await readFile(file, 'latin1')).replace('n_distinct=1', 'pg_attver=33'), 'latin1')
    const [manifest] = await importWithDriver(driver(), repository, [folder])
    await withRestoredInstance(manifest as Manifest, async (ask) => {
      expect(await ask('table public.counted order by n')).toEqual([{ n: 1 }, { n: 2 }, { n: 3 }])
      const options = `select attoptions from pg_attribute where attrelid = 'public.noted'::regclass and attname = 'n'`
      expect(JSON.stringify(await ask(options))).not.toMatch(/n_distinct|=33/)
    })
  })

  it('creates a recovery point that can be restored in place', async () => {
    await dump('backup_20250120_000000.dump', '-Fc')
    const [manifest] = (await importWithDriver(driver(), repository, [folder])) as [Manifest]
    await cluster.query('delete from sales.lines', 'shop')
    const live = inPlaceOf(driver(), repository)
    const confirm = await live.fingerprint()
    await live.check(manifest, confirm)
    await live.stage(manifest)
    await live.commit(manifest, confirm)
    expect(await cluster.query('select count(*)::int as lines from sales.lines', 'shop')).toEqual([{ lines: 1600 }])
  })

  it('reports truncated and corrupt dumps as broken and does not import them', async () => {
    const archive = await dump('cut.dump', '-Fc')
    const bytes = await readFile(archive)
    await writeFile(archive, bytes.subarray(0, bytes.length - 20_000))
    const flipped = Buffer.from(bytes)
    flipped.fill(0xff, bytes.length - 30_000, bytes.length - 29_000)
    await writeFile(join(folder, 'flipped.dump'), flipped)
    const script = await readFile(await dump('cut.sql'))
    await writeFile(join(folder, 'cut.sql'), script.subarray(0, script.length - 100))
    const packed = await dump('cut-packed.sql')
    await gzip(packed)
    const whole = await readFile(`${packed}.gz`)
    await writeFile(`${packed}.gz`, whole.subarray(0, whole.length - 1000))
    const { backups, skipped } = await findIn(driver(), [folder])
    expect(backups).toEqual([])
    expect(skipped.map(({ from, damaged }) => [from.slice(folder.length + 1), damaged])).toEqual([
      ['cut-packed.sql.gz', true],
      ['cut.dump', true],
      ['cut.sql', true],
      ['flipped.dump', true],
    ])
    expect(skipped.find(({ from }) => from.endsWith('cut.sql'))?.reason).toMatch(/is truncated/)
  })

  it('skips dumps that cannot restore this database, and reports the reason', async () => {
    await dump('other.dump', '-Fc', '--dbname=users')
    await dump('definitions.dump', '-Fc', '--schema-only')
    await dump('rows.dump', '-Fc', '--data-only')
    await dump('one-table.dump', '-Fc', '--table=sales.lines')
    await dump('connects.sql', '--create')
    await dump('drops.sql', '--clean')
    await writeFile(join(folder, 'README'), 'what is here\n')
    await run({
      program: join(POSTGRES_BIN, 'pg_dumpall'),
      args: [`--file=${join(folder, 'server.sql')}`],
      env: pgEnvironment(cluster.connection('shop')),
    })
    const { backups, skipped } = await findIn(driver(), [folder])
    expect(backups).toEqual([])
    const reasons = Object.fromEntries(
      skipped.map(({ from, reason, damaged }) => [from.slice(folder.length + 1), damaged || reason]),
    )
    expect(reasons).toEqual({
      README: expect.stringMatching(/neither a pg_dump archive nor an SQL script/),
      'connects.sql': expect.stringMatching(/may affect other databases: CREATE DATABASE shop/),
      'definitions.dump': expect.stringMatching(/no rows/),
      'drops.sql': expect.stringMatching(/drops objects first/),
      'one-table.dump': expect.stringMatching(/tables without their schemas: sales/),
      'other.dump': expect.stringMatching(/of the database users, but this source is shop/),
      'rows.dump': expect.stringMatching(/no definitions/),
      'server.sql': expect.stringMatching(/whole server/),
    })
  })

  it('fails if the file changed after it was inspected', async () => {
    const file = await dump('backup.dump', '-Fc')
    await utimes(file, new Date('2025-02-01T10:00:00Z'), new Date('2025-02-01T10:00:00Z'))
    const [backup] = (await findIn(driver(), [file])).backups
    if (!backup) throw new Error('nothing was found')
    await dump('backup.dump', '-Fc', '--exclude-table=sales.lines')
    const sink = { store: undefined, storeStream: undefined, storeBytes: undefined } as never
    await expect(driver().importer?.import(contextFor(), backup, 'x', sink)).rejects.toMatchObject({
      code: 'INTEGRITY',
    })
  })

  it('reports an unreadable file and continues the search', async () => {
    await dump('backup.dump', '-Fc')
    // Reading /proc/self/mem fails even for root.
    const { backups, skipped } = await findIn(driver(), ['/proc/self/mem', folder])
    expect(backups).toHaveLength(1)
    expect(skipped).toEqual([{ from: '/proc/self/mem', reason: expect.stringMatching(/EIO/), damaged: true }])
  })

  it('rejects an empty path list, a relative path and a missing path', async () => {
    await expect(findIn(driver(), [])).rejects.toMatchObject({ code: 'INPUT_INVALID' })
    await expect(findIn(driver(), ['relative.dump'])).rejects.toMatchObject({ code: 'INPUT_INVALID' })
    await expect(findIn(driver(), [join(folder, 'absent')])).rejects.toMatchObject({ code: 'NOT_FOUND' })
  })
})
