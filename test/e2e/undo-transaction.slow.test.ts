/** Repairs tables without a time, by finding the mistake in the streamed WAL. Each test has its own tables. */
import { readdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { queryColumn, queryValue } from '../../src/postgres/connection/client.ts'
import { expectAccessible, openBrowser } from '../support/browser.ts'
import { type ContinuousInstallation, openContinuous } from '../support/continuous.ts'
import { confirmRepair, previewRepair } from '../support/undo.ts'

let site: ContinuousInstallation

/** Runs each text in a transaction of its own. */
async function sql(...texts: string[]): Promise<void> {
  for (const text of texts) await site.cluster.query(text, 'orders')
}
const count = (from: string) =>
  queryValue<number>(site.cluster.connection('orders'), `select count(*)::int from public.${from}`)
const preview = (table: string, ...options: string[]) => previewRepair(site, table, ...options)
const repair = async (table: string, ...options: string[]) => confirmRepair(site, await preview(table, ...options))
const fill = (table: string, from: number, to: number) =>
  `insert into ${table} select n, 'note ' || n, n from generate_series(${from}, ${to}) n`
const create = (table: string) =>
  `create table ${table} (id int primary key, note text, price int); ${fill(table, 1, 100)}`
const listKeptStates = async () => (await readdir(site.tempDir)).filter((name) => name.startsWith('pitr-'))

beforeAll(async () => {
  site = await openContinuous()
  await sql('create database billing')
  for (const table of ['bills', 'untouched']) await site.cluster.query(create(table), 'billing')
  await sql(
    ...['carts', 'records', 'contacts', 'prices', 'wide', 'queue', 'stock', 'clicks', 'moved'].map(create),
    'create table lines (cart int references carts on delete cascade on update cascade); insert into lines select id from carts',
  )
  await site.install()
  await site.cluster.query(`update bills set note = 'replayed into zeros'`, 'billing')
}, 400_000)
afterAll(() => site?.discardInstances('orders').finally(site.close))

describe('a table restore with streamed WAL', { timeout: 400_000 }, () => {
  it('undoes the deletions, updates and inserts of one transaction with their cascades, and no others', async () => {
    await sql(
      `${fill('carts', 101, 120)}; insert into lines values (120), (120)`,
      'delete from carts where id = 1',
      `update carts set id = 0 where id = 2; update carts set id = 500 where id = 3; delete from carts where id > 50; ${fill('carts', 900, 900)}`,
      'delete from carts where id = 4',
      'begin; delete from carts; rollback',
    )
    const first = await preview('carts')
    expect(first.text).toMatch(
      /At \S+Z, transaction \d+ deleted 71 rows and updated 2 rows and inserted 1 row of public.carts/,
    )
    expect(first.text).toMatch(/^public.carts +71 +1 +1 +0\npublic.lines +53 +1 +0 +0$/m)

    const kept = await listKeptStates()
    const second = await preview('public.carts', '--undo', String(first.undo?.xid))
    expect([second.id, await listKeptStates()]).toEqual([first.id, kept])
    expect(await confirmRepair(site, second)).not.toContain('unknown')
    const ids = await queryColumn(
      site.cluster.connection('orders'),
      'select id from public.carts where id not between 5 and 120 order by 1',
    )
    expect([ids, await count('carts'), await count('lines')]).toEqual([[2, 3], 118, 100])

    const again = await site.cli('restore', 'orders', '--table', 'carts')
    expect([again.code, again.stderr]).toEqual([2, expect.stringContaining('undone already')])
  })

  it('reverts an UPDATE, keeps the edits around it, and does not propose its own repair', async () => {
    await sql(
      `${fill('records', 101, 120)}; update records set note = 'earlier' where id = 1`,
      `update records set note = 'wrong' where id <> 2`,
      `update records set note = 'later' where id in (2, 3)`,
    )
    const found = await preview('records')
    expect(found.text).toMatch(/updated 119 rows of public.records \(note\).*^public.records +0 +118 +0 +1$/ms)
    expect(await confirmRepair(site, found, 3)).toMatch(
      /reverted 118 rows.*3 +edited since +note +note 3 +wrong +later.*safety backup/s,
    )
    const notes = [`'note ' || id`, `'earlier'`, `'later'`].map((note) => count(`records where note = ${note}`))
    expect(await Promise.all(notes)).toEqual([117, 1, 2])

    await site.catchUp()
    const { stdout } = await site.cli('point', 'history', 'orders', 'records')
    expect(stdout).toMatch(
      /updated 119 rows of public.records \(undone\).*updated 118 rows of public.records \(a repair\)/s,
    )
  })

  it('warns that the rows of an unlogged partition do not come back', async () => {
    await sql(
      `create table mixed (id int) partition by list (id); create table kept partition of mixed for values in (1);
       create unlogged table volatile partition of mixed for values in (2); insert into mixed values (1), (2)`,
      'drop table mixed',
    )
    const { code, text, instance } = await preview('mixed')
    expect([code, text]).toEqual([3, expect.stringContaining('no row of public.volatile comes back')])
    await site.cli('instance', 'discard', 'orders', instance)
  })

  it('tries the next candidate for --where, also in a file between two rewrites', async () => {
    await sql(
      'delete from contacts where id > 40',
      'vacuum full contacts',
      'delete from contacts where id <= 5',
      'vacuum full contacts',
    )
    const found = await preview('contacts', '--where', 'id <= 3')
    expect(found.text).toMatch(/deleted 5 rows.*deleted 60 rows of public.contacts, but none of that matches/s)
    await confirmRepair(site, found)
    expect(await count('contacts')).toBe(38)
  })

  it('recreates a dropped table as it was at the drop, even if no dump has it', async () => {
    await sql(
      fill('prices', 101, 120),
      'delete from prices where id <= 30',
      'drop table prices',
      create('newcomer'),
      'drop table newcomer',
    )
    expect(await repair('prices')).toContain('created public.prices with 90 rows')
    expect(await repair('newcomer')).toContain('created public.newcomer with 100 rows')
  })

  it('recreates the dependent objects of a dropped table, and warns only of other dropped objects', async () => {
    await sql(
      `${create('rates')}; create view low_rates as select id from rates; create view lowest_rates as table low_rates;
       create function rate_of(text, rates) returns int language sql as 'select 1';
       create table "order" (rate int references rates); create policy known on "order" using (rate in (table low_rates))`,
      'drop table rates cascade',
    )
    const found = await preview('rates')
    expect([found.code, found.text]).toEqual([0, expect.not.stringContaining('does not undo')])
    expect(await confirmRepair(site, found)).toContain('public.lowest_rates')
    expect(await count('lowest_rates')).toBe(100)

    await sql('create view unrelated as select 1', 'drop table rates cascade; drop view unrelated')
    const second = await preview('rates')
    expect([second.code, second.text]).toEqual([
      3,
      expect.stringMatching(/definitions: the dropped view public.unrelated$/m),
    ])
    await site.cli('instance', 'discard', 'orders', second.instance)
  })

  it('searches for a new table whose name resembles a dumped one, and refuses a typo only then', async () => {
    await sql(create('clicks_2'), create('clicks_3'), 'delete from clicks_2 where id <= 40', 'drop table clicks_3')
    expect(await repair('clicks_2')).toContain('inserted 40 missing rows')
    expect(await repair('clicks_3')).toContain('created public.clicks_3 with 100 rows')

    const { code, stderr } = await site.cli('restore', 'orders', '--table', 'contcts')
    expect([code, stderr]).toEqual([6, expect.stringMatching(/nor its WAL since .* "contcts".*mean "contacts"/s)])
  })

  it('puts the values of a dropped column into a side table', async () => {
    await sql(fill('wide', 101, 120), 'alter table wide drop note')
    // The run is degraded, because the live table still lacks the values.
    const side = /created public.(wide_recovered_\w+)/.exec(await confirmRepair(site, await preview('wide'), 3))?.[1]
    expect(await count(`${side} where note = 'note ' || id`)).toBe(120)
  })

  it('reverts a column that a migration dropped and added again, and not the later edit of one value', async () => {
    await sql(create('migrated'), 'alter table migrated drop note; alter table migrated add note text')
    await sql(`update migrated set note = 'edited' where id = 1`)
    await confirmRepair(site, await preview('migrated', '--revert', 'note'), 3)
    expect([await count(`migrated where note = 'note ' || id`), await count(`migrated where note = 'edited'`)]).toEqual(
      [99, 1],
    )
  })

  it('undoes the later of two losses of the same rows, also if the first was repaired by hand', async () => {
    await sql(create('twice'), 'delete from twice', fill('twice', 1, 100), `update twice set note = 'new'`)
    await sql('delete from twice where id <= 30')
    await repair('twice')
    expect(await count(`twice where note = 'new'`)).toBe(100)
  })

  it('follows a renamed table and its cascade, warns of nothing else, and leaves its sequence alone', async () => {
    await sql(
      `create table teams (id serial primary key, note text); insert into teams select from generate_series(1, 20);
       create table members (team int references teams on delete cascade); insert into members select id from teams;
       create table jobs (team int) partition by list (team); create table other_jobs partition of jobs default;
       alter table other_jobs add foreign key (team) references teams`,
      'delete from teams where id > 5',
      `update teams set note = 'later' where id = 1`,
      'alter table teams rename to squads; create schema people; alter table members set schema people',
    )
    const found = await preview('squads')
    expect(found.text).not.toMatch(/warning|may have lost|restarted/)
    expect(await confirmRepair(site, found)).toMatch(/15 missing rows into public.squads.*15 missing rows into people/s)
    expect(await count('teams_id_seq where last_value = 20')).toBe(1)
  })

  it('undoes a loop of small transactions as one mistake', async () => {
    await sql(
      'do $$ begin for n in 1..40 loop delete from queue where id = n; commit; end loop; end $$',
      'vacuum full queue',
    )
    const found = await preview('queue')
    expect(found.text).toMatch(/40 transactions \(\d+\.\.\d+\) deleted 40 rows.*^public.queue +40 +0 +0 +0$/ms)
    expect(await confirmRepair(site, found)).not.toContain('unknown')
    expect(await count('queue')).toBe(100)
  })

  it('prints one command for the statements of a script that commits each of them', async () => {
    await sql(`${create('articles')}; create table tags (article int)`)
    await sql(`do $$ begin for n in 1..20 loop
      update articles set note = 'wrong' where id = n; commit; insert into tags values (n); commit; end loop; end $$`)
    const { text, instance } = await preview('articles')
    await site.cli('instance', 'discard', 'orders', instance)
    const [, command = ''] = /To undo all of them together: holdfast (.*)/.exec(text) ?? []
    const { stdout, stderr } = await site.cli(...command.split(' '))
    expect(stdout, text + stderr).toMatch(/^public.articles +0 +20 +0 +0\npublic.tags \(left out\)/m)
  })

  it('removes a bad import only after a confirmation and a safety backup, also with --yes', async () => {
    await sql(`${create('products')}; create table product_log (note text)`)
    await sql(`delete from products; ${fill('products', 101, 190)}; insert into product_log values ('import')`)
    const found = await preview('products')
    expect(found.text).toMatch(/^public.products +100 +0 +90 +0\npublic.product_log \(left out\)/m)

    const asked = await site.cli('instance', 'copy-back', 'orders', found.instance, '--table', 'products', '--yes')
    expect([asked.code, await count('products')], asked.stderr).toEqual([9, 90])
    const [, run = ''] = /holdfast run confirm (\S+)/.exec(asked.stdout + asked.stderr) ?? []
    const { stdout, stderr } = await site.cli('run', 'confirm', run, '--preview', '1')
    expect(stdout, stderr).toMatch(/removed 90 rows from public.products.*safety backup.*Left out.*product_log/s)
    expect([await count('products where id <= 100'), await count('products'), await count('product_log')]).toEqual([
      100, 100, 1,
    ])
  })

  it('gives no row to the seeded parents of a schema that was dropped and created again', async () => {
    const teamTable = 'create schema app; create table app.team (id serial primary key, name text)'
    const memberTable = 'create table app.member (id serial primary key, team int references app.team)'
    await sql(`${teamTable}; ${memberTable}; insert into app.team (name) select 'team ' || n from generate_series(1, 5) n;
      insert into app.member (team) select n % 5 + 1 from generate_series(1, 50) n`)
    await sql('drop schema app cascade', teamTable, `insert into app.team (name) values ('demo'), ('demo'), ('demo')`)
    expect((await preview('app.member')).text).toContain('30 rows would refer to newer rows of app.team')

    await sql(memberTable)
    const found = await preview('app.member')
    expect(found.text).toMatch(/^app.team +2 +0 +0 +3\napp.member +20 +0 +0 +30$/m)
    await confirmRepair(site, found, 3)
    const teams = 'select distinct name from app.member m join app.team t on t.id = m.team order by 1'
    expect(await queryColumn(site.cluster.connection('orders'), teams)).toEqual(['team 4', 'team 5'])
  })

  it('warns of a time after a TRUNCATE, and refuses an unknown transaction', async () => {
    await sql(fill('stock', 101, 120), `truncate stock; ${fill('stock', 200, 201)}`, 'cluster stock using stock_pkey')
    const late = await site.cli('restore', 'orders', '--table', 'stock', '--time', new Date().toISOString())
    expect([late.code, late.stdout]).toEqual([3, expect.stringMatching(/is after a loss.*truncated public.stock/)])
    const unknown = await site.cli('restore', 'orders', '--table', 'stock', '--undo', '99999')
    expect(unknown.stderr).toMatch(/No committed transaction 99999.*Searched/)
    expect(await repair('stock')).toMatch(/inserted 120 missing rows.*removed 2 rows/)
  })

  it('lists the transactions of the open segment on the page, where a click starts the repair', async () => {
    await sql('update clicks set price = 0')
    await site.catchUp()
    const browser = await openBrowser()
    onTestFinished(() => browser.close())
    const page = await browser.newPage()
    page.setDefaultTimeout(180_000)
    const link = /http\S+/.exec((await site.cli('sign-in')).stdout)?.[0] ?? ''
    await page.request.post(new URL('/sign-in/link', link).href, {
      form: Object.fromEntries(new URL(link).searchParams),
    })
    await page.goto(new URL('/sources/orders/tables?table=public.clicks', link).href)
    await expectAccessible(page)
    for (const name of ['Search the WAL', 'Preview the undo', 'Copy back to the live database'])
      await page.getByRole('button', { name }).click()
    await page.getByText('A safety backup of the live data is taken first').waitFor()
  })

  it('undoes a prepared transaction from before a promotion, in WAL without full-page writes', async () => {
    await site.cluster.query('alter system set full_page_writes = off')
    await site.cluster.query('alter system set max_prepared_transactions = 1')
    await site.cluster.stop().then(() => site.cluster.start())
    // This page cannot be replayed unless the other database is restored too.
    await site.cluster.query('insert into untouched values (0)', 'billing')
    await sql(`begin; truncate moved; prepare transaction 'mistake'`, `commit prepared 'mistake'`)

    await site.cluster.stop()
    await writeFile(join(site.cluster.dataDir, 'standby.signal'), '')
    await site.cluster.start()
    await sql('select pg_promote()', fill('moved', 200, 200))
    await site.catchUp()
    const found = await preview('moved')
    expect(found.undo, found.text).toMatchObject({ ddl: 'truncated' })
    expect(await confirmRepair(site, found)).toContain('inserted 100 missing rows')
  })
})
