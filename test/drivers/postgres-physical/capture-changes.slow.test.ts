/** Captures the changes of real transactions, and compares them with what their statements returned. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { loadInventories } from '../../../src/config/discovery/load-inventories.ts'
import { loadConfig } from '../../../src/config/load.ts'
import { createSilentContext } from '../../../src/core/progress.ts'
import { parseLsn } from '../../../src/core/wal/lsns.ts'
import { readHistory } from '../../../src/history/read-history.ts'
import { type Client, queryColumn, queryValue, withClient } from '../../../src/postgres/connection/client.ts'
import { captureChanges } from '../../../src/restore/undo/capture-changes.ts'
import { MANAGERS, TransactionReader, type WalTransaction } from '../../../src/restore/undo/read-transactions.ts'
import { searchWal } from '../../../src/restore/undo/search-wal.ts'
import { createTemporaryRepository } from '../../../src/restore/wal/temporary-repository.ts'
import { openServices } from '../../../workers/services.ts'
import { type ContinuousInstallation, openContinuous } from '../../support/continuous.ts'

const create = (table: string, rows = 3) =>
  `create table ${table} (id int primary key, note text); insert into ${table} select n, 'n' || n from generate_series(1, ${rows}) n`

describe.each([14, 18] as const)('a capture on PostgreSQL %i', { timeout: 200_000 }, (version) => {
  let site: ContinuousInstallation
  let captures = 0
  const sql = (text: string) => site.cluster.query(text, 'orders')
  const withSession = <T>(use: (client: Client) => Promise<T>) =>
    withClient(site.cluster.connection('orders'), {}, (client) =>
      client.query('set search_path = public').then(() => use(client)),
    )

  beforeAll(async () => {
    site = await openContinuous({ version })
    await sql(`${create('items', 20_000)}; create table log (id int, note text);
      create table jobs (id int, note text, primary key (id, note)) partition by list (note);
      create table open_jobs partition of jobs for values in ('open'); create table done_jobs partition of jobs default;
      insert into jobs select generate_series(1, 500), 'open';
      ${['dropped', 'emptied', 'narrowed', 'replaced', 'compacted', 'renamed', 'unsafe', 'reindexed'].map((name) => create(name)).join(';')};
      create table days (id int, note text) partition by list (id); create table day1 partition of days for values in (1);
      insert into days values (1, 'a'); create role app;
      create function fold(text) returns text immutable language sql as 'select $1'; alter function fold owner to app;
      create index on unsafe (fold(note)); alter table unsafe drop constraint unsafe_pkey`)
    await site.install()
  }, 400_000)
  afterAll(() => site?.close())

  /** Commits the statements in one transaction, and returns its ID. */
  async function commit(client: Client, run: () => Promise<unknown>): Promise<number> {
    await client.query('begin')
    await run()
    const xid = await queryValue(client, 'select pg_current_xact_id()::text')
    await client.query('commit')
    return Number(xid)
  }
  const commitEach = (...texts: string[]) =>
    withSession((client) => Array.fromAsync(texts, (text) => commit(client, () => client.query(text))))

  async function capture(xids: number[], wholeTables: string[] = []) {
    await site.catchUp()
    const config = await loadInventories(await loadConfig(join(site.home, 'holdfast.yaml')))
    const services = openServices(config)
    onTestFinished(() => services.close())
    const context = { ...createSilentContext(), config, services }
    const dirOf = (name: string) => join(site.tempDir, `${name}-${captures}`)
    captures += 1

    const history = await readHistory(context, 'orders')
    const found = await searchWal({ ...context, dir: dirOf('search') }, history, {
      source: 'orders',
      tables: ['items'],
    })
    const all: WalTransaction[] = []
    const reader = new TransactionReader(found.database, (transaction) => all.push(transaction))
    reader.startRange(found.reader.first)
    await found.reader.readRecords(found.reader, MANAGERS, (lines) => reader.addLines(lines))
    reader.finish()
    const transactions = all.filter(({ xid }) => xids.includes(xid))
    transactions.sort((a, b) => Number(parseLsn(a.lsn) - parseLsn(b.lsn)))
    expect(transactions).toHaveLength(xids.length)

    const into = dirOf('into')
    await createTemporaryRepository(into)
    const changes = await captureChanges(
      { ...context, dir: dirOf('replay') },
      { found, transactions, wholeTables, into },
    )
    const read = async (file = '') =>
      (await readFile(join(into, file), 'utf8')).split('\n').flatMap((line) => (line ? [line.split('\t')] : []))
    const tables = await Array.fromAsync(changes.tables, async (table) => {
      const rows = (await read(table.versions)).map(([step, isAdded, , , fields]) => `${step} ${isAdded} ${fields}`)
      const counts = table.counts && (await read(table.counts)).map(([, count]) => Number(count))
      return [table.name, { ...table, rows: rows.sort(), links: await read(table.links), counts }] as const
    })
    return { ...changes, tables: Object.fromEntries(tables) }
  }

  it('records what RETURNING has returned, beside another writer', async () => {
    const expected = { items: [] as string[], jobs: [] as string[], log: [] as string[] }
    const steps = 200
    let isDone = false
    const writer = withSession(async (client) => {
      for (let id = 1; !isDone; id = (id + 2) % 2000) {
        await client.query(`update items set note = md5(note) where id = ${id}; insert into log values (0, 'other')`)
        if (id % 200 === 1) await client.query('vacuum (truncate off) items')
      }
    })
    const xids = await withSession((client) =>
      Array.fromAsync({ length: steps }, (_, index) =>
        commit(client, async () => {
          const step = index + 1
          const run = async (table: keyof typeof expected, side: 't' | 'f', text: string) => {
            const rows = await queryColumn(client, `${text} returning array[id::text, note]::text`)
            expected[table].push(...rows.map((row) => `${step} ${side} ${row}`))
          }
          await client.query(`savepoint a; delete from items where id = 19000; rollback to a; savepoint b`)
          await run('items', 'f', `delete from items where id in (${4 * step}, ${10_000 + step})`)
          await client.query('release b')
          await run('items', 't', `update items set note = null where id = ${4 * step + 2}`)
          await run('items', 't', `insert into items values (${-step}, repeat(md5('x'), 900)) on conflict do nothing`)
          await run('jobs', 't', `update jobs set note = 'done' where id = ${step}`)
          await client.query(`copy log from program 'echo 7,same' csv`)
          expected.items.push(`${step} f {${4 * step + 2},n${4 * step + 2}}`)
          expected.jobs.push(`${step} f {${step},open}`)
          expected.log.push(`${step} t {7,same}`)
          if (step % 50 === 0) await client.query('select pg_switch_wal()')
        }),
      ),
    ).finally(() => {
      isDone = true
    })
    await writer

    const { tables, definitions, wholeTables } = await capture(xids, ['jobs', 'missing'])
    expect([Object.keys(tables), definitions, wholeTables]).toEqual([
      ['public.items', 'public.jobs', 'public.log'],
      [],
      ['public.jobs'],
    ])
    for (const [name, rows] of Object.entries(expected)) expect(tables[`public.${name}`]?.rows).toEqual(rows.sort())
    expect(tables['public.items']?.links).toHaveLength(steps)
    expect(tables['public.jobs']?.links.filter(([, from, , to]) => from !== to)).toHaveLength(steps)
    expect(tables['public.jobs']?.key).toEqual(['id', 'note'])
    expect(tables['public.log']?.counts).toContain(steps)
  })

  it('reads the tables that DDL has locked, and lists the other definitions', async () => {
    const { tables, definitions } = await capture(
      await commitEach(
        'drop table dropped; drop table day1',
        `truncate emptied; insert into emptied values (9, 'x')`,
        'alter table narrowed drop note, add extra int',
        'drop table replaced',
        `${create('replaced', 1)}; ${create('fresh')}; create temporary table scratch (id int)`,
        'cluster compacted using compacted_pkey',
        'lock compacted; delete from compacted where id = 1',
      ),
    )
    const old = (step: number) => [1, 2, 3].map((id) => `${step} f {${id},n${id}}`)
    expect(Object.entries(tables).map(([name, { ddl, rows }]) => [name, ddl, rows])).toEqual([
      ['public.compacted', undefined, ['7 f {1,n1}']],
      ['public.day1', 'dropped', ['1 f {1,a}']],
      ['public.dropped', 'dropped', old(1)],
      ['public.emptied', 'truncated', [...old(2), '2 t {9,x}']],
      ['public.narrowed', 'altered', [...old(3), '3 t {1,NULL}', '3 t {2,NULL}', '3 t {3,NULL}']],
      ['public.replaced', 'truncated', [...old(4), '5 t {1,n1}']],
    ])
    expect(definitions).toEqual(['the new column extra of public.narrowed', 'the new table public.fresh'])
  })

  it('reads a renamed table, a table with code of its owner, and one with a locked index', async () => {
    const xids = await commitEach(
      'delete from renamed where id = 1',
      String.raw`update unsafe set note = 'a"\b' where id = 2`,
      'delete from reindexed where id = 1; reindex table reindexed',
    )
    await sql('alter table renamed rename to current')
    const { tables } = await capture(xids)
    expect(Object.entries(tables).map(([name, { rows, counts }]) => [name, rows, counts])).toEqual([
      ['public.current', ['1 f {1,n1}'], undefined],
      ['public.reindexed', ['3 f {1,n1}'], undefined],
      ['public.unsafe', ['2 f {"2","n2"}', String.raw`2 t {"2","a\\"\\\\b"}`], [1, 1, 1]],
    ])
  })

  it('continues across a raised limit, a prepared transaction and a promotion', async () => {
    const xids = await commitEach('delete from items where id = 15001')
    await sql('alter system set max_prepared_transactions = 1')
    await site.cluster.stop().then(() => site.cluster.start())
    await sql(`begin; delete from items where id = 15002; prepare transaction 'mistake'`)
    xids.push(Number(await queryValue(site.cluster.connection(), 'select transaction::text from pg_prepared_xacts')))
    await sql(`commit prepared 'mistake'`)

    await site.cluster.stop()
    await writeFile(join(site.cluster.dataDir, 'standby.signal'), '')
    await site.cluster.start()
    await sql('select pg_promote()')
    xids.push(...(await commitEach('delete from items where id = 15003')))
    const { tables } = await capture(xids)
    expect(tables['public.items']?.rows).toEqual([1, 2, 3].map((step) => `${step} f {1500${step},n1500${step}}`))
  })
})
