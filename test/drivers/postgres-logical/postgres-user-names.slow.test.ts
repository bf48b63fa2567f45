/**
 * Tests that no name of a user's table or column captures a name in Holdfast's SQL. The names are taken from that SQL.
 */
import { randomUUID } from 'node:crypto'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { fillEventStore } from '../../../scripts/sources/event-store.ts'
import { POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import { exportDatabase, type LostRows, type RowSink } from '../../../src/failover/lost-writes/rows.ts'
import { measureContent } from '../../../src/postgres/verify/content-digests.ts'
import { withReaders } from '../../../src/postgres/backup/snapshot-readers.ts'
import { runUserSql } from '../../../src/postgres/verify/verification-checks.ts'
import { run } from '../../../src/util/process/run.ts'
import { copyTablesBack } from '../../../src/restore/tables/copy-tables.ts'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import { backUpAndCompare } from '../../support/differential-dump.ts'
import { eventsConfig } from '../../support/events.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  inPlaceOf,
  openLogicalCases,
  openLogicalSource,
  repository,
  root,
} from '../../support/logical-cases.ts'
import { withClient } from '../../support/session.ts'
import { COLUMN_NAMES, defineColumns, TABLE_NAMES } from '../../support/sql-names.ts'

beforeAll(() => openLogicalCases())
afterAll(closeLogicalCases)

const ROWS = 60
/** One table for each table name, with a column of the same name, and one table with all column names. */
const TABLES = [
  ...TABLE_NAMES.map((name) => ({ name: `names."${name}"`, columns: [name, 'key_'] })),
  { name: 'names.all_columns', columns: COLUMN_NAMES },
]
const forEachTable = (statement: (name: string) => string) => TABLES.map(({ name }) => statement(name)).join('; ')
const SCHEMA = `create schema names;
  ${TABLES.map(({ name, columns }) => `create table ${name} (id_ int primary key, note_ text, ${defineColumns(columns)})`).join('; ')};
  ${forEachTable((name) => `insert into ${name} (id_, note_) select n, repeat(md5(n::text), 20) from generate_series(1, ${ROWS}) n`)}`
const DELETE_ROWS = forEachTable((name) => `delete from ${name} where id_ between 30 and 34`)
const CHANGE_ROWS = forEachTable((name) => `update ${name} set note_ = 'changed' where id_ = 50`)

const measure = (database: string) =>
  withReaders(
    cluster.connection(database),
    {},
    async ({ clients }) => (await measureContent(clients, { sequences: false })).tables,
  )
const selectNamed = <T>(tables: Record<string, T>) =>
  Object.entries(tables).filter(([name]) => name.startsWith('names.'))

it('finds the names in the queries', () => {
  expect(TABLE_NAMES).toEqual(expect.arrayContaining(['run', 'u', 't', 'excluded', 'holdfast_row', 'answer']))
  expect(COLUMN_NAMES).toEqual(
    expect.arrayContaining(['first', 'last', 'page', 'rows', 'line', 'digest', 'before', 'start']),
  )
})

describe('tables and columns with the names of these queries', () => {
  beforeAll(() => createDatabase('original', SCHEMA))
  const copyDatabase = (name: string) => cluster.query(`create database ${name} template original strategy file_copy`)

  it('do not disturb a delta that skips pages', async () => {
    await copyDatabase('paged')
    const full = await backUpAndCompare(cluster, 'paged')
    await cluster.query(`${DELETE_ROWS}; ${CHANGE_ROWS}`, 'paged')
    const { differences, pages } = await backUpAndCompare(cluster, 'paged', { base: full.manifest })
    expect([full.pages, differences, pages.readWhole, pages.violation]).toEqual([{}, [], {}, undefined])
    expect(pages.skippedPages).toBeGreaterThan(TABLES.length)
  })

  it('have digests that change with their rows', async () => {
    await copyDatabase('digested')
    const before = await measure('digested')
    await cluster.query(CHANGE_ROWS, 'digested')
    const unchanged = selectNamed(await measure('digested')).filter(
      ([name, { digest }]) => before[name]?.digest === digest,
    )
    expect([Object.keys(before).length, unchanged]).toEqual([TABLES.length, []])
  })

  it('are copied back', async () => {
    await copyDatabase('live')
    await cluster.query(DELETE_ROWS, 'live')
    const { warnings } = await copyTablesBack({
      restored: cluster.connection('original'),
      live: async () => cluster.connection('live'),
      tables: TABLES.map(({ name }) => name),
      suffix: '0a1b2c',
      triggers: true,
      signal: new AbortController().signal,
      dir: join(root, randomUUID()),
      receipt: join(root, randomUUID()),
      beforeCommit: async () => {},
    })
    expect([warnings, await measure('live')]).toEqual([[], await measure('original')])
  })

  it('are exported as lost writes', async () => {
    await copyDatabase('lost')
    await cluster.query(CHANGE_ROWS, 'lost')
    const [{ xmin } = {}] = await cluster.query('select xmin::text from names.all_columns where id_ = 50', 'lost')
    const connection = cluster.connection('lost')
    const loss: LostRows = { tables: [], files: [], bytes: 0, warnings: [] }
    const sink: RowSink = {
      store: async ({ stages }) => ({ key: (await run(stages[0] as never)).stdout, storedBytes: 0 }),
    }
    const query = {
      connection,
      binDir: POSTGRES_BIN,
      database: { oid: 0, name: 'lost' },
      xids: `{${xmin}}`,
      changes: new Map(),
      sink,
    }
    await withClient(connection, {}, (client) => exportDatabase({ ...query, complete: false, client }, loss))
    expect(loss.files.map((csv) => /^id_,note_,.*\n50,changed,[0,]+\n$/.test(csv))).toEqual(TABLES.map(() => true))
  })

  it.each(['upsert', 'replace'] as const)('are restored as a lens in the mode %s', async (mode) => {
    await copyDatabase(`lens_${mode}`)
    await fillEventStore(cluster, `lens_${mode}`, 3)
    const config = eventsConfig({
      lenses: { names: { projector: 'rel' } },
      parts: ['database', 'watermarks', 'lenses'],
    })
    const driver = openLogicalSource(config, cluster.connection(`lens_${mode}`), { settleMs: 50 })
    const manifest = await takePoint(driver, repository, nextRequest())
    await cluster.query(`${DELETE_ROWS}; ${CHANGE_ROWS}`, `lens_${mode}`)
    const steps = inPlaceOf(driver)
    await steps.commit(manifest, await steps.fingerprint(), { parts: ['names'], mode })
    expect(selectNamed(await measure(`lens_${mode}`))).toEqual(selectNamed(await measure('original')))
  })
})

it("returns the columns of a user's query that runs as the owner of a table", async () => {
  await createDatabase(
    'asked',
    `create role asker; create function f(int) returns int language sql immutable as 'select 1';
     create table t (${defineColumns(COLUMN_NAMES)}); insert into t default values; create index on t (f(answer));
     alter table t owner to asker; alter function f owner to asker`,
  )
  const rows = await runUserSql(cluster.connection('asked'), {
    sql: 'select * from t',
    isLive: true,
    timeoutMs: 60_000,
  })
  expect(rows).toEqual([COLUMN_NAMES.map(() => 0)])
})
