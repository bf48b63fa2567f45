/** Searches real WAL for the transactions of a table, in more segments than are read at once. */
import { copyFile, readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { type Cluster, createCluster } from '../../../scripts/toolbox/postgres.ts'
import { describeChange, type UndoCandidate } from '../../../src/contract/undo.ts'
import { createSilentContext } from '../../../src/core/progress.ts'
import type { PitrBase } from '../../../src/core/wal/pitr-plan.ts'
import { openSegmentReader } from '../../../src/drivers/postgres-physical/segment-reader.ts'
import { queryValue, withClient } from '../../../src/postgres/connection/client.ts'
import { parseRecord } from '../../../src/postgres/replication/waldump.ts'
import { MANAGERS } from '../../../src/restore/undo/read-transactions.ts'
import { findCandidates } from '../../../src/restore/undo/find-candidates.ts'
import { readLiveCatalog, SearchedTables } from '../../../src/restore/undo/searched-tables.ts'

// Only `npm run matrix` and `npm run toolbox -- postgres-19` install that version.
const VERSIONS = [...([14, 18] as const), ...(lookUpProgram('postgres-19') ? ([19] as const) : [])]

/** A name with several lines, which pg_waldump prints as it is. */
const MARKER = 'marker\\r\\nmarker\\nmarker'

describe.each(VERSIONS)('the search of the WAL of PostgreSQL %i', { timeout: 120_000 }, (version) => {
  let cluster: Cluster
  let start: string
  let segments: string[]
  let searches = 0

  beforeAll(async () => {
    const settings = { wal_keep_size: '1GB', max_prepared_transactions: '2' }
    cluster = await createCluster({ version, initdb: ['--wal-segsize=1'], settings })
    start = await queryValue(cluster.connection(), 'select pg_current_wal_lsn()::text')
    for (const sql of [
      'create table t (id int primary key, a text, b int); insert into t select generate_series(1, 1000); create table filler (); checkpoint',
      `begin; savepoint a; delete from t where id <= 100; release a; savepoint b; delete from t; rollback to b;
        ${'insert into filler default values; select pg_switch_wal();'.repeat(70)} delete from t where id <= 150; commit`,
      'checkpoint',
      `begin; update t set b = 1; prepare transaction 'x'`,
      `commit prepared 'x'`,
      `begin; insert into filler default values; prepare transaction E'${MARKER}'`,
      `rollback prepared E'${MARKER}'`,
      `select pg_logical_emit_message(true, E'${MARKER}', ''), pg_create_restore_point(E'${MARKER}')`,
      'vacuum full t',
      'delete from t where id > 990',
      'vacuum t',
      'reindex table t',
      'alter table t alter b type bigint',
      'alter table t drop a',
      'truncate filler, t',
      'create table batched as select generate_series(1, 7000) as id; create table other as select 1 as id',
      // Each batch commits in a later segment than its deletion, and other work runs between the batches.
      ...[0, 1, 2, 3, 4, 5, 6].flatMap((n) => [
        `delete from batched where id <= least(${n + 1}000, 6200); select pg_switch_wal()`,
        'update other set id = id + 1',
      ]),
    ])
      await cluster.query(sql)
    const last = await queryValue(cluster.connection(), 'select pg_walfile_name(pg_switch_wal())')
    segments = (await readdir(join(cluster.dataDir, 'pg_wal'))).filter((name) => name <= last)
  }, 120_000)
  afterAll(() => cluster?.destroy())

  const openReader = (time: string, missing = '') =>
    openSegmentReader({
      ...createSilentContext(),
      listing: { segmentBytes: 2 ** 20, histories: {}, segments: segments.map((wal) => ({ wal, storedAt: time })) },
      timeline: 1,
      base: { lsnStop: start } as PitrBase,
      fetch: (wal, to) => copyFile(join(cluster.dataDir, 'pg_wal', wal), to).then(() => wal !== missing),
      walDir: join(cluster.dir, `search-${++searches}`),
      binDir: cluster.binDir,
    })

  async function find({ maxBytes = 2 ** 30, missing = '', tables = ['t'], undo = undefined as string[] | undefined }) {
    const time = new Date().toISOString()
    const reader = await openReader(time, missing)
    const live = await withClient(cluster.connection(), {}, readLiveCatalog)
    const scope = { reader, database: live.oid, tables: new SearchedTables(tables, live), maxBytes, undo }
    return findCandidates({ ...createSilentContext(), ...scope, start: { lsn: start, time }, end: time })
  }
  const search = async (options = {}) => (await find(options)).search

  it('lists the transactions of a burst in commit order, and selects the same ones by its range', async () => {
    const found = await find({ tables: ['batched'] })
    const burst = found.search.candidates.find(({ deleted }) => deleted > 0) as UndoCandidate
    const transactions = await found.listTransactions(burst)
    const deleted = transactions.map(({ files }) => Math.max(...[...files.values()].map((rows) => rows.deleted)))
    expect([burst.deleted, deleted]).toEqual([6200, [1000, 1000, 1000, 1000, 1000, 1000, 200]])
    expect(transactions.filter(({ isPartial }) => isPartial)).toEqual([])

    const xids = transactions.map(({ xid }) => xid)
    const select = async (...undo: string[]) => {
      const { named, listTransactions } = await find({ tables: [], undo })
      return named?.kind === 'found' ? (await listTransactions(named.candidate)).map(({ xid }) => xid) : named?.kind
    }
    expect(await select(...burst.undo)).toEqual(xids)
    expect(await select(`${xids[3]}`, `${xids[0]}..${xids[1]}`, `${xids[0]}`)).toEqual([xids[0], xids[1], xids[3]])
    expect(await select(`${burst.first?.time}..${burst.time}`)).toBe('ambiguous')
    expect(await select(`${xids[0]}..${xids[2]}`, `${xids[1]}..${xids[3]}`)).toBe('overlapping')
    expect(await select('99999')).toBe('missing')
  })

  it('counts what was committed, and tells maintenance from losses', async () => {
    const { candidates, ...rest } = await search()
    expect(candidates.map(describeChange).reverse()).toEqual([
      'inserted 1,000 rows of public.t',
      'deleted 150 rows of public.t; inserted 70 rows of public.filler',
      'updated 850 rows of public.t',
      'rewrote public.t',
      'deleted 10 rows of public.t',
      'changed the columns of public.t',
      'dropped a column of public.t',
      'truncated public.t; truncated public.filler',
    ])
    expect(rest).toMatchObject({ isComplete: true, limits: [] })
  })

  it("passes on no user's text, and one line for each record", async () => {
    const reader = await openReader(new Date().toISOString())
    const lines: string[] = []
    await reader.readRecords(reader, MANAGERS, (batch) => void lines.push(...batch))
    expect(lines.filter((line) => line.includes('marker') || !parseRecord(line))).toEqual([])
    expect(lines.filter((line) => line.includes('desc: PREPARE '))).toHaveLength(2)
  })

  it('says that it has not seen all, if its limit or a missing segment stops it', async () => {
    const broken = await search({ missing: segments.at(-75) })
    for (const { candidates, isComplete } of [await search({ maxBytes: 1 }), broken])
      expect([candidates.map(describeChange).at(-1), isComplete]).toEqual([
        expect.stringMatching(/^deleted at least 50 rows of public.t; inserted at least/),
        false,
      ])
    expect(broken.limits).toEqual([expect.stringContaining('is missing')])
  })
})
