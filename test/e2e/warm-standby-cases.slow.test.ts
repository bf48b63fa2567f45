/**
 * What a warm standby meets after its first day: other logins, a newer server, a bucket, damage, and interrupted
 * promotions.
 */
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { globSync, statSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import pg from 'pg'
import { takeSnapshot } from '../../scripts/applications/oracle.ts'
import { type S3Server, startS3 } from '../../scripts/toolbox/s3.ts'
import type { WarmStandbyUpdate } from '../../src/contract/warm-standby.ts'
import { withClient } from '../../src/postgres/connection/client.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { holdfast, interrupt } from '../support/cli.ts'
import { type HttpReceiver, startHttpReceiver } from '../support/receivers.ts'
import { listAs } from '../support/second-server.ts'
import { WAIT } from '../support/up.ts'
import { SHOP_SQL, type StandbyLab, openStandbyLab } from '../support/warm-standby.ts'

let lab: StandbyLab
let s3: S3Server
let receiver: HttpReceiver

const ITEMS_SQL = `create table items (id int primary key, name text); insert into items select n, 'item ' || n from generate_series(1, 100) n`
/** A table of 7 MB after compression. Its key is not its first column, and does not follow the order of the rows. */
const TOKENS_SQL = `create table tokens (n int, "Realm" text, secret text, id uuid, primary key (id, "Realm"));
  insert into tokens select n, e'é\\t' || n % 3, md5('a' || n) || md5('b' || n) || md5('c' || n), md5(n::text)::uuid
  from generate_series(1, 100000) n`
const PLAIN_SOURCES = [
  'schema',
  'tampered',
  'unlogged',
  'forced',
  'named',
  'resumed',
  'unfit',
  'drilled',
  'keyed',
  'indexed',
  'misindexed',
  'killed',
]

beforeAll(async () => {
  s3 = await startS3({ program: 'versitygw' })
  await s3.createBucket('backups')
  receiver = await startHttpReceiver()
  const { endpoint, caFile, accessKeyId, secretAccessKey } = s3
  const steps = [
    { type: 'http', name: 'announce', url: `${receiver.url}/promoted` },
    { type: 'manual', name: 'call', instructions: 'Call the support team' },
  ]
  lab = await openStandbyLab({
    version: 18,
    repositories: { bucket: { type: 's3', bucket: 'backups', endpoint, caFile, accessKeyId, secretAccessKey } },
    sources: {
      ...Object.fromEntries(PLAIN_SOURCES.map((name) => [name, {}])),
      as_root: { warmStandby: { server: 'root' } },
      as_owner: { warmStandby: { server: 'owner' } },
      remote: { repository: 'bucket' },
      offline: { warmStandby: { server: 'dr', database: 'live', steps } },
      online: { warmStandby: { server: 'dr', steps: steps.slice(0, 1) } },
    },
  })
})
afterAll(async () => {
  await lab?.close()
  await Promise.all([s3?.stop(), receiver?.close()])
})

/** Creates the tables of a source, and loads its standby. */
async function loadStandby(source: string, sql = ITEMS_SQL): Promise<WarmStandbyUpdate> {
  await lab.write(source, sql)
  return lab.backUp(source)
}

async function expectEqualAfterPromotion(source: string): Promise<void> {
  expect((await lab.promote(source)).warnings).toEqual([])
  expect(await lab.compare(source)).toEqual([])
}

/** Opens a session of the superuser on the standby's server. */
async function openSession(database: string): Promise<pg.Client> {
  const client = new pg.Client({ host: lab.dr.address, port: lab.dr.port, user: 'postgres', database }).on(
    'error',
    () => {},
  )
  await client.connect()
  return client
}

describe('the update of a warm standby', () => {
  it.each(['as_root', 'as_owner'])('applies a difference across a full backup, %s', async (source) => {
    await loadStandby(source, SHOP_SQL)
    await lab.write(source, `delete from customers where id = 7; update orders set note = 'new' where id % 1000 = 0`)
    expect(await lab.backUp(source, '--kind', 'full')).toMatchObject({ method: 'difference' })
    await expectEqualAfterPromotion(source)
  })

  it('finds updated rows by their keys, without reading the rows of the previous backup', async () => {
    const { recoveryPoint } = await loadStandby('keyed', SHOP_SQL)
    const folder = join(dirname(lab.stack.configFile), 'hot/holdfast/v1/keyed', recoveryPoint, 'data')
    const paths = globSync('**/*', { cwd: folder }).map((name) => join(folder, name))
    const [largest = ''] = paths.sort((a, b) => statSync(b).size - statSync(a).size)
    writeFileSync(largest, Buffer.alloc(statSync(largest).size))

    await lab.write('keyed', `update orders set note = 'new' where id in (7, 20000)`)
    expect(await lab.backUp('keyed')).toMatchObject({ method: 'difference', deleted: 2, inserted: 2 })
    await expectEqualAfterPromotion('keyed')
  })

  it('reads only the changed parts of a table that lost rows, also after updates and a full backup', async () => {
    await lab.write('indexed', TOKENS_SQL)
    const { backup, update } = await lab.startBackup('indexed')
    await update.result()

    for (const round of [0, 1, 2, 3]) {
      if (round === 2) await lab.backUp('indexed', '--kind', 'full')
      // The deleted rows include the last row, and the row that the previous round has updated.
      await lab.write(
        'indexed',
        `delete from tokens where n in (${1 + round}, ${20000 + 3000 * round}, ${50000 + round}, ${100000 - round});
        update tokens set secret = 'new' where n = ${50001 + round};
        insert into tokens select 0, '', null, gen_random_uuid() from generate_series(1, ${2 * round})`,
      )
      const applied = await lab.backUp('indexed')
      expect(applied).toMatchObject({ method: 'difference', deleted: 5, inserted: 1 + 2 * round })
      expect(applied.readBytes).toBeGreaterThan(0)
      expect(applied.readBytes).toBeLessThan(0.1 * backup.storedBytes)
    }
    await expectEqualAfterPromotion('indexed')
  })

  it('reads the previous backup if the key index is wrong or missing', async () => {
    await loadStandby('misindexed', TOKENS_SQL)
    const index = 'holdfast_standby.key_index'
    const damages = [
      `update ${index} set keys = (select keys from ${index} where end_offset > 2e6 order by end_offset limit 1)`,
      `drop table ${index}`,
    ]
    for (const [round, sql] of damages.entries()) {
      await lab.dr.query(sql, 'holdfast_standby_misindexed')
      await lab.write('misindexed', `delete from tokens where n = ${50000 + 9000 * round}`)
      expect(await lab.backUp('misindexed')).toMatchObject({ method: 'difference', deleted: 1, inserted: 0 })
    }
    await expectEqualAfterPromotion('misindexed')
  })

  it('rebuilds after a change of the schema or of large objects, and says why', async () => {
    await loadStandby('schema')
    await lab.write('schema', `alter table items add price numeric default 1.50`)
    expect(await lab.backUp('schema')).toMatchObject({ method: 'rebuild', reason: 'the schema has changed' })
    await lab.primary.query('alter role backup set lo_compat_privileges = on')
    await lab.write('schema', `select lo_from_bytea(0, 'picture')`)
    expect(await lab.backUp('schema')).toMatchObject({ method: 'rebuild' })
    await lab.write('schema', `select lo_put(oid, 0, 'P') from pg_largeobject_metadata`)
    expect(await lab.backUp('schema')).toMatchObject({ method: 'rebuild', reason: 'large objects have changed' })
    await expectEqualAfterPromotion('schema')
  })

  it('rebuilds a standby whose rows or definitions someone has changed', async () => {
    const tamper = (sql: string) => lab.dr.query(sql, 'holdfast_standby_tampered')
    const compare = () => lab.run<WarmStandbyUpdate>('warm-standby', 'update', 'tampered', '--compare')
    await loadStandby('tampered')
    expect(await compare()).toMatchObject({ method: 'none' })

    await tamper(`update items set name = 'other' where id = 5`)
    expect(await compare()).toMatchObject({ method: 'rebuild', reason: expect.stringContaining('items') })
    await tamper(`alter table items drop constraint items_pkey`)
    expect(await compare()).toMatchObject({ method: 'rebuild', reason: expect.stringContaining('items_pkey') })

    // A difference notices a change of the rows that it replaces.
    await tamper(`update items set name = 'other' where id = 6`)
    await lab.write('tampered', `update items set name = 'new' where id = 6`)
    expect(await lab.backUp('tampered')).toMatchObject({
      reason: 'public.items has rows that differ from the previous backup',
    })
    await expectEqualAfterPromotion('tampered')
  })

  it('rebuilds unlogged tables that a crash has emptied', async () => {
    await loadStandby('unlogged', ITEMS_SQL.replace('table', 'unlogged table'))
    await lab.dr.stop('immediate')
    await lab.dr.start()
    expect(await lab.backUp('unlogged')).toMatchObject({
      method: 'rebuild',
      reason: expect.stringContaining('unlogged'),
    })
    await expectEqualAfterPromotion('unlogged')
  })

  it('fails alone, and keeps the old standby, if the server cannot hold a backup', async () => {
    const { recoveryPoint } = await loadStandby('unfit')
    const expected = await takeSnapshot(lab.primary, {}, 'unfit')
    await lab.write('unfit', 'alter table items add price numeric')
    await lab.dr.query('alter role admin nocreatedb')
    const { backup, update } = await lab.startBackup('unfit')
    expect(backup.warnings).toEqual([])
    await expect(update.result()).rejects.toThrow()
    await lab.dr.query('alter role admin createdb')

    const listReasons = async () =>
      (await lab.run<Overview>('status')).sources.find(({ source }) => source === 'unfit')?.reasons
    await expect.poll(listReasons, WAIT).toContainEqual(expect.objectContaining({ code: 'warmStandbyFailed' }))
    await lab.promote('unfit', recoveryPoint)
    expect(await lab.compare('unfit', expected)).toEqual([])
  })
})

describe('the promotion of a warm standby', () => {
  it('validates the keys of tables with forced row security before the policies hide rows', async () => {
    await loadStandby(
      'forced',
      `${ITEMS_SQL}; create table lines as select 1 + n % 100 as item, md5(n::text) as note from generate_series(1, 40000) n;
       alter table lines add foreign key (item) references items, enable row level security, force row level security;
       alter table items enable row level security, force row level security; create policy few on items using (id < 3)`,
    )
    await lab.primary.query(`update lines set note = 'changed' where item = 50`, 'forced')
    expect(await lab.backUp('forced')).toMatchObject({ method: 'difference', inserted: 400 })
    await expectEqualAfterPromotion('forced')
  })

  it('shows the loss and changes nothing without a confirmation, and goes back to a named recovery point', async () => {
    const { recoveryPoint } = await loadStandby('named')
    const expected = await takeSnapshot(lab.primary, {}, 'named')
    await lab.write('named', `update items set name = 'a mistake'`)
    await lab.backUp('named')

    const { code, stdout } = await holdfast(['--config', lab.stack.configFile, 'warm-standby', 'promote', 'named'])
    expect(code).not.toBe(0)
    expect(stdout).toMatch(/STILL ANSWERS.*All writes to named since/s)
    expect(await lab.promote('named', recoveryPoint)).toMatchObject({ recoveryPoint })
    expect(await lab.compare('named', expected)).toEqual([])
  })

  it('continues after a session has blocked the last step', async () => {
    await loadStandby('resumed', SHOP_SQL)
    const session = await openSession('holdfast_standby_resumed')
    await expect(lab.promote('resumed')).rejects.toThrow('Close these sessions')
    await expect(listAs(lab.dr, 'app', 'holdfast_standby_resumed', 'select')).rejects.toThrow(
      'permission denied for database',
    )
    await expect(lab.run('warm-standby', 'update', 'resumed')).rejects.toThrow('has begun')

    await session.end()
    await expectEqualAfterPromotion('resumed')
  })

  it('preempts a drill', async () => {
    await loadStandby('drilled')
    // The copy waits for this session, which the administrator cannot end.
    const session = await openSession('holdfast_standby_drilled')
    const drill = lab.run('drill', 'run', '--scope', 'warm-standby', 'drilled').catch((error: unknown) => String(error))
    const copying = `select from pg_stat_activity where state = 'active' and query like 'create database % template%'`
    await expect.poll(() => lab.dr.query(copying), { ...WAIT, interval: 20 }).toHaveLength(1)
    const promotion = expectEqualAfterPromotion('drilled')
    await expect.poll(() => lab.dr.query(copying), WAIT).toHaveLength(0)
    await session.end()

    await promotion
    expect(JSON.stringify(await drill)).toContain('Stopped by the promotion')
    expect(await lab.dr.query(`select from pg_database where datname like '%temp\\_%'`)).toEqual([])
  })

  it('runs the steps of the user', async () => {
    await loadStandby('online')
    await expectEqualAfterPromotion('online')
    expect(receiver.received.splice(0)).toMatchObject([{ path: '/promoted' }])
  })

  it('works offline, and names the steps that it cannot run', async () => {
    await loadStandby('offline')
    const { warnings } = await lab.promote('offline', '--offline')
    expect(await listAs(lab.dr, 'app', 'live', 'select count(*)::int from items')).toEqual([100])
    expect(receiver.received.splice(0)).toMatchObject([{ path: '/promoted' }])
    expect(warnings).toContainEqual({ id: 'step-failed', message: expect.stringContaining('Call the support team') })
    const { sources } = await lab.run<Overview>('status')
    expect(sources.find(({ source }) => source === 'offline')?.warmStandby?.state).toMatchObject({
      isPromoted: true,
      database: 'live',
    })
  })

  it('validates the remaining keys if an offline promotion was killed after the database had opened', async () => {
    await loadStandby('killed', SHOP_SQL)
    const listPending = () =>
      lab.dr.query(`select conname from pg_constraint where contype = 'f' and not convalidated`, 'killed')

    // The promotion drops this role before it validates the keys, so a lock on the role holds it there.
    await lab.dr.query('drop role if exists holdfast_roles_killed; set role admin; create role holdfast_roles_killed')
    await withClient(lab.dr.connection(), {}, async (blocker) => {
      await blocker.query(`begin; comment on role holdfast_roles_killed is 'locked'`)
      const args = [
        '--config',
        lab.stack.configFile,
        'warm-standby',
        'promote',
        'killed',
        '--offline',
        '--confirm',
        'killed',
      ]
      await interrupt(args, /accepts connections/, { signal: 'SIGKILL' })
    })
    expect(await listPending()).not.toEqual([])

    await expectEqualAfterPromotion('killed')
    expect(await listPending()).toEqual([])
    expect(await lab.dr.query('select from pg_largeobject_metadata')).toEqual([])
  })

  it('works after the loss of the repository', async () => {
    await loadStandby('remote', SHOP_SQL)
    for (const amount of [1, 2]) {
      await lab.write('remote', `update orders set amount = ${amount} where id % 5000 = 0`)
      expect(await lab.backUp('remote')).toMatchObject({ method: 'difference', inserted: 10 })
    }
    await s3.stop()
    expect((await lab.promote('remote')).warnings).toMatchObject([{ id: 'repository-unreadable' }])
    expect(await lab.compare('remote')).toEqual([])
  })
})
