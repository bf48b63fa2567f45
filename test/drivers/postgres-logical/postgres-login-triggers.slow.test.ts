/** Tests that login triggers fire for the users of a restored database, and not for the sessions that restore it. */
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import type { Cluster } from '../../../scripts/toolbox/postgres.ts'
import { warnAboutLoginTriggers, withoutLoginTriggers } from '../../../src/postgres/instance/login-triggers.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import { createBasebackupSource } from '../../support/basebackup.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  root,
  runInPlace,
  source,
} from '../../support/logical-cases.ts'
import { formatConnection, parseConnection, pgEnvironment, queryValue } from '../../support/session.ts'
import { openStandbyLab } from '../../support/warm-standby.ts'
import { psqlEnvironment } from '../../../src/postgres/connection/session-settings.ts'

const AUDIT_SQL = `create table logins (id serial primary key, name text); create table orders (id int primary key);
  insert into orders values (1);
  create function audit() returns event_trigger language plpgsql security definer as $$
    begin insert into public.logins (name) values (session_user); end $$;
  create event trigger audit on login execute function audit(); alter event trigger audit enable always`

/** Counts the logins as an application would, including its own. */
async function logInAndCount({ binDir }: Cluster, connection: string): Promise<number> {
  const args = ['-XAtc', 'select count(*) from logins']
  return Number((await run({ program: join(binDir, 'psql'), args, env: pgEnvironment(connection) })).stdout)
}

describe.skipIf(!lookUpProgram('postgres-18'))('a database with a login trigger', () => {
  const driver = () => driverOf({ binDir: cluster.binDir, jobs: 2 })
  const backUp = async () => {
    const manifest = await takePoint(driver(), repository, nextRequest())
    return { manifest, logins: manifest.content?.tables['public.logins']?.rows ?? Number.NaN }
  }
  beforeAll(async () => {
    await openLogicalCases({ version: 18 })
    await createDatabase('shop', AUDIT_SQL)
  })
  afterAll(closeLogicalCases)

  it('is verified from a dump, and the trigger fires on the source and for the user of the instance', async () => {
    const { manifest, logins } = await backUp()
    expect(logins).toBeGreaterThan(0)
    const dir = join(root, manifest.id)
    onTestFinished(() => driver().destroy({ dir }))
    const { target, warnings } = await driver().restore(contextFor(), manifest, source(), { dir })
    const checks = await driver().verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
    expect([warnings, failures(checks)]).toEqual([undefined, []])
    expect(await logInAndCount(cluster, target.connection)).toBe(logins + 1)
  })

  it('is restored in place with the rows of the backup', async () => {
    const { manifest, logins } = await backUp()
    expect((await runInPlace(inPlaceOf(driver()), manifest)).warnings).toEqual([])
    expect(await logInAndCount(cluster, cluster.connection('shop'))).toBe(logins + 1)
  })

  it('causes a warning, with a grant that works, if the role may not disable the trigger', async () => {
    await cluster.query('create role admin login')
    const connect = (dbname: string) =>
      formatConnection(parseConnection(cluster.connection()), { user: 'admin', dbname })
    const warn = async () => warnAboutLoginTriggers(await withoutLoginTriggers(connect('shop')))
    const [{ message = '' } = {}] = await warn()
    expect(message).toMatch(/login triggers fired .*: audit\./)
    await cluster.query(message.replace(/.*: (?=grant )/, ''))
    expect(await warn()).toEqual([])
  })

  it('is promoted from a warm standby with the rows of the backup', async () => {
    const sources = { shop: { warmStandby: { server: 'root' } } }
    const lab = await openStandbyLab({ version: 18, sourceVersion: 18, sources })
    onTestFinished(() => lab.close())
    await lab.primary.query(AUDIT_SQL, 'shop')
    await lab.backUp('shop')
    expect((await lab.promote('shop')).warnings).toEqual([])
    // The backup role is the only one that has logged in to the source.
    expect(await lab.dr.query(`select name from logins where name <> 'backup'`, 'shop')).toEqual([{ name: 'postgres' }])
  })

  it('is recovered from a base backup without further rows, also by a role that is no superuser', async () => {
    const physical = await createBasebackupSource({ version: 18 })
    onTestFinished(() => physical.destroy())
    const { driver: engine, cluster: primary, artifacts } = physical
    await primary.query(`${AUDIT_SQL}; create role "the app" login in role pg_read_all_data`)
    const manifest = await physical.take('full')

    const paused = await engine.restore(contextFor(), manifest, artifacts, { dir: physical.scratch() })
    const checks = await engine.verify(contextFor(), manifest, paused.target, { depth: 'full', checks: [] })
    expect(failures(checks)).toEqual([])

    const [{ logins } = {}] = await primary.query(
      `select count(*)::int as logins, pg_create_restore_point('here') from logins`,
    )
    const [{ wal } = {}] = await primary.query('select pg_walfile_name(pg_switch_wal()) as wal')
    const archived = `select from pg_stat_archiver where last_archived_wal >= '${wal}'`
    await expect.poll(() => primary.query(archived), { timeout: 60_000 }).toHaveLength(1)
    const request = { dir: physical.scratch(), to: { name: 'here' }, promote: true }
    const { target } = await engine.restore(contextFor(), manifest, artifacts, request)
    const asApp = formatConnection(parseConnection(target.connection), { user: 'the app' })
    const sql = `select format('%s, %s, %s', session_user, current_setting('is_superuser'), count(*)) from public.logins`
    expect(await queryValue(asApp, sql)).toBe(`the app, off, ${logins}`)
    const psql = { program: join(primary.binDir, 'psql'), args: ['-XAtc', 'select current_user'] }
    expect((await run({ ...psql, env: psqlEnvironment(asApp) })).stdout.trim()).toBe('the app')
    expect(await logInAndCount(primary, asApp)).toBe(Number(logins) + 1)
  })
})
