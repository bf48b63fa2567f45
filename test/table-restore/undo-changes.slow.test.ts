/** Tests that a repair undoes the changes of a mistake in all tables, and leaves the work of others alone. */
import { describe, expect, it, onTestFinished } from 'vitest'
import { cluster, copyBack, live, mistake, previewNamedTables, useDatabases, values } from '../support/copy-back.ts'
import { connect } from '../support/session.ts'
import { BLOG, COUNTERS, dumpRows, makeMistake, POSTS } from '../support/undo-changes.ts'

useDatabases()

const OWNED = `alter role app login; alter table users owner to app; alter table topics owner to app; alter table posts owner to app;`
const PRODUCTS = `create table products (id int generated always as identity primary key, sku text unique, price numeric(6, 2),
    twice numeric generated always as (price * 2) stored);
  insert into products (sku, price) select 'sku' || n, n from generate_series(1, 3) n;`
const as = (user: string) => ({ live: async () => `${cluster.connection('live')} user=${user}` })

describe('without later changes, the preview is exact and all rows end as they were', () => {
  const cases: Record<string, Parameters<typeof makeMistake>> = {
    'a deleted user, with a cascade and SET NULL': [BLOG + POSTS, 'delete from users where id = 1'],
    'a deleted user, with counting triggers': [BLOG + COUNTERS + POSTS, 'delete from users where id in (1, 2)'],
    'inserted posts, with counting triggers': [BLOG + COUNTERS, POSTS, { tables: ['posts'] }],
    'an import with new IDs and the same unique values': [
      PRODUCTS,
      `delete from products; insert into products (sku, price) values ('sku1', 0), ('sku2', 0), ('other', 0)`,
    ],
    'an import that also changes counters, and fills a table without a foreign key': [
      `${BLOG + COUNTERS} create table pictures (post int)`,
      `${POSTS} insert into pictures select id from posts`,
      { tables: ['posts'] },
    ],
    'an import with the same IDs': [
      PRODUCTS,
      `delete from products; insert into products overriding system value values (1, 'sku1', 0), (2, 'sku2', 0)`,
    ],
    'children that moved to a new parent with the same unique value': [
      `${PRODUCTS} create table lines (id int primary key, product int not null references products on delete cascade deferrable);
       insert into lines values (1, 1), (2, 1)`,
      `update products set sku = 'old' where id = 1; insert into products (sku) values ('sku1');
       update lines set product = 4; delete from products where id = 1`,
    ],
    'a reused value that children refer to': [
      `${PRODUCTS} create table lines (sku text references products (sku) on delete cascade); insert into lines values ('sku1')`,
      `delete from products; insert into products (sku) values ('sku1')`,
    ],
    'changed keys with ON UPDATE CASCADE': [
      `create table a (id int primary key); create table b (a int references a on update cascade);
       insert into a values (1), (2); insert into b values (1), (1), (2)`,
      'update a set id = id + 10',
    ],
    'shifted deferrable keys': [
      'create table t (id int primary key deferrable, v int); insert into t select n, n from generate_series(1, 5) n',
      'update t set id = id + 1',
    ],
    'rows that moved to another partition': [
      `create table t (id int, state text, primary key (id, state)) partition by list (state);
       create table open partition of t for values in ('open'); create table done partition of t default;
       insert into t values (1, 'open'), (2, 'open')`,
      `update t set state = 'done'`,
    ],
    'tables that refer to each other and to themselves': [
      `create table a (id int primary key, b int, up int references a); create table b (id int primary key, a int references a);
       insert into a values (1, 1, 2), (2, 1, 1); insert into b values (1, 1); alter table a add foreign key (b) references b`,
      'with d as (delete from a) delete from b',
    ],
    'equal rows without a key': [
      `create table t (v int, j json); insert into t values (1, '{}'), (1, '{}'), (2, '{}'), (3, null), (3, null)`,
      [
        'update t set v = v + 1 where v < 3',
        'delete from t where ctid = (select min(ctid) from t where v = 3)',
        `insert into t values (3, null)`,
      ],
    ],
    'a script that changes the same rows again and again': [
      BLOG + POSTS,
      [
        'update users set posts = posts + 1',
        `insert into users values (9, 'new'); update users set posts = posts + 1, email = upper(email)`,
        'delete from users where id in (2, 9)',
        `insert into users values (2, 'other')`,
      ],
    ],
    'tables of different owners': [
      `${BLOG + POSTS} alter table posts owner to app`,
      `delete from users where id = 2; insert into users values (9, 'new'); insert into posts (author) values (9)`,
    ],
    'types without equality, of extensions, and with user-defined code': [
      `create extension citext; create type mood as enum ('ok', 'sad'); create domain short as varchar(3) check (value <> '');
       create type pair as (a short, b int); create function twice(int) returns int immutable language sql as 'select $1 * 2';
       create table t ("Key" citext, "user" mood, p pair unique, s short unique, b bit(3), c char(4), n int, x point, a short[],
         primary key ("Key", "user"));
       create index on t (twice(n)); create table u (k citext, m mood, foreign key (k, m) references t on delete cascade);
       insert into t values ('A', 'ok', '(a,1)', 'abc', '101', 'x', 1, '(1,2)', '{a}'), ('B', 'sad', null, null, null, null, 2, null, null);
       insert into u values ('A', 'ok')`,
      `delete from t where n = 1; update t set "Key" = 'b', b = '111', c = 'y', p = '(b,2)'; insert into t values ('C', 'ok')`,
    ],
    'keys that are equal to their parents, but differ as text': [
      `create extension citext; create table a (k citext, n numeric, primary key (k, n)); insert into a values ('ana', 1);
       create table b (k citext, n numeric(5, 2), foreign key (k, n) references a on delete cascade); insert into b values ('ANA', 1)`,
      'delete from a',
      { tables: ['a'], where: 'true' },
    ],
    'a trigger that creates a row which returns too': [
      `${BLOG} create table profiles (id serial primary key, owner int references users on delete cascade, bio text);
       create function add_profile() returns trigger language plpgsql as 'begin insert into profiles (owner) values (new.id); return null; end';
       create trigger add_profile after insert on users for each row execute function add_profile();
       insert into users (email) values ('five'); update profiles set bio = 'kept'`,
      'delete from users where id = 5',
    ],
    'a trigger that sets a time': [
      `${BLOG + POSTS} create function touch() returns trigger language plpgsql as 'begin new.at = now(); return new; end';
       create trigger touch before insert or update on posts for each row execute function touch()`,
      'update posts set topic = 1 where id < 5; delete from posts where id = 8',
    ],
  }
  it.each(Object.entries(cases))('%s', async (_, request) => {
    const { preview, repair } = await makeMistake(...request)
    await live(`alter database live set timezone = 'Asia/Tokyo'`)
    const predicted = await preview(undefined, as('backup'))
    const { counts, warnings } = await repair()
    expect([counts.sort(), warnings]).toEqual([predicted.sort(), []])
    expect(await dumpRows('live')).toEqual(await dumpRows('copy'))

    await repair()
    expect(await dumpRows('live')).toEqual(await dumpRows('copy'))
  })
})

it.each(['postgres', 'app'])(
  'counts the effect of a trigger once as %s, also in a counter that moved on',
  async (user) => {
    const { repair } = await makeMistake(BLOG + COUNTERS + POSTS + OWNED, 'delete from users where id in (1, 2)')
    await live('insert into posts (author, topic) values (3, 1)')
    const { conflicts } = await repair(undefined, as(user))
    expect(conflicts).toEqual(['1 | edited since | posts | 4 | 2 | 3'])
    expect(await values('select posts from topics order by id')).toEqual(['5', '4'])
    expect(await values('select posts from users order by id')).toEqual(['2', '2', '3', '2'])
  },
)

it('lets a trigger count a row if others have brought the counter to its old value, and lists it', async () => {
  const { repair } = await makeMistake(BLOG + COUNTERS + POSTS, 'delete from posts where id = 1')
  await live('insert into posts (author, topic) values (3, 1)')
  expect((await repair()).conflicts).toEqual([expect.stringMatching(/^1 \| it had its old value again/)])
  expect(await values('select posts from topics order by id')).toEqual(['5', '4'])
})

it('changes and removes no live row without a confirmation, but inserts rows', async () => {
  const { repair } = await makeMistake(BLOG + POSTS, 'delete from users where id = 1')
  const before = await dumpRows('live')
  expect(await repair(undefined, { mayChangeRows: false })).toMatchObject({ needsConfirmation: true })
  expect(await dumpRows('live')).toEqual(before)
  expect(await repair(['users'], { mayChangeRows: false })).toMatchObject({
    counts: ['public.users 1 0 0 0'],
    notes: [expect.stringMatching(/^Left out.*public.posts$/)],
    warnings: [],
  })
})

it('lists the values that somebody has changed since or in between, and reverts the others', async () => {
  const { preview, repair } = await makeMistake(
    `create table t (id int primary key, a int, b int); insert into t select n, 100, 1 from generate_series(1, 4) n`,
    ['update t set a = 0', { other: 'update t set a = 7 where id = 4' }, 'update t set a = 0, b = 2'],
  )
  await live('update t set a = a + 10 where id = 1; delete from t where id = 2')
  expect(await preview()).toEqual(['public.t 0 3 0 3'])
  const { conflicts, warnings } = await repair()
  expect(conflicts).toEqual([
    '1 | edited since | a | 100 | 0 | 10',
    '2 | deleted since | (all) | 2, 100, 1 | 2, 0, 2 | (no row)',
    '4 | edited during the mistake | (all) | 4, 7, 1 | 4, 0, 2 | 4, 0, 2',
  ])
  expect(warnings).toMatchObject([{ id: 'conflicts' }])
  expect(await values('table t order by id')).toEqual(['1 10 1', '3 100 1', '4 7 1'])
})

it.each([
  ['a unique value', '', `insert into users values (9, 'user2')`],
  [
    'a value of a partial index on an expression',
    'create unique index on users (lower(email)) where posts = 0',
    `insert into users values (9, 'USER2')`,
  ],
  ['its key', '', `insert into users values (2, 'demo')`],
])('leaves out a row with its children if another row has taken %s', async (_, index, later) => {
  const { preview, repair } = await makeMistake(BLOG + POSTS + index, 'delete from users where id in (2, 3)')
  await live(later)
  const expected = ['public.users 1 0 0 1', 'public.posts 2 0 0 2']
  expect([await preview(), (await repair()).counts]).toEqual([expected, expected])
  expect(await values('select distinct author from posts order by 1')).toEqual(['1', '3', '4'])
})

it('gives no child to another row with the key of its parent, also if the parent is left out', async () => {
  const { repair } = await makeMistake(
    BLOG + POSTS,
    `delete from users where id = 2; insert into users values (2, 'demo')`,
  )
  expect((await repair(['posts'])).counts).toEqual(['public.posts 0 0 0 2'])
})

it('removes a row once if a script has inserted it twice', async () => {
  const insert = 'insert into topics values (3)'
  const { repair } = await makeMistake(BLOG, [insert, { other: 'delete from topics where id = 3' }, insert])
  await repair()
  expect(await dumpRows('live')).toEqual(await dumpRows('copy'))
})

describe('the removal of inserted rows', () => {
  const IMPORT = `insert into users select n, 'import' || n from generate_series(11, 14) n`

  it('keeps rows that were edited or are referred to, also by a row that a policy hides', async () => {
    const { preview, repair } = await makeMistake(BLOG + OWNED, IMPORT)
    await live(`update users set posts = 1 where id = 11; insert into posts (author) values (12); insert into posts (editor) values (13);
      alter table posts enable row level security, force row level security`)
    await expect(repair(undefined, as('app'))).rejects.toThrow('row-level security')
    expect([await preview(), (await repair()).counts]).toEqual([['public.users 0 0 1 3'], ['public.users 0 0 1 3']])
    expect(await values('select concat(author, editor) from posts order by id')).toEqual(['12', '13'])
  })

  it('waits for a transaction that adds a referring row, and then keeps its parent', async () => {
    const { repair } = await makeMistake(BLOG, IMPORT)
    const writer = await connect(cluster.connection('live'))
    onTestFinished(() => writer.end())
    await writer.query('begin; insert into public.posts (author) values (12)')
    await expect(repair()).rejects.toMatchObject({ code: 'SOURCE_LOCKED' })
    await writer.query('commit')
    expect((await repair()).counts).toEqual(['public.users 0 0 3 1'])
  })

  it('does not count a row as removed if a trigger keeps it', async () => {
    const { repair } = await makeMistake(BLOG, IMPORT, { where: 'id = 11', tables: ['users'] })
    await live(`create function keep() returns trigger language plpgsql as 'begin return null; end';
      create trigger keep before delete on users for each row execute function keep()`)
    await expect(repair()).rejects.toMatchObject({ next: expect.stringContaining('--no-triggers') })
  })

  it('leaves a log alone unless it is named, and marks a table without a foreign key', async () => {
    const { changeSet, offered, repair } = await makeMistake(
      `${BLOG + POSTS} create table audit (note text); create table jobs (id int primary key); insert into jobs values (1)`,
      `delete from users where id = 2; delete from jobs; insert into audit values ('deleted')`,
    )
    expect(offered.sort()).toEqual(['public.jobs', 'public.posts', 'public.users'])
    expect(changeSet.tables.flatMap(({ name, isUnconnected }) => (isUnconnected ? name : []))).toEqual(['public.jobs'])
    expect((await repair()).warnings).toEqual([])
    expect(await values('table audit')).toEqual(['deleted'])
    expect((await repair(['audit'])).counts).toEqual(['public.audit 0 0 1 0'])
  })
})

it.for([
  { user: 'postgres', request: {} },
  { user: 'app', request: { tables: ['posts'], where: 'id > 0' } },
])('does not count the rows again that a TRUNCATE has removed, as $user', async ({ user, request }) => {
  const { changeSet, repair } = await makeMistake(BLOG + COUNTERS + POSTS + OWNED, 'truncate posts', request)
  for (const table of changeSet.tables) table.ddl = 'truncated'
  const { notes } = await repair(undefined, as(user))
  expect(await dumpRows('live')).toEqual(await dumpRows('copy'))
  expect(notes).toEqual([expect.stringMatching(/did not fire.*counter on public.posts/)])
})

it('limits a repair to the rows of a condition and those that refer to them', async () => {
  const request = { tables: ['users'], where: `email = 'user1'` }
  const { repair } = await makeMistake(BLOG + COUNTERS + POSTS, 'delete from users where id in (1, 2)', request)
  expect((await repair()).warnings).toEqual([])
  expect(await values('select id, posts from users order by 1')).toEqual(['1 2', '3 2', '4 2'])
  expect(await values('select posts from topics order by id')).toEqual(['4', '2'])
  expect(await values('select count(editor) from posts')).toEqual(['6'])
})

it('limits a repair to the reverted columns', async () => {
  const wrong = `update users set email = id, posts = 9; delete from users where id = 4`
  const { repair } = await makeMistake(BLOG, wrong, { tables: ['users'], revert: ['Email'] })
  await repair()
  expect(await values('table users order by id')).toEqual(['1 user1 9', '2 user2 9', '3 user3 9'])
})

it('advances a restarted sequence, and never lowers one', async () => {
  const { repair } = await makeMistake(
    BLOG + POSTS,
    `delete from users; alter sequence users_id_seq restart; insert into posts (topic) select 1 from generate_series(1, 5)`,
  )
  await repair()
  expect(await values(`select nextval('users_id_seq') as users, nextval('posts_id_seq') as posts`)).toEqual(['5 14'])
})

describe('missing rows from a dump', () => {
  const TABLES = ['users', 'posts']

  it('stay out with their children if another row has taken a unique value', async () => {
    await mistake(BLOG + POSTS, `delete from users where id in (2, 3); insert into users values (9, 'user2')`)
    const { tables } = await previewNamedTables('users')
    expect(tables.map(({ counts }) => counts?.restored)).toEqual([1, 2])
    expect(await copyBack(TABLES)).toMatchObject({
      tables: [{ rows: 1 }, { rows: 2 }],
      warnings: [{ id: 'conflicts' }, { id: 'conflicts' }],
    })
  })

  it('count once in the counters of triggers', async () => {
    await mistake(BLOG + COUNTERS + POSTS, 'delete from users where id in (2, 3)')
    expect((await copyBack(TABLES)).warnings).toEqual([])
    expect(await dumpRows('live')).toEqual(await dumpRows('copy'))
  })
})
