/**
 * Runs each route from restored data to a live database or a signed dump, with tables whose owner has put a marker
 * function into them. The tests build on each other.
 */
import { readFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { parseConnection, queryColumn, queryRows, queryValue } from '../../src/postgres/connection/client.ts'
import { type ContinuousInstallation, openContinuous } from '../support/continuous.ts'
import { confirmRepair, previewRepair } from '../support/undo.ts'

let site: ContinuousInstallation
let staging: Cluster
let dump: string

/**
 * Logs its role, and fails for a superuser, because the logs of temporary instances are deleted. A verification is not
 * trusted, so it is exempt.
 */
const MARKER = `create function public.mark() returns int language plpgsql immutable as $$ begin
    raise log 'marker: %', current_user;
    if (select rolsuper from pg_roles where rolname = current_user) then
      if current_setting('data_directory') !~ '/verify-' then raise 'the marker ran as a superuser'; end if;
    end if;
    return 1; end $$;
  create domain public.marked as int check (public.mark() = 1)`

const createMarkedTable = (name: string, kind = '') => `create ${kind} table ${name} (
    id serial primary key, n marked, twice int generated always as (id * 2 * mark()) stored, check (id * mark() > 0));
  create index on ${name} ((id + mark()));
  insert into ${name} (n) select generate_series(1, 10)`

const UNLOGGED_TABLES = `${createMarkedTable('sessions', 'unlogged')};
  create table audit (role text);
  create function audit() returns trigger language plpgsql as 'begin insert into public.audit values (current_user); return null; end';
  create unlogged table tokens (session int references sessions, invoice int references rows_to_undo on delete cascade);
  insert into tokens values (1, 1), (2, 9);
  create trigger audit after insert or delete on tokens execute function audit();
  alter table tokens enable always trigger audit, enable row level security, force row level security;
  create unlogged table outdated (n int); insert into outdated values (1)`

const asOwner = (sql: string) => site.cluster.query(`set role app; ${sql}`, 'orders')
const toOwner = (connection = '') => `${connection} user=app`
const count = (from: string) =>
  queryValue<number>(toOwner(site.cluster.connection('orders')), `select count(*)::int from public.${from}`)
const copyBack = ({ instance }: RestoreReport, table: string) =>
  site.cli('instance', 'copy-back', 'orders', instance, '--table', table, '--yes')

/** Returns the roles that have run the marker in an instance. */
async function listMarkedRoles({ connection = '' }: RestoreReport): Promise<string[]> {
  const socketDir = parseConnection(connection)['host'] ?? ''
  const log = await readFile(join(dirname(socketDir), 'data.log'), 'utf8')
  return [...new Set(log.match(/(?<=LOG: {2}marker: ).*/g))]
}

async function restoreWhole(id: string) {
  const { code, stdout, stderr } = await site.cli('restore', 'orders', id, '--json')
  expect(code, stdout + stderr).toBe(0)
  return JSON.parse(stdout) as RestoreReport
}

async function backUp(): Promise<string> {
  const { stdout, stderr } = await site.cli('backup', 'orders', '--json')
  expect(stdout, stderr).toContain('"id"')
  return JSON.parse(stdout).id
}

beforeAll(async () => {
  site = await openContinuous()
  staging = await createCluster()
  for (const cluster of [site.cluster, staging]) await cluster.query('create role app login; create role reader')
  await site.cluster.query('grant create on schema public to app', 'orders')
  const tables = ['rows_to_copy', 'values_to_revert', 'rows_to_undo', 'dropped', 'from_whole', 'edited']
  await asOwner([MARKER, ...tables.map((name) => createMarkedTable(name)), UNLOGGED_TABLES].join(';'))
  await asOwner('grant select on dropped to reader; create view marks as select mark(), id from dropped')
  await site.install((config) => {
    config.servers = { staging: { connection: staging.connection() } }
  })
  dump = await backUp()
}, 400_000)
afterAll(async () => {
  await staging?.destroy()
  await site?.close()
})

describe("an owner's code never runs as a superuser", { timeout: 400_000 }, () => {
  it('in the instance of a table restore', async () => {
    await asOwner('delete from rows_to_copy where id > 5')
    const preview = await previewRepair(site, 'rows_to_copy', dump, '--where', 'n > 7')
    expect(await listMarkedRoles(preview)).not.toContain('postgres')
    await confirmRepair(site, preview)
    expect(await count('rows_to_copy')).toBe(8)
  })

  it('in a revert, which loads the values of two backups', async () => {
    const before = await backUp()
    await asOwner('update values_to_revert set n = 0')
    await backUp()
    const preview = await previewRepair(site, 'values_to_revert', before, '--revert', 'n')
    expect(await listMarkedRoles(preview)).not.toContain('postgres')
    await confirmRepair(site, preview)
    expect(await count('values_to_revert where n = id')).toBe(10)
  })

  it('in the undo of a transaction', async () => {
    await asOwner('update rows_to_undo set n = 0')
    const preview = await previewRepair(site, 'rows_to_undo', '--revert', 'n')
    expect([preview.undo, await listMarkedRoles(preview)]).toEqual([
      expect.anything(),
      expect.not.arrayContaining(['postgres']),
    ])
    await confirmRepair(site, preview)
    expect(await count('rows_to_undo where n = id')).toBe(10)
  })

  it('in the undo of a deletion, which compares the replayed sequence with the rows', async () => {
    await asOwner('insert into rows_to_undo (n) values (11)')
    await asOwner('delete from rows_to_undo where id > 9')
    const preview = await previewRepair(site, 'rows_to_undo')
    expect(await listMarkedRoles(preview)).not.toContain('postgres')
    // The unlogged table that refers to it cannot be checked.
    await confirmRepair(site, preview, 3)
    expect(await count('rows_to_undo')).toBe(11)
  })

  it('in the instance of a dropped table, which gets its owner and privileges back', async () => {
    const describeTable = () =>
      site.cluster.query(
        `select relowner::regrole::text, relacl::text from pg_class where relname = 'dropped'`,
        'orders',
      )
    const before = await describeTable()
    await asOwner('drop table dropped cascade')
    const preview = await previewRepair(site, 'dropped', dump)
    expect(await listMarkedRoles(preview)).not.toContain('postgres')
    await confirmRepair(site, preview, 3)
    expect([await count('dropped'), await describeTable()]).toEqual([10, before])
  })

  it('in the instance of a whole database', async () => {
    await asOwner('drop table from_whole')
    const restored = await restoreWhole(dump)
    expect(await listMarkedRoles(restored)).not.toContain('postgres')
    expect(await copyBack(restored, 'from_whole')).toMatchObject({ code: 0 })
    expect(await count('from_whole')).toBe(10)
    await site.discardInstances('orders')
  })
})

describe('a copy-back', { timeout: 400_000 }, () => {
  it('takes edited rows from its instance, but no definitions that were changed there', async () => {
    const restored = await restoreWhole(dump)
    await queryRows(toOwner(restored.connection), 'grant all on public.edited to reader')
    await queryRows(toOwner(restored.connection), 'delete from public.rows_to_copy where id = 6')
    await asOwner('drop table edited')

    const { code, stderr } = await copyBack(restored, 'edited')
    expect([code, stderr]).toEqual([1, expect.stringMatching(/were changed in the instance.*--table public.edited/s)])
    expect(await site.cluster.query(`select from pg_class where relname = 'edited'`, 'orders')).toEqual([])
    expect(await copyBack(restored, 'rows_to_copy')).toMatchObject({ code: 0 })
    expect(await count('rows_to_copy')).toBe(9)
    await site.discardInstances('orders')
  })

  it('is refused from an instance that only a superuser could load, and names the restore that works', async () => {
    await site.cluster.query(
      `create function in_c(text) returns int language internal as 'textlen'; revoke all on function in_c from public;
       create table words (word text check (in_c(word) > 0)); insert into words values ('a')`,
      'orders',
    )
    const id = await backUp()
    await site.cluster.query('delete from words', 'orders')
    const restored = JSON.parse((await site.cli('restore', 'orders', id, '--json')).stdout) as RestoreReport
    expect(await queryColumn(restored.connection ?? '', 'table public.words')).toEqual(['a'])

    const { stderr } = await copyBack(restored, 'words')
    expect(stderr).toMatch(new RegExp(`as a superuser.*holdfast restore orders ${id} --table words`, 's'))
    await confirmRepair(site, await previewRepair(site, 'words', id))
    expect(await site.cluster.query('table words', 'orders')).toEqual([{ word: 'a' }])
    await site.cluster.query('drop table words', 'orders')
    await site.discardInstances('orders')
  })
})

it("a recovery from WAL leaves out an extension's table whose dump would run the code", {
  timeout: 400_000,
}, async () => {
  // The catalog now looks as if the extension's script had created the table.
  await asOwner('create table rules (id int); create index on rules ((id + mark())); insert into rules values (1)')
  await site.cluster.query(
    `create extension hstore; alter extension hstore add table rules;
     update pg_extension set extconfig = array['rules'::regclass::oid], extcondition = '{where id > 0}' where extname = 'hstore'`,
    'orders',
  )
  const time = await queryValue(site.cluster.connection(), `select to_json(clock_timestamp()) #>> '{}'`)
  await site.cluster.query('drop extension hstore', 'orders')

  const { stdout, stderr } = await site.cli(
    'restore',
    'orders',
    '--time',
    time,
    '--server',
    'staging',
    '--into',
    'ruled',
  )
  expect(stdout, stderr).toMatch(/public.rules.*could run its owner's code as a superuser/)
})

describe('after the loss of the server', { timeout: 400_000 }, () => {
  it('the unlogged tables get their rows without their triggers, and a table that refuses them is left out', async () => {
    await asOwner('delete from outdated; alter table outdated add check (n > 1)')
    await asOwner('delete from rows_to_undo where id = 9; truncate audit')
    await site.catchUp()
    await site.cluster.destroy()

    const { stdout, stderr } = await site.cli('restore', 'orders', '--server', 'staging', '--into', 'lost')
    const read = (sql: string) => queryColumn(staging.connection('lost'), sql)
    const sum = queryColumn(toOwner(staging.connection('lost')), 'select sum(twice)::int from public.sessions')
    expect(await sum.catch(() => stdout + stderr)).toEqual([110])
    expect(await read('select session from public.tokens')).toEqual([1])
    expect(await read('table public.audit')).toEqual([])
    expect(await read(`select tgenabled::text from pg_trigger where tgname = 'audit'`)).toEqual(['A'])
    expect(stdout).toMatch(
      /public.outdated.*violates check constraint.*holdfast restore orders \S+ --table public.outdated/,
    )
  })
})
