/**
 * Tests that a stale visibility map, which makes index-only scans return deleted rows, is never restored or verified
 * silently.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { RestoreOutput } from '../../../src/driver-kit/job.ts'
import { formatConnection, parseConnection, withDatabase } from '../../../src/postgres/connection/client.ts'
import { contextFor } from '../../conformance/driver.ts'
import { type BasebackupSource, createBasebackupSource } from '../../support/basebackup.ts'
import { withClient } from '../../support/session.ts'

describe.skipIf(!lookUpProgram('postgres-17'))('a backup with stale visibility maps', () => {
  let source: BasebackupSource
  let full: Manifest
  const inShop = (connection: string, sql: string) =>
    withClient(withDatabase(connection, 'shop'), {}, async (client) => (await client.query(sql)).rows)
  const run = (sql: string) => inShop(source.cluster.connection(), sql)
  const restore = (manifest: Manifest) =>
    source.driver.restore(contextFor(), manifest, source.artifacts, { dir: source.scratch() })
  const listFailures = async (manifest: Manifest, { target }: RestoreOutput) =>
    (await source.driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })).filter(({ ok }) => !ok)

  beforeAll(async () => {
    source = await createBasebackupSource({ version: 17, settings: { summarize_wal: 'on' } })
    await source.cluster.query('create database shop template postgres strategy file_copy')
    await source.cluster.query('create role reader login in role pg_read_all_data')
    const tables = ['deleted', 'inserted', 'locked']
    for (const table of tables)
      await run(`create table ${table} (id int primary key); insert into ${table} select generate_series(1, 100)`)
    for (const sql of [`vacuum freeze ${tables.join()}`, 'checkpoint']) await run(sql)
    const paths = await run(
      `select pg_relation_filepath(name) || '_vm' as path from unnest('{${tables.join()}}'::text[]) name`,
    )
    const files = paths.map(({ path }) => join(source.cluster.dataDir, path))
    const maps = await Promise.all(files.map((file) => readFile(file)))
    await run('delete from deleted where id <= 20; insert into inserted values (101); select from locked for update')
    // Puts the old maps back, so that the test does not depend on a release of PostgreSQL that omits them from an
    // incremental backup.
    await source.cluster.stop()
    for (const [index, file] of files.entries()) await writeFile(file, maps[index] as Buffer)
    await source.cluster.start()
    await source.cluster.query('alter database shop allow_connections false')
    full = await source.take('full')
  })
  afterAll(() => source?.destroy())

  it('fails a full verification, which names the tables in every database, even for a role without privileges', async () => {
    const restored = await restore(full)
    const connection = formatConnection({ ...parseConnection(restored.target.connection), user: 'reader' })
    const [failure, ...others] = await listFailures(full, { ...restored, target: { ...restored.target, connection } })
    expect([failure?.name, others]).toEqual(['visibility maps', []])
    expect(failure?.actual).toContain('public.deleted in shop, public.inserted in shop, public.locked in shop')
  })

  it('is restored from an incremental backup without them', async () => {
    await source.cluster.query('alter database shop allow_connections true')
    const incremental = await source.take('incremental', full)
    const restored = await restore(incremental)
    await withClient(withDatabase(restored.target.connection, 'shop'), {}, async (client) => {
      await client.query('set enable_seqscan = off; set enable_bitmapscan = off')
      expect((await client.query('select count(id)::int from deleted')).rows).toEqual([{ count: 80 }])
    })
    expect(restored.notes).toEqual([expect.stringContaining('vacuumdb')])
    expect(await listFailures(incremental, restored)).toEqual([])
  })
})
