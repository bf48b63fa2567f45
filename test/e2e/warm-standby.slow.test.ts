/** Follows one warm standby from its first load to its promotion, through the command line and without a superuser. */
import type { DrillReport } from '../../src/contract/drills.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import { SHOP_SQL, type StandbyLab, openStandbyLab } from '../support/warm-standby.ts'
import { WAIT } from '../support/up.ts'
import { afterAll, beforeAll, expect, describe, it } from 'vitest'
import { listAs } from '../support/second-server.ts'
import { takeSnapshot } from '../../scripts/applications/oracle.ts'

let lab: StandbyLab
const STANDBY = 'holdfast_standby_shop'

beforeAll(async () => {
  const checks = [{ name: 'has orders', sql: 'select count(*) > 0 from orders' }]
  lab = await openStandbyLab({ sources: { shop: { verify: { checks }, retention: { keepLast: 1 } } } })
  await lab.write('shop', SHOP_SQL)
})
afterAll(() => lab?.close())

const readStatus = async () => (await lab.run<Overview>('status')).sources[0]
const countOn = async (table: string, database = STANDBY) =>
  Number((await lab.dr.query(`select count(*) from ${table}`, database))[0]?.['count'])
const listDatabases = async () =>
  (await lab.dr.query(`select datname from pg_database where oid > 16384 order by 1`)).map(({ datname }) => datname)

describe('a warm standby', () => {
  it('is loaded after the first backup, and refuses the application', async () => {
    expect(await lab.backUp('shop', '--verify', 'full')).toMatchObject({
      method: 'rebuild',
      reason: 'there was no standby',
      warnings: [],
    })
    expect(await countOn('orders')).toBe(50_000)
    await expect(listAs(lab.dr, 'app', STANDBY, 'select')).rejects.toThrow('permission denied for database')
    await expect(listAs(lab.dr, `holdfast_load_${STANDBY}`, STANDBY, 'select')).rejects.toThrow(
      'not permitted to log in',
    )
  })

  it('gets only the changed rows, and that backup counts as verified', async () => {
    await lab.write(
      'shop',
      `update orders set amount = -amount where id in (7, 30000); insert into orders (customer, amount) values (1, 5);
       delete from audit where ctid in (select ctid from audit where what = 'same' limit 2);
       update customers set rank = null where id = 1; update customers set rank = 1 where id = 2; update customers set rank = 2 where id = 1;
       update visits set day = '2026-03-01' where id = 1; update documents set version = 2 where id = 2; update old_notes set flag = false`,
    )
    const update = await lab.backUp('shop')
    // Nine rows differ. Equal rows of a table without a key are replaced together, which adds the three that remain in
    // `audit`.
    expect(update).toMatchObject({ method: 'difference', deleted: 12, inserted: 12, isVerified: true })

    await expect
      .poll(async () => (await readStatus())?.warmStandby?.state?.recoveryPoint, WAIT)
      .toBe(update.recoveryPoint)
    expect(await readStatus()).toMatchObject({ newestVerified: update.recoveryPoint, warmStandby: { server: 'dr' } })
    const { points } = await lab.run<{ points: PointSummary[] }>('point', 'list', 'shop')
    expect(points.filter(({ verified }) => verified).map(({ id }) => id)).toEqual([
      expect.not.stringMatching(update.recoveryPoint),
    ])
  })

  it('is not changed by a drill', async () => {
    const report = await lab.run<DrillReport>('drill', 'run', '--scope', 'warm-standby', 'shop')
    expect(report).toMatchObject({ verdict: 'passed', checks: [{ ok: true }, { name: 'shop: has orders', ok: true }] })
    expect(await listDatabases()).toEqual([STANDBY])
    expect(await countOn(`pg_trigger`)).toBe(0)
  })

  it('holds back a backup in which the source shrank, also in the promotion', async () => {
    await lab.write('shop', 'delete from customers where id = 200; refresh materialized view totals')
    const { recoveryPoint } = await lab.backUp('shop')
    const expected = await takeSnapshot(lab.primary, {}, 'shop')
    await lab.write('shop', 'truncate orders, visits')
    expect(await lab.backUp('shop')).toMatchObject({
      method: 'none',
      recoveryPoint,
      warnings: [{ id: 'source-shrank' }],
    })

    await lab.primary.stop()
    const promoted = await lab.promote('shop')
    expect(promoted).toMatchObject({ recoveryPoint, database: 'shop', warnings: [{ id: 'source-shrank' }] })
    expect(promoted.notes.join('\n')).toMatch(/refuses connections.*cannot fence.*holdfast backup shop.*to go back/s)
    expect(await lab.compare('shop', expected)).toEqual([])
  })

  it('works for the application after its promotion', async () => {
    expect(await listAs(lab.dr, 'app', 'shop', 'select orders::int from totals')).toEqual([
      await countOn('orders', 'shop'),
    ])
    expect(
      await listAs(lab.dr, 'app', 'shop', 'insert into orders (customer, amount) values (1, 77) returning id::int'),
    ).toEqual([50_002])
    expect(await countOn('audit where amount = 77', 'shop')).toBe(1)
    expect(await listAs(lab.dr, 'reader', 'shop', 'select bool_and(amount < 10) from orders')).toEqual([true])
    expect(await countOn(`pg_constraint where contype = 'f' and not convalidated`, 'shop')).toBe(0)
    expect(await countOn(`pg_roles where rolname like 'holdfast%'`, 'shop')).toBe(0)
  })

  it('is never written to again', async () => {
    const before = await takeSnapshot(lab.dr, {}, 'shop')
    await expect(lab.run('warm-standby', 'update', 'shop')).rejects.toThrow('the database shop exists there')
    await expect(lab.promote('shop')).rejects.toThrow('may have been promoted')
    expect(await lab.compare('shop', before)).toEqual([])
    expect(await listDatabases()).toEqual(['shop'])
    expect((await readStatus())?.reasons.map(({ code }) => code)).toContain('warmStandbyPromoted')
  })
})
