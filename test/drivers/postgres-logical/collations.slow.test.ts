/** Tests a host whose collation versions have changed since the database's indexes were built. */
import { afterAll, beforeAll, expect, it } from 'vitest'
import { logicalSource } from '../../../src/config/schema.ts'
import { openLogicalSource } from '../../support/logical-cases.ts'
import {
  createPhysicalSource,
  dropTemplates,
  type PhysicalSource,
  quiet,
  withRestoredInstance,
} from '../../support/physical.ts'
import { warningsOf } from '../../support/warnings.ts'

let source: PhysicalSource
beforeAll(async () => {
  source = await createPhysicalSource({ keepTemplates: true })
  await source.cluster.query(
    `create database german template template0 locale_provider icu icu_locale 'de' strategy file_copy`,
  )
  await dropTemplates(source.cluster)
  await source.cluster.query(
    `create collation swedish (provider = icu, locale = 'sv'); create table names (name text collate swedish primary key);
     update pg_collation set collversion = '1.1' where collname = 'swedish'; update pg_database set datcollversion = '1.2' where datname = 'german'`,
  )
})
afterAll(() => source?.destroy())

const CHANGED =
  /collation public\.swedish has 1\.1, but \S+ is installed.*database german has 1\.2, but \S+ is installed/

it('reports a changed collation version in preflight, verification and restore, with SQL that fixes it', async () => {
  const manifest = await source.take('20260101_000000_full', 'full')
  await withRestoredInstance(source, manifest, {}, async ({ target, warnings }) => {
    expect(warningsOf({ warnings })).toEqual([expect.stringMatching(CHANGED)])
    const checks = await source.driver.verify(quiet(), manifest, target, { depth: 'restore', checks: [] })
    expect(checks).toContainEqual(
      expect.objectContaining({ name: 'collations (informational)', actual: expect.stringMatching(CHANGED) }),
    )
  })
  const config = logicalSource.parse({ driver: 'postgres-logical', connection: 'unused', repository: 'hot' })
  const looked = async () =>
    Promise.all(
      [source.driver, openLogicalSource(config, source.cluster.connection())].map(
        async (driver) =>
          (await driver.preflight(quiet())).checks.find(({ name }) => name === 'collations') ?? { ok: undefined },
      ),
    )
  const found = await looked()
  const mended = {
    ok: false,
    required: false,
    detail: expect.stringMatching(CHANGED),
    next: expect.stringContaining('reindex database; alter'),
  }
  expect(found).toEqual([expect.objectContaining(mended), expect.objectContaining(mended)])
  const [, statements = ''] =
    /reindex database; (.*)$/.exec('next' in (found[0] ?? {}) ? String((found[0] as { next: string }).next) : '') ?? []
  await source.cluster.query(statements)
  expect((await looked()).map(({ ok }) => ok)).toEqual([true, true])
})
