/** Tests copy-backs into live tables that have triggers or rules. */
import { describe, expect, it } from 'vitest'
import { cluster, copyBack, live, mistake, preview, useDatabases, values } from '../support/copy-back.ts'

useDatabases()

describe('triggers and rules of the live table', () => {
  const T = `create table t (id int primary key); insert into t values (1), (2); create table seen (id int)`
  const trigger = (name: string, body: string) =>
    `create function ${name}_f() returns trigger language plpgsql as $$ begin ${body}; return new; end $$;
     create trigger ${name} before insert on t for each row execute function ${name}_f();`

  it('the preview names enabled insert triggers, and --no-triggers skips them', async () => {
    await mistake(
      `${T}; ${trigger('was', 'insert into public.seen values (-1)')}`,
      `delete from t where id = 2; drop trigger was on t; ${trigger('"Is"', 'insert into seen values (new.id)').replaceAll('"_f', '_f"')}
       create trigger off after insert on t execute function was_f(); alter table t disable trigger off;
       create trigger gone after delete on t execute function was_f()`,
    )
    expect(await preview('t')).toMatch(/fires "Is"$/)
    await copyBack('t', { triggers: false })
    expect([await values('select id from t order by 1'), await values('select * from seen')]).toEqual([['1', '2'], []])
    await live('delete from t where id = 2')
    await copyBack('t')
    expect(await values('select * from seen where id > 0')).toEqual(['2'])
  })

  const SECRETS = `create table t (id int primary key, secret text, at timestamptz default now()) partition by hash (id);
    create table t0 partition of t for values with (modulus 1, remainder 0); alter table t owner to app; alter table t0 owner to app;
    insert into t values (1, 'a'), (2, 'b')`
  const asOwner = { live: async () => `${cluster.connection('live')} user=app` }
  const later = (body: string) =>
    trigger('later', body)
      .replace(/create trigger later before/, 'create constraint trigger later after')
      .replace('on t for', 'on t initially deferred for')

  it.each([
    ['changes a value', trigger('encrypt', 'new.secret = md5(new.secret)')],
    ['updates a row just before the commit', later(`update t set secret = 'x' where id = new.id`)],
  ])('sets the old values again if a trigger %s', async (_, sql) => {
    await mistake(SECRETS, `${sql}; alter role app login`)
    for (const login of [{}, asOwner]) {
      await live('delete from t')
      await copyBack('t', login)
      expect(await values('select id, secret from t order by 1')).toEqual(['1 a', '2 b'])
    }
    expect(await values('select distinct tgenabled from pg_trigger')).toEqual(['O'])
  })

  const FILTER = trigger('filter', 'if new.id = 2 then return null; end if')

  it('writes nothing if a trigger skips a row, and the owner can copy back with --no-triggers', async () => {
    await mistake(SECRETS, `delete from t; ${FILTER}; alter role app login`)
    const refusal = {
      message: expect.stringContaining('differ from the backup'),
      next: expect.stringContaining('--no-triggers'),
    }
    for (const login of [{}, asOwner]) await expect(copyBack('t', login)).rejects.toMatchObject(refusal)
    expect(await values('table t')).toEqual([])
    await copyBack('t', { ...asOwner, triggers: false })
    expect(await values('select id, secret from t order by 1')).toEqual(['1 a', '2 b'])
    expect(await values('select distinct tgenabled from pg_trigger')).toEqual(['O'])
  })

  it('does not advise --no-triggers for a trigger that it cannot disable', async () => {
    await mistake(SECRETS, `delete from t; ${FILTER} alter table t enable always trigger filter`)
    await expect(copyBack('t')).rejects.toMatchObject({ next: 'add --into NAME to get the rows in a new table' })
  })

  it('accepts a trigger that changes nothing, whatever the time zone of the live database', async () => {
    await mistake(
      SECRETS,
      `delete from t; ${trigger('check', 'assert new.id > 0').replace('trigger check', 'trigger "check"')}; alter database live set timezone = 'Asia/Tokyo'`,
    )
    expect(await copyBack('t')).toMatchObject({ tables: [{ rows: 2 }], warnings: [] })
  })

  it.each([[['t', 'profile']], [['t']]])(
    'writes nothing if a trigger creates default rows in place of lost ones (%s)',
    async (tables) => {
      await mistake(
        `${T}; create table profile (id serial primary key, t int not null unique references t on delete cascade, name text);
       insert into profile (t, name) values (1, 'Ana'), (2, 'Bo')`,
        `delete from t where id = 2; ${trigger('welcome', 'insert into profile (t) values (new.id)').replace('before', 'after')}`,
      )
      await expect(copyBack(tables)).rejects.toMatchObject({ code: 'SOURCE_UNFIT', object: 'public.profile' })
      await copyBack(['t', 'profile'], { triggers: false })
      expect(await values('select t, name from profile order by 1')).toEqual(['1 Ana', '2 Bo'])
    },
  )

  it('the preview includes the triggers of partitions', async () => {
    await mistake(
      'create table t (id int primary key) partition by range (id); create table t1 partition of t for values from (0) to (10)',
      trigger('part', 'null').replace('on t for', 'on t1 for'),
    )
    expect(await preview('t')).toMatch(/fires part$/)
  })

  it.each([
    'create rule r as on update to t do also insert into seen values (1)',
    'create rule r as on insert to t where new.id > 5 do instead nothing',
  ])('rows are copied into a new table if the live table has a rule (%s)', async (rule) => {
    await mistake(T, `${rule}; delete from t where id = 2`)
    expect(await preview('t')).toContain('has rules (r)')
    await copyBack('t')
    expect(await values('select id from t')).toEqual(['1'])
    expect(await values('select id from t_recovered_0a1b2c order by 1')).toEqual(['1', '2'])
  })
})
