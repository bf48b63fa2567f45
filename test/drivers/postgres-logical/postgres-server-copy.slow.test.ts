/** Restores dumps of PostgreSQL 15 into a server of version 18 that has other roles. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { type Cluster, createCluster } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { formatConnection, parseConnection } from '../../../src/postgres/connection/conninfo.ts'
import { isSameServer } from '../../../src/postgres/privileges/login-rights.ts'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  root,
  runInPlace,
} from '../../support/logical-cases.ts'
import { OWNED_ROLES_SQL, OWNED_SCHEMA_SQL, OWNERS_SQL } from '../../support/owned-schema.ts'

let staging: Cluster
let manifest: Manifest

const backUp = (database: string) => takePoint(driverOf({}, cluster.connection(database)), repository, nextRequest())
const stepsAs = (user: string, server = staging) =>
  inPlaceOf(driverOf({ binDir: server.binDir }, formatConnection(parseConnection(server.connection()), { user })))
const into = (database: string, more: DriverRestoreOptions = {}, script?: string): DriverRestoreOptions => ({
  server: { name: 'staging', database, isSource: false, script },
  ...more,
})
const listOwners = async (database: string) =>
  [...new Set((await staging.query(OWNERS_SQL, database)).map(({ owner }) => owner))].sort()
const list = async (sql: string, database?: string) =>
  (await staging.query(sql, database)).map((row) => Object.values(row)[0])
const listRoles = () => list('select rolname::text from pg_roles order by 1')

async function writeScript(sql: string): Promise<string> {
  await writeFile(join(root, 'mask.sql'), sql)
  return join(root, 'mask.sql')
}

beforeAll(async () => {
  await openLogicalCases()
  await cluster.query(`${OWNED_ROLES_SQL}; create role boss superuser in role reader; create role unrelated login`)
  await cluster.query('create database shop owner app strategy file_copy')
  await cluster.query(
    `${OWNED_SCHEMA_SQL}; grant connect on database shop to reader; alter role web in database shop set work_mem = '9MB'`,
    'shop',
  )
  manifest = await backUp('shop')
  staging = await createCluster({ version: 18 })
  await staging.query(`create role admin login createdb createrole; create role tester login createdb;
    set role admin; create role stage_app; create role stage_reader; grant stage_app to admin`)
})
afterAll(async () => {
  await staging?.destroy()
  await closeLogicalCases()
})

it('creates the database with mapped owners, privileges and policies, and compares its rows', async () => {
  const roles = await listRoles()
  const options = into('mapped', { roles: { app: 'stage_app', reader: 'stage_reader' } })
  const { warnings, notes } = await runInPlace(stepsAs('admin'), manifest, options)
  expect(warnings).toEqual([])
  expect(notes).toContain('the rows of 4 tables match the backup')
  expect(await listOwners('mapped')).toEqual(['stage_app'])
  expect(await list(`select pg_get_userbyid(datdba)::text from pg_database where datname = 'mapped'`)).toEqual([
    'stage_app',
  ])
  expect(await list('select roles::text from pg_policies', 'mapped')).toEqual(['{stage_app,stage_reader}'])
  expect(await list('set role stage_reader; select id from sales.secrets', 'mapped')).toEqual([1])
  expect(await listRoles()).toEqual(roles)
})

it.each([
  ['tester', 'tester'],
  ['admin', 'pg_database_owner'],
  ['postgres', 'pg_database_owner'],
])('without a mapping, %s gives the objects to %s and creates no role', async (user, owner) => {
  const roles = await listRoles()
  const { warnings } = await runInPlace(stepsAs(user), manifest, into(`by_${user}`))
  expect([warnings, await listOwners(`by_${user}`), await listRoles()]).toEqual([[], [owner], roles])
  expect(await list(`set role ${user}; select sales.count_orders()::int`, `by_${user}`)).toEqual([50])
})

it('replaces a database only with its fingerprint, keeps its owner, and can repeat the commit', async () => {
  await staging.query('create database existing owner stage_app')
  const [steps, options] = [stepsAs('admin'), into('existing')]
  await expect(steps.check(manifest, await steps.fingerprint(into('missing')), options)).rejects.toMatchObject({
    code: 'CONFIRM_MISMATCH',
  })
  const confirm = await steps.fingerprint(options)
  await steps.stage(manifest, options)
  const { keptAs } = await steps.commit(manifest, confirm, options)
  expect(await steps.commit(manifest, confirm, options)).toMatchObject({ keptAs })
  expect([keptAs, await listOwners('existing')]).toEqual([
    expect.stringMatching(/^existing_pre_restore_/),
    ['stage_app'],
  ])
})

it('does not replace a database that appears while the copy is loaded', async () => {
  const [steps, options] = [stepsAs('admin'), into('raced')]
  const confirm = await steps.fingerprint(options)
  await steps.stage(manifest, options)
  await staging.query('create database raced')
  await expect(steps.commit(manifest, confirm, options)).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
})

it.each(['postgres', 'admin', 'tester'])(
  'runs the SQL file without privileges before %s names the copy',
  async (user) => {
    const script =
      await writeScript(`update sales.customers set email = 'masked'; delete from sales.customers where id > 5;
    update sales.secrets set id = 0; drop table sales.imports; create table sales.ran as select sales.describe_login() as login,
      has_database_privilege('stage_reader', current_database(), 'connect') as was_open`)
    const database = `masked_by_${user}`
    expect((await runInPlace(stepsAs(user), manifest, into(database, {}, script))).warnings).toEqual([])
    const sql = `select (select string_agg(distinct email, ',') from sales.emails) as emails, (select count(*)::int from sales.orders) as orders,
    (select max(id) from sales.secrets) as secret, (select relforcerowsecurity from pg_class where relname = 'secrets') as forced, * from sales.ran`
    expect(await staging.query(sql, database)).toEqual([
      {
        emails: 'masked',
        orders: 5,
        secret: 0,
        forced: true,
        login: expect.not.stringContaining('privileged'),
        was_open: false,
      },
    ])
  },
)

it('leaves no copy if the SQL file fails, and quotes no row', async () => {
  const options = into('unmasked', {}, await writeScript('select 1;\nupdate sales.customers set email = null'))
  const error = await runInPlace(stepsAs('admin'), manifest, options).catch((failure: Error) => failure)
  expect(error).toMatchObject({
    message: expect.stringMatching(/mask\.sql:2: ERROR: .* not-null constraint$/),
    retryable: false,
  })
  expect(await list(`select datname from pg_database where datname ~ 'unmasked'`)).toEqual([])
})

it.each(['begin;', '\\set AUTOCOMMIT off'])(
  'leaves no copy if the SQL file starts with %s and does not commit',
  async (start) => {
    const options = into('unmasked', {}, await writeScript(`${start}\nupdate sales.customers set email = 'masked';`))
    await expect(runInPlace(stepsAs('tester'), manifest, options)).rejects.toThrow('ends inside a transaction')
    expect(await list(`select datname from pg_database where datname ~ 'unmasked'`)).toEqual([])
  },
)

it('leaves subscriptions and user mappings out, and says how to turn them on', async () => {
  await cluster.query('create database linked strategy file_copy')
  await cluster.query(
    `create table t (id int primary key); create subscription feed connection 'dbname=nowhere' publication p with (connect = false);
     create extension postgres_fdw; create server remote foreign data wrapper postgres_fdw;
     create user mapping for app server remote options (password 'remote-word')`,
    'linked',
  )
  const { notes, warnings } = await runInPlace(stepsAs('postgres'), await backUp('linked'), into('linked'))
  expect([warnings, notes.join('\n')]).toEqual([
    [],
    expect.stringMatching(/user mapping of app .*subscription feed is off.*create subscription/s),
  ])
  expect(
    await list('select subname from pg_subscription union all select usename from pg_user_mappings', 'linked'),
  ).toEqual([])
})

it('does not give objects to a superuser that only shares the name of their owner', async () => {
  await cluster.query('create role chief')
  await cluster.query('create database promoted owner chief strategy file_copy')
  await cluster.query('set role chief; create schema sales; create table sales.t ()', 'promoted')
  await staging.query('create role chief superuser')
  await runInPlace(stepsAs('postgres'), await backUp('promoted'), into('promoted'))
  expect(await listOwners('promoted')).toEqual(['pg_database_owner'])
})

it('refuses a missing role in the mapping, and an older server', async () => {
  await expect(stepsAs('admin').preview(manifest, into('x', { roles: { app: 'typo' } }))).rejects.toThrow(
    'the role typo, which is to replace app',
  )
  const newer = { ...manifest, versions: { ...manifest.versions, postgresql: '18.0' } }
  await expect(stepsAs('postgres', cluster).preview(newer, into('x'))).rejects.toMatchObject({ code: 'VERSION_UNFIT' })
})

it('recognises a server through another address', async () => {
  const socket = formatConnection(parseConnection(cluster.connection('dropped')), { host: cluster.socketDir })
  expect([await isSameServer(cluster.connection(), socket), await isSameServer(staging.connection(), socket)]).toEqual([
    true,
    false,
  ])
})

it('creates the roles of the database on request, with passwords and memberships but without superusers', async () => {
  await expect(stepsAs('tester').preview(manifest, into('x', { createRoles: true }))).rejects.toThrow(
    'tester may not create the roles',
  )
  const { warnings } = await runInPlace(stepsAs('admin'), manifest, into('with_roles', { createRoles: true }))
  expect([warnings, await listOwners('with_roles')]).toEqual([[], ['app', 'Étl']])
  const sql = `select pg_has_role('web', 'reader', 'member') as member, (select rolsuper from pg_roles where rolname = 'boss') as superuser,
    (select rolcanlogin and rolpassword is not null from pg_authid where rolname = 'app') as password`
  expect(await staging.query(sql)).toEqual([{ member: true, superuser: false, password: true }])
  expect(await staging.query(`select from pg_roles where rolname = 'unrelated'`)).toEqual([])
})
