/** Restores in place with a login that is not a superuser. */
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { formatConnection, parseConnection } from '../../../src/postgres/connection/conninfo.ts'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  runInPlace,
} from '../../support/logical-cases.ts'
import { OWNED_ROLES_SQL, OWNED_SCHEMA_SQL, OWNERS_SQL } from '../../support/owned-schema.ts'
import { connect } from '../../support/session.ts'
import { warningsOf } from '../../support/warnings.ts'

const connectionOf = (user: string, database: string) =>
  formatConnection(parseConnection(cluster.connection(database)), { user })
const restoreAs = (user: string, database: string) =>
  inPlaceOf(driverOf({ binDir: cluster.binDir }, connectionOf(user, database)))
const backUp = (database: string): Promise<Manifest> =>
  takePoint(driverOf({ binDir: cluster.binDir }, cluster.connection(database)), repository, nextRequest())
const listNames = async (sql: string) => (await cluster.query(sql)).map((row) => Object.values(row)[0])
const listRoles = () => listNames('select rolname::text from pg_roles order by 1')
const listDatabases = () =>
  listNames(`select datname || ' ' || pg_get_userbyid(datdba) from pg_database where datallowconn order by 1`)

async function createOwnDatabase(name: string, sql: string): Promise<void> {
  await cluster.query(`create database ${name} owner app strategy file_copy`)
  await cluster.query(sql, name)
}

describe.each([
  ['15', undefined],
  ['18', 18],
] as const)('on PostgreSQL %s', (_, version) => {
  beforeAll(async () => {
    await openLogicalCases({ version })
    await cluster.query(`${OWNED_ROLES_SQL}; create role admin login createdb createrole in role app, "Étl";
      create role deployer login createdb in role app, "Étl"; create role outsider login createdb in role app`)
    await cluster.query('create database other owner deployer strategy file_copy')
    await createOwnDatabase(
      'shop',
      `${OWNED_SCHEMA_SQL}; alter database shop set work_mem = '7MB'; revoke temporary on database shop from public`,
    )
  })
  afterAll(closeLogicalCases)

  it.each(['admin', 'deployer'])(
    '%s restores rows, owners and privileges, and leaves the rest of the server alone',
    async (user) => {
      const properties = `select pg_get_userbyid(datdba), has_database_privilege('web', oid, 'connect') as connects,
      has_database_privilege('web', oid, 'temporary') as temporary, has_database_privilege('Étl', oid, 'create') as creates,
      current_setting('work_mem') from pg_database where datname = 'shop'`
      const read = async () => [
        await cluster.query(OWNERS_SQL, 'shop'),
        await cluster.query(properties, 'shop'),
        await listRoles(),
        await listDatabases(),
      ]
      const [manifest, before] = [await backUp('shop'), await read()]
      await cluster.query('delete from sales.customers', 'shop')
      const client = await connect(connectionOf('app', 'shop'))
      const { warnings, limits } = await runInPlace(restoreAs(user, 'shop'), manifest)
      await expect(client.query('select')).rejects.toThrow()
      expect(warnings).toEqual([])
      expect(limits.some((limit) => limit.includes(`with the rights of ${user}`))).toBe(user === 'deployer')
      expect(await read()).toEqual(before)
      expect(await cluster.query('select count(*)::int as n from sales.emails', 'shop')).toEqual([{ n: 50 }])
    },
  )

  it('runs the code of the backup without the rights of an administrator who may create roles', async () => {
    await createOwnDatabase(
      'marked',
      `set role app; create function is_harmless() returns bool language sql immutable
         as $$ select rolname = 'postgres' or not rolcreaterole from pg_catalog.pg_roles where rolname = session_user $$;
       create table t (id int check (is_harmless())); insert into t values (1)`,
    )
    expect((await runInPlace(restoreAs('admin', 'marked'), await backUp('marked'))).warnings).toEqual([])
  })

  it('refuses an owner whose rights the login lacks before it loads anything, and accepts a replacement', async () => {
    const [manifest, databases] = [await backUp('shop'), await listDatabases()]
    await expect(restoreAs('outsider', 'shop').preview(manifest)).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('outsider may not give objects to their owner Étl'),
      next: expect.stringContaining('grant "Étl" to "outsider"'),
    })
    await expect(restoreAs('web', 'shop').preview(manifest)).rejects.toThrow(
      'lacks CREATEDB and the rights of the owner app',
    )
    expect(await listDatabases()).toEqual(databases)
    await createOwnDatabase('mapped', OWNED_SCHEMA_SQL)
    await runInPlace(restoreAs('outsider', 'mapped'), await backUp('mapped'), { roles: { Étl: 'app' } })
    expect(new Set((await cluster.query(OWNERS_SQL, 'mapped')).map(({ owner }) => owner))).toEqual(new Set(['app']))
  })

  it("keeps the owner as a grantor if another of the login's roles has the grant option, and announces a grantor that it cannot keep", async () => {
    const grants = (owner: string, other: string, table: string) => `set role ${owner}; create table ${table} (id int);
      grant select on ${table} to ${other} with grant option; grant select (id) on ${table} to web;`
    await createOwnDatabase(
      'granted',
      `grant create on schema public to "Étl"; ${grants('app', '"Étl"', 'a')} ${grants('"Étl"', 'app', 'b')}
       set role app; grant select on a to reader with grant option; set role reader; grant select on a to outsider`,
    )
    const read = () =>
      cluster.query(
        `select attacl::text from pg_attribute where attname = 'id' and attacl is not null order by 1`,
        'granted',
      )
    const before = await read()
    const { limits, warnings } = await runInPlace(restoreAs('admin', 'granted'), await backUp('granted'))
    expect([await read(), warnings]).toEqual([
      before,
      [{ id: 'privileges', message: expect.stringContaining('that reader granted get another grantor') }],
    ])
    expect(limits).toContain(warnings[0]?.message)
  })

  it('lists the objects that need a superuser beforehand, and restores the rest', async () => {
    await createOwnDatabase(
      'privileged',
      `create extension pg_buffercache; create publication everything for all tables; set role app; create table t as select 1 as id;
       create view buffers as select count(*) from pg_buffercache; create function noop() returns event_trigger language plpgsql as 'begin end';
       reset role; create event trigger on_ddl on ddl_command_end execute function noop(); grant select on pg_buffercache to reader`,
    )
    const { limits, warnings } = await runInPlace(restoreAs('admin', 'privileged'), await backUp('privileged'))
    expect(warningsOf({ warnings })).toEqual([
      'only a superuser can create the extension pg_buffercache (needed by view public.buffers), so it is left out',
      'only a superuser can create the publication everything, so it is left out',
      'only a superuser can create the event trigger on_ddl, so it is left out',
    ])
    const risks = warnings.map(({ message }) =>
      message.replace(', so it', ', unless the server allows it. Otherwise it'),
    )
    expect(limits).toEqual(expect.arrayContaining(risks))
    expect(await cluster.query('table t', 'privileged')).toEqual([{ id: 1 }])
  })

  it('refuses a backup whose table needs such an object, once the server has rejected it', async () => {
    await createOwnDatabase(
      'typed',
      'create extension earthdistance cascade; set role app; create table places (at earth)',
    )
    const [steps, manifest] = [restoreAs('admin', 'typed'), await backUp('typed')]
    expect((await steps.preview(manifest)).limits).toContainEqual(
      expect.stringMatching(
        /^only a superuser can create the extension earthdistance \(needed by table public\.places.*the restore fails/,
      ),
    )
    await expect(runInPlace(steps, manifest)).rejects.toThrow('missing: extension earthdistance: permission denied')
    expect((await listDatabases()).join()).not.toContain('typed_restore')
  })

  it('names the sessions that it may not end, and disconnects nobody because of them', async () => {
    await createOwnDatabase('busy', 'set role app; create table t ()')
    const manifest = await backUp('busy')
    const clients = [await connect(connectionOf('web', 'busy')), await connect(connectionOf('app', 'busy'))]
    onTestFinished(async () => void (await Promise.all(clients.map((client) => client.end()))))
    const steps = restoreAs('deployer', 'busy')
    expect((await steps.preview(manifest)).limits).toContainEqual(expect.stringContaining('busy has sessions of web,'))
    await expect(runInPlace(steps, manifest)).rejects.toMatchObject({
      next: expect.stringContaining('pg_signal_backend'),
    })
    await steps.rollback(manifest)
    for (const client of clients) await client.query('select')
    expect((await listDatabases()).join()).not.toContain('busy_restore')
  })
})
