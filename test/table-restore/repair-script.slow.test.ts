/** Tests the repair as SQL with real psql: its result, its guards, and that restored text is only data. */
import { spawnSync } from 'node:child_process'
import { readdir, readFile, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { postgresBin } from '../../scripts/toolbox/postgres.ts'
import { type RepairScriptOptions, writeRepairScript } from '../../src/restore/changes/repair-script.ts'
import { pathExists } from '../../src/util/filesystem/missing-files.ts'
import { cluster, live, mistake, newReceipt, orderOf, useDatabases, values } from '../support/copy-back.ts'
import { connect } from '../support/session.ts'
import { BLOG as BLOG_TABLES, COUNTERS, dumpRows, makeMistake, POSTS } from '../support/undo-changes.ts'

useDatabases()
beforeAll(() => cluster.query('alter role app login'))

const AS_APP = 'grant create on schema public to app; set role app;'
const BLOG = AS_APP + BLOG_TABLES
const IMPORT = `insert into users select n, 'import' || n from generate_series(11, 14) n`
const DELETE_USER = 'delete from users where id = 1'

/** Writes a script with the backup login, in a session that cannot write. */
async function writeScript(tables: string[], more: Partial<RepairScriptOptions> = {}): Promise<string> {
  const connection = `${cluster.connection('live')} user=backup options='-c default_transaction_read_only=on'`
  const options = { ...orderOf(tables), live: async () => connection, beforePublish: async () => {}, ...more }
  return (await writeRepairScript(options)).scriptPath
}

async function scriptMistake(...args: Parameters<typeof makeMistake>): Promise<string> {
  const { offered, changeSet } = await makeMistake(...args)
  return writeScript(offered, { changeSet })
}

function psql(file: string, { user = 'app', database = 'live', binDir = cluster.binDir, env = {}, first = '' } = {}) {
  const args = ['-XAt', ...(first ? ['-c', first] : []), '-f', file, `${cluster.connection(database)} user=${user}`]
  const { status, stdout, stderr } = spawnSync(join(binDir, 'psql'), args, { env, encoding: 'utf8' })
  return { status, stderr, lines: stdout.trimEnd().split('\n') }
}

async function expectRefusal(reason: string, ...args: Parameters<typeof psql>): Promise<void> {
  const before = await dumpRows('live')
  const { status, stderr, lines } = psql(...args)
  expect(stderr).toContain(reason)
  expect(status).toBe(3)
  expect(lines).not.toContain('The repair is committed.')
  expect(await dumpRows('live')).toEqual(before)
}

describe('restores all rows, and changes nothing in a second run', () => {
  const cases: Record<string, Parameters<typeof makeMistake>> = {
    'a deleted user, with a cascade and SET NULL': [BLOG + POSTS, DELETE_USER],
    'a deleted user, with counting triggers': [BLOG + COUNTERS + POSTS, 'delete from users where id in (1, 2)'],
    'inserted posts, with counting triggers': [BLOG + COUNTERS, POSTS, { tables: ['posts'] }],
    'a trigger that inserts a row which also returns': [
      `${BLOG} create table profiles (id serial primary key, owner int references users on delete cascade);
       create function add_profile() returns trigger language plpgsql as 'begin insert into profiles (owner) values (new.id); return null; end';
       create trigger profile after insert on users for each row execute function add_profile(); insert into users values (9)`,
      'delete from users where id = 9',
    ],
    'equal rows without a key': [
      `${AS_APP} create table t (v int, found json); insert into t values (1, '{}'), (1, '{}'), (2, null)`,
      'delete from t where v = 1',
    ],
    'rows whose parent has another owner': [
      `create table a (id int primary key); insert into a values (1); grant select, references on a to app;
       ${AS_APP} create table b (id int primary key, a int references a); insert into b values (1, 1)`,
      'delete from b',
    ],
  }
  it.each(Object.entries(cases))('%s', async (_, args) => {
    const file = await scriptMistake(...args)
    for (let run = 0; run < 2; run++) {
      const { status, stderr } = psql(file)
      expect(status, stderr).toBe(0)
      expect(await dumpRows('live')).toEqual(await dumpRows('copy'))
    }
    expect(await values(`select count(*) from pg_trigger where tgenabled <> 'O'`)).toEqual(['0'])
  })
})

it('decides when it runs, commits the rest, lists the conflicts, and exits with 3', async () => {
  const file = await scriptMistake(BLOG, IMPORT)
  await live('update users set posts = 1 where id = 11; insert into posts (author) values (12)')
  const { status, stderr, lines } = psql(file)
  expect(lines).toEqual([
    'This script takes no safety backup.',
    'The repair is committed.',
    'public.users|0|0|2|2',
    'public.users|11|edited since|posts|(no row)|0|1',
    'public.users|12|it is referred to by other rows|(all)|(no row)|12, import12, 0|12, import12, 0',
  ])
  expect(stderr).toContain('The repair is committed, but the rows with a conflict stay as they are: 2')
  expect(status).toBe(3)
  expect(await values('select id from users where id > 10 order by 1')).toEqual(['11', '12'])
})

it('exits with 3 if a part of the mistake is known to remain', async () => {
  const { offered, changeSet } = await makeMistake(BLOG, DELETE_USER)
  changeSet.warnings.push({ id: 'not-restored', message: 'the new table logs stays' })
  const { status, stderr } = psql(await writeScript(offered, { changeSet }))
  expect([status, stderr]).toEqual([3, expect.stringMatching(/the new table logs stays.*is committed/s)])
})

it('fires triggers unless it was written without them', async () => {
  const log = `create table log (id int); create function log() returns trigger language plpgsql as
    'begin insert into log values (new.id); return null; end'; create trigger log after insert on users for each row execute function log()`
  const { offered, changeSet } = await makeMistake(BLOG + log, DELETE_USER)
  for (const triggers of [false, true]) {
    expect(psql(await writeScript(offered, { changeSet, triggers })).status).toBe(0)
    expect(await values('table log')).toEqual(triggers ? ['1'] : [])
    await live(DELETE_USER)
  }
})

it('advances a restarted sequence only when it runs', async () => {
  const file = await scriptMistake(BLOG, 'delete from users; alter sequence users_id_seq restart')
  expect(await values('select last_value from users_id_seq')).toEqual(['1'])
  expect(psql(file).status).toBe(0)
  expect(await values(`select nextval('users_id_seq')`)).toEqual(['5'])
})

it('inserts the missing rows of a dump, and keeps edited rows', async () => {
  await mistake(BLOG + POSTS, `delete from users where id = 2; update users set email = 'new' where id = 3`)
  const { status, lines } = psql(await writeScript(['posts', 'users']))
  expect([status, lines.slice(2)]).toEqual([0, ['public.users|1|0|0|0', 'public.posts|2|0|0|0']])
  expect(await values('select email from users order by id')).toEqual(['user1', 'user2', 'new', 'user4'])
})

describe('restored text is only data', () => {
  async function scriptHostileText() {
    const marker = newReceipt()
    const attack = `\n\\! touch ${marker}\n`
    const texts = [
      `\n\\.${attack}`,
      `\r\\.\r${attack}`,
      `\`touch ${marker}\` :USER :'USER'`,
      `$sql$ $block$ '; --`,
      'ぃ\\',
    ]
    const table = `"t\n\\! touch $M\n$sql$ $block$ :USER ぃ"`
    const column = `"v'\n\\! touch $M\n$sql1$\\"`
    const { changeSet, offered } = await makeMistake(
      `${AS_APP} create table ${table} (id serial primary key, ${column} text, at timestamptz default now(), span interval default '-1 day 2 hours');
       insert into ${table} (${column}) values ${texts.map((text) => `($q$${text}$q$)`).join(', ')}, (null), (repeat('\\.', 70000))`,
      `delete from ${table}`,
    )
    return { file: await writeScript(offered, { changeSet }), marker }
  }

  it.each([14, 18] as const)('for psql %s with other settings', async (version) => {
    const { file, marker } = await scriptHostileText()
    const PGOPTIONS = '-c standard_conforming_strings=off -c array_nulls=off -c intervalstyle=sql_standard'
    const env = { M: marker, PGCLIENTENCODING: 'SJIS', PGTZ: 'Asia/Tokyo', PGDATESTYLE: 'German', PGOPTIONS }
    for (let run = 0; run < 2; run++) {
      const { status, stderr } = psql(file, { binDir: postgresBin(version), env })
      expect(status, stderr).toBe(0)
    }
    expect(await dumpRows('live')).toEqual(await dumpRows('copy'))
    expect(await pathExists(marker)).toBe(false)
  })

  it('for a psql that continues after a refusal', async () => {
    const { file, marker } = await scriptHostileText()
    await writeFile(file, (await readFile(file, 'utf8')).replace('ON_ERROR_STOP on', 'ON_ERROR_STOP off'))
    const { lines } = psql(file, { env: { M: marker }, ...(await createLogin('reader_login', '')) })
    expect(lines).not.toContain('The repair is committed.')
    expect(await dumpRows('live')).toEqual([])
    expect(await pathExists(marker)).toBe(false)
  })
})

async function createLogin(user: string, options: string) {
  await cluster.query(`create role ${user} login ${options}`)
  return { user }
}

describe('the script refuses', () => {
  it('a login with more rights than the owner, or with fewer', async () => {
    const file = await scriptMistake(BLOG, DELETE_USER)
    const rights = ['superuser', 'bypassrls', 'createrole', 'createdb', 'replication']
    const logins = [...rights.map((right) => `${right} in role app`), 'in role app, pg_read_server_files']
    for (const [index, options] of logins.entries())
      await expectRefusal('more rights than "app"', file, await createLogin(`strong${index}`, options))
    await expectRefusal('more rights', file, { user: 'strong0', first: 'set session authorization app' })
    await expectRefusal('is not a member of "app"', file, await createLogin('weak', ''))

    const member = await createLogin('deploy', 'noinherit in role app')
    await live('create table secrets (); grant select on secrets to deploy')
    await expectRefusal('more rights', file, member)
    await live('drop table secrets')
    expect(psql(file, member).status).toBe(0)
  })

  it('another database', async () => {
    await expectRefusal('this is not the database live', await scriptMistake(BLOG, DELETE_USER), { database: 'copy' })
  })

  it('a newer foreign key, which would cascade', async () => {
    const file = await scriptMistake(BLOG, IMPORT)
    await live('create table likes (author int references users on delete cascade); insert into likes values (11)')
    await expectRefusal('have changed since the script was written', file)
  })

  it('to remove a row if a policy may hide the rows that refer to it', async () => {
    const file = await scriptMistake(BLOG, IMPORT)
    await live(
      'insert into posts (author) values (12); alter table posts enable row level security, force row level security',
    )
    await expectRefusal('row-level security', file)
  })

  it('to wait for a lock', async () => {
    const file = await scriptMistake(BLOG, IMPORT)
    const writer = await connect(cluster.connection('live'))
    onTestFinished(() => writer.end())
    await writer.query('begin; insert into public.posts (author) values (12)')
    await expectRefusal('lock timeout', file)
  })

  it('to count a row as removed if a trigger keeps it', async () => {
    const keep = `create function keep() returns trigger language plpgsql as 'begin return null; end';
      create trigger keep before delete on users for each row execute function keep()`
    const file = await scriptMistake(BLOG + keep, IMPORT, { where: 'id = 11', tables: ['users'] })
    await expectRefusal('--no-triggers', file)
  })
})

describe('no script is written', () => {
  it.each([
    ['a dropped table', BLOG, 'drop table posts', 'public.posts must be created'],
    ['several owners', `${BLOG} reset role; alter table posts owner to reader`, DELETE_USER, 'several owners'],
    [
      'a lost large object',
      `${BLOG} alter table users add photo oid; update users set photo = lo_create(0) where id = 1`,
      `select lo_unlink(photo) from users where id = 1; ${DELETE_USER}`,
      '1 large object must return',
    ],
  ])('for %s', async (_, before, after, reason) => {
    await mistake(before, after)
    await expect(writeScript(['users', 'posts'])).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining(reason),
    })
  })

  it('if the download cannot be recorded', async () => {
    const { offered, changeSet } = await makeMistake(BLOG, DELETE_USER)
    const dir = newReceipt()
    const beforePublish = () => Promise.reject(new Error('no audit log'))
    await expect(writeScript(offered, { changeSet, dir, beforePublish })).rejects.toThrow('no audit log')
    expect(await readdir(dir)).toEqual([])
    expect((await stat(await writeScript(offered, { changeSet, dir }))).mode & 0o777).toBe(0o600)
  })
})
