/**
 * A warm standby has the constraints and roles of its backup, or the status says what it lacks. Damage in a repository
 * does not move it.
 */
import { globSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { DrillReport } from '../../src/contract/drills.ts'
import type { WarmStandbyUpdate } from '../../src/contract/warm-standby.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { listAs } from '../support/second-server.ts'
import { WAIT } from '../support/up.ts'
import { type StandbyLab, openStandbyLab } from '../support/warm-standby.ts'

let lab: StandbyLab

const ACCOUNTS_SQL = `create table acct (id int primary key, balance int); insert into acct select n, n from generate_series(1, 100) n`
const PLAIN_SOURCES = ['validated', 'incomplete', 'damaged', 'payroll', 'first', 'second', 'existing']

beforeAll(async () => {
  const sources = {
    ...Object.fromEntries(PLAIN_SOURCES.map((name) => [name, {}])),
    privileged: { warmStandby: { server: 'root' } },
  }
  lab = await openStandbyLab({ version: 18, sources })
})
afterAll(() => lab?.close())

const update = (source: string, ...args: string[]) =>
  lab.run<WarmStandbyUpdate>('warm-standby', 'update', source, ...args)

/** Returns the detail of the status about the differences of a standby, or an empty string. */
async function readDifferences(source: string): Promise<string> {
  const { reasons = [] } = (await lab.run<Overview>('status')).sources.find((facts) => facts.source === source) ?? {}
  return reasons.find(({ code }) => code === 'warmStandbyDiffers')?.detail ?? ''
}

/** Runs the statements that an update has advised, as the superuser of the standby's server. */
async function repair({ differences = [] }: WarmStandbyUpdate): Promise<void> {
  for (const { message, isAccepted } of differences)
    if (!isAccepted) await lab.dr.query(message.replace(/^.*\brun(?: on \w+)?: /, ''))
}

const isTrue = async (condition: string) => (await lab.dr.query(`select ${condition} as value`))[0]?.['value']

describe('the definitions of a warm standby', () => {
  it('include a CHECK constraint that was validated after the first load', async () => {
    await lab.write(
      'validated',
      `${ACCOUNTS_SQL}; alter table acct add constraint nonneg check (balance >= 0) not valid`,
    )
    await lab.backUp('validated')
    await lab.write('validated', 'alter table acct validate constraint nonneg')
    await lab.backUp('validated')

    expect((await lab.promote('validated')).warnings).toEqual([])
    await expect(listAs(lab.dr, 'app', 'validated', 'insert into acct values (0, -1)')).rejects.toThrow('nonneg')
    expect(await lab.compare('validated')).toEqual([])
  })

  it('are checked by an update, by a drill and by the promotion', async () => {
    const tamper = (sql: string) => lab.dr.query(sql, 'holdfast_standby_incomplete')
    await lab.write(
      'incomplete',
      `${ACCOUNTS_SQL}; create index "größe" on acct (balance); alter table acct add constraint nonneg check (balance >= 0);
       create domain amount as int constraint small check (value < 9) constraint large check (value > 1)`,
    )
    await lab.backUp('incomplete')
    await tamper('alter table acct drop constraint nonneg')
    expect(await lab.backUp('incomplete')).toMatchObject({
      method: 'rebuild',
      reason: expect.stringContaining('nonneg'),
    })

    await tamper(
      'alter table acct drop constraint nonneg; drop index "größe"; alter domain amount drop constraint large',
    )
    const drill = await lab.run<DrillReport>('drill', 'run', '--scope', 'warm-standby', 'incomplete')
    expect(drill).toMatchObject({
      verdict: 'failed',
      checks: [{ ok: true }, { ok: false, found: expect.stringContaining('nonneg') }],
    })

    const { warnings } = await lab.promote('incomplete')
    expect(warnings).toHaveLength(3)
    for (const { message } of warnings) await lab.dr.query(message.replace(/^.*To create it: /, ''), 'incomplete')
    expect(await lab.compare('incomplete')).toEqual([])
  })
})

describe('a warm standby whose recovery point is damaged in the repository', () => {
  it('keeps its data, also in the promotion', async () => {
    await lab.write('damaged', ACCOUNTS_SQL)
    await lab.backUp('damaged')
    await lab.write('damaged', 'update acct set balance = 0 where id = 1')
    const { recoveryPoint } = await lab.backUp('damaged')

    const folder = join(dirname(lab.stack.configFile), 'hot/holdfast/v1/damaged', recoveryPoint, 'data')
    const paths = globSync('**/*', { cwd: folder }).map((name) => join(folder, name))
    for (const path of paths.filter((other) => statSync(other).isFile())) {
      const bytes = readFileSync(path)
      writeFileSync(path, bytes.fill(0, bytes.length - 4))
    }
    await expect(lab.run('verify', 'damaged', recoveryPoint, '--depth', 'read')).rejects.toThrow()

    const warnings = [{ id: 'verification-failed' }]
    expect(await update('damaged', '--compare')).toMatchObject({
      method: 'none',
      recoveryPoint,
      isVerified: false,
      warnings,
    })
    expect(await lab.promote('damaged')).toMatchObject({ recoveryPoint, warnings: [] })
    expect(await lab.compare('damaged')).toEqual([])
  })
})

describe('the roles of a warm standby', () => {
  it('follow the source if Holdfast has created them', async () => {
    await lab.primary.query(`create role payroll; create role alice login in role payroll; create role bob login;
      create role carol login in role payroll; alter role carol set work_mem = '5MB'; create role dave login in role payroll;
      alter role carol in database payroll set search_path = nowhere`)
    await lab.write('payroll', `${ACCOUNTS_SQL}; grant select on acct to payroll`)
    await lab.backUp('payroll')
    await lab.primary.query(`revoke payroll from alice; alter role alice nologin; grant payroll to bob; drop role dave;
      alter role carol noinherit connection limit 3 valid until '2090-01-01 00:00+05'; alter role carol reset work_mem;
      alter role carol in database payroll reset search_path; alter role bob set search_path = "$user", public, other`)
    expect(await lab.backUp('payroll')).toMatchObject({ method: 'difference' })

    expect((await lab.promote('payroll')).warnings).toEqual([])
    expect(await listAs(lab.dr, 'bob', 'payroll', 'select count(*)::int from acct')).toEqual([100])
    expect(await listAs(lab.dr, 'bob', 'payroll', 'show search_path')).toEqual(['"$user", public, other'])
    await expect(listAs(lab.dr, 'carol', 'payroll', 'table acct')).rejects.toThrow('permission denied for table')
    for (const role of ['alice', 'dave']) {
      await expect(listAs(lab.dr, role, 'payroll', 'select')).rejects.toThrow('not permitted to log in')
      expect(await isTrue(`pg_has_role('${role}', 'payroll', 'member')`)).toBe(false)
    }
    const sql = `select rolconnlimit, rolconfig, rolvaliduntil = '2090-01-01 00:00+05' as expires from pg_roles where rolname = 'carol'`
    expect(await lab.dr.query(sql)).toEqual([{ rolconnlimit: 3, rolconfig: null, expires: true }])
    expect(await isTrue(`to_regrole('holdfast_roles_payroll') is null`)).toBe(true)
  })

  it('are not changed if they existed before, and the status has the statements', async () => {
    const roles =
      'create role staff; create role erin login in role staff; create role frank login; create role gina login in role staff'
    await Promise.all([lab.primary.query(roles), lab.dr.query(roles)])
    await lab.write('existing', `${ACCOUNTS_SQL}; grant select on acct to staff`)
    expect(await lab.backUp('existing')).toMatchObject({ differences: [] })
    await lab.primary.query(`revoke staff from erin; alter role erin nologin; grant staff to frank; drop role gina;
      alter role staff set search_path = books, public; alter role frank set app.token = 'hunter2'`)
    const result = await lab.backUp('existing')
    expect(await isTrue(`pg_has_role('erin', 'staff', 'member') and not pg_has_role('frank', 'staff', 'member')`)).toBe(
      true,
    )

    await expect.poll(() => readDifferences('existing'), WAIT).toContain('alter role "erin" nologin')
    const detail = await readDifferences('existing')
    for (const statement of ['revoke "staff" from "erin"', 'grant "staff" to "frank"', 'revoke "staff" from "gina"'])
      expect(detail).toContain(statement)
    expect(detail).toContain(`alter role "staff" set "search_path" to 'books', 'public'`)
    expect(detail).toContain('app.token')
    expect(JSON.stringify(result)).not.toContain('hunter2')

    await repair({
      ...result,
      differences: result.differences?.filter(({ message }) => !message.includes('app.token')),
    })
    await lab.dr.query(`alter role frank set app.token = 'hunter2'`)
    expect(await update('existing')).toMatchObject({ method: 'none', differences: [] })
    await expect.poll(() => readDifferences('existing'), WAIT).toBe('')
  })

  it('are not changed if another database or another standby uses them', async () => {
    await lab.primary.query(
      'create role shared login; create role team; create role member login in role team; create role single login',
    )
    await lab.write('first', `${ACCOUNTS_SQL}; grant select on acct to shared, team, single`)
    await lab.write('second', `${ACCOUNTS_SQL}; grant select on acct to shared`)
    await lab.backUp('first')
    await lab.backUp('second')
    await lab.dr.query('grant create on database postgres to team')

    await lab.primary.query('alter role shared nologin; alter role member nologin; alter role single nologin')
    await lab.backUp('first')
    const sql = `select rolname from pg_roles where rolcanlogin and rolname in ('shared', 'member', 'single') order by 1`
    expect(await lab.dr.query(sql)).toEqual([{ rolname: 'member' }, { rolname: 'shared' }])
    const { warnings } = await lab.promote('first')
    expect(warnings.map(({ message }) => message.replace(/.*: /, '')).sort()).toEqual([
      'alter role "member" nologin',
      'alter role "shared" nologin',
    ])
  })

  it('gain no privileged attribute and no membership in a foreign role, even if the login is a superuser', async () => {
    await lab.primary.query(
      'create role early login createrole bypassrls replication in role pg_read_server_files, reader; create role late login',
    )
    await lab.primary.query('create role raised')
    await lab.write('privileged', `${ACCOUNTS_SQL}; grant select on acct to early, late, raised`)
    await lab.backUp('privileged')
    await lab.dr.query('alter role raised bypassrls')
    await lab.primary.query(
      'alter role late superuser createdb; alter role raised bypassrls; grant pg_read_all_data, raised to late',
    )
    const result = await lab.backUp('privileged')

    const rights = `select rolname, rolcreatedb, rolsuper or rolcreaterole or rolbypassrls or rolreplication as "isPrivileged",
        (select count(*)::int from pg_auth_members where member = r.oid and roleid::regrole::text !~ '^holdfast') as groups
      from pg_roles r where rolname in ('early', 'late') order by 1`
    expect(await lab.dr.query(rights)).toEqual([
      { rolname: 'early', rolcreatedb: false, isPrivileged: false, groups: 0 },
      { rolname: 'late', rolcreatedb: true, isPrivileged: false, groups: 0 },
    ])
    await repair(result)
    expect(await lab.dr.query(rights)).toEqual(await lab.primary.query(rights))
    expect((await lab.promote('privileged')).warnings).toEqual([])
  })
})
