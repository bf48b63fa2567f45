/** Tests that a revert changes only the values that a mistake changed, and that nobody has edited since. */
import { expect, it, onTestFinished } from 'vitest'
import { cluster, copyBack, live, mistake, prepareRevert, preview, useDatabases, values } from '../support/copy-back.ts'
import { connect } from '../support/session.ts'

useDatabases()

/** Runs `update t set …` in the live database, and saves the difference as a restore would. */
async function makeMistake(setup: string, assignments: string, columns: string[]) {
  await mistake(setup, `update t set ${assignments}`)
  return prepareRevert(assignments, columns)
}

const RECORDS = `create table t (id int primary key, content text, ttl int);
  insert into t values (1, 'a', 1), (2, 'b', 2), (3, null, 3), (4, 'd', 4), (5, 'x', 0); alter table t owner to app`
const listRows = () => values('select t::text from t order by id')

it('keeps later edits, deletions and insertions, column by column, and changes nothing in a repeat', async () => {
  const options = await makeMistake(RECORDS, `content = 'x', ttl = 0`, ['Content', 'ttl'])
  await live(
    `update t set content = 'edited' where id = 2; delete from t where id = 4; insert into t values (6, 'x', 0)`,
  )
  expect(await preview('t', options)).toMatch(
    /^3 change back, 2 in conflict\n.*1 row: deleted since; 1 row: edited since/,
  )
  for (const rows of [3, 0])
    expect(await copyBack('t', options)).toMatchObject({
      tables: [{ method: 'undo', rows }],
      warnings: [{ id: 'conflicts' }],
    })
  expect(await listRows()).toEqual(['(1,a,1)', '(2,edited,2)', '(3,,3)', '(5,x,0)', '(6,x,0)'])
})

it('writes nothing while a row is locked, and then keeps the edit of that transaction', async () => {
  const options = await makeMistake(RECORDS, `content = 'x'`, ['content'])
  const writer = await connect(cluster.connection('live'))
  onTestFinished(() => writer.end())
  await writer.query(`begin; update public.t set content = 'edited' where id = 4`)
  await expect(copyBack('t', options)).rejects.toMatchObject({ code: 'SOURCE_LOCKED' })
  expect(await values('select distinct content from t')).toEqual(['x'])

  await writer.query('commit')
  expect(await copyBack('t', options)).toMatchObject({
    tables: [{ rowChanges: { reverted: 3, conflicts: 1 } }],
    warnings: [{ id: 'conflicts' }],
  })
})

it('compares types without equality, and matches keys that are null or of an extension', async () => {
  const options = await makeMistake(
    `create extension citext; create domain word as citext check (value <> '');
     create table t (id int, "Key" citext, s json, t word, r timestamptz, unique nulls not distinct (id, "Key")) partition by hash (id);
     create table t_0 partition of t for values with (modulus 1, remainder 0);
     insert into t values (null, 'A', '{"a":  1}', 'Ana', '2026-01-01Z')`,
    `s = '{}', t = 'ANA', r = '2027-01-01Z'`,
    ['s', 't', 'r'],
  )
  await live(`alter database live set timezone = 'Asia/Tokyo'`)
  await copyBack('t', options)
  expect(await values(`select s::text, x.t, r = '2026-01-01Z' from t x`)).toEqual(['{"a":  1} Ana true'])
})

it.each([
  ['id', 'is part of the key'],
  ['code', 'a foreign key of public.child refers to code'],
  ['twice', 'twice is generated'],
  ['typo', 'it has no column typo'],
])('refuses the column %s', async (column, message) => {
  const setup = `${RECORDS}; alter table t add code int unique, add twice int generated always as (ttl * 2) stored;
    create table child (code int references t (code))`
  await expect(makeMistake(setup, 'ttl = 0', [column])).rejects.toThrow(message)
})

it('refuses a column that is referenced only in the live database', async () => {
  const options = await makeMistake(RECORDS, 'ttl = ttl + 9', ['ttl'])
  await live('alter table t add unique (ttl); create table child (ttl int references t (ttl) on update cascade)')
  await expect(copyBack('t', options)).rejects.toThrow('a foreign key of public.child refers to ttl')
})

it.each(['postgres', 'app'])(
  'sets a reverted value again as %s if a trigger has changed it, and writes nothing if that fails',
  async (user) => {
    const saved = await makeMistake(RECORDS, `content = 'x'`, ['content'])
    await live(`alter role app login;
    create function shout() returns trigger language plpgsql as 'begin new.content = upper(new.content); return new; end';
    create trigger shout before update on t for each row execute function shout()`)
    const options = { ...saved, live: async () => `${cluster.connection('live')} user=${user}` }
    expect(await preview('t', options)).toMatch(/fires shout$/)
    await live('alter table t enable always trigger shout')
    await expect(copyBack('t', options)).rejects.toThrow('would be missing or differ')
    expect(await values('select distinct content from t')).toEqual(['x'])

    await live('alter table t enable trigger shout')
    await copyBack('t', options)
    expect((await listRows())[0]).toBe('(1,a,1)')
  },
)
