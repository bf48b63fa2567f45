/** Tests that a recovery to a time replays nothing that was logged after that time, with both engines. */
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { parseLsn } from '../../../src/core/wal/lsns.ts'
import type { ReplayStopTarget, RestoreOutput } from '../../../src/driver-kit/job.ts'
import { checkInvalidDatabases } from '../../../src/drivers/postgres-physical/invalid-databases.ts'
import { getPhysicalBackup } from '../../../src/drivers/postgres-physical/pitr-bases.ts'
import { queryRows, queryValue } from '../../../src/postgres/connection/client.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { type BasebackupSource, createBasebackupSource } from '../../support/basebackup.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { createPhysicalSource, type PhysicalSource, quiet } from '../../support/physical.ts'
import { connect, withClient } from '../../support/session.ts'

const settings = { max_prepared_transactions: '2' }
const ENGINES = {
  async pgbackrest() {
    const source = await createPhysicalSource({ live: true, settings })
    return { source, take: () => source.take('time', 'full') }
  },
  async basebackup() {
    const source = await createBasebackupSource({ settings })
    return { source, take: () => source.take('full') }
  },
}

describe.each(['pgbackrest', 'basebackup'] as const)('%s', (engine) => {
  let source: PhysicalSource | BasebackupSource
  let base: Manifest
  let idle: Moment
  let beforeDrop: Moment
  type Moment = { time: string; lsn: string }
  const run = async (...statements: string[]) => {
    for (const sql of statements) await source.cluster.query(sql)
  }
  const now = async () =>
    (
      await source.cluster.query(
        `select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as time, pg_current_wal_insert_lsn()::text as lsn`,
      )
    )[0] as Moment
  async function recover<T>(
    to: ReplayStopTarget,
    inspect: (restored: RestoreOutput) => Promise<T>,
    manifest = base,
  ): Promise<T> {
    const dir = source.scratch()
    try {
      return await inspect(await source.driver.restore(quiet(), manifest, source.artifacts, { dir, to, promote: true }))
    } finally {
      await source.driver.destroy({ dir })
    }
  }
  const STATE = `select (select datconnlimit from pg_database where datname = 'victim') as "connectionLimit",
    (select last_value::int from public.tickets) as ticket,
    array(select gid from pg_prepared_xacts) as prepared, array(select id from public.orders order by id) as orders`
  const STATE_BEFORE_DROP = [{ connectionLimit: -1, ticket: 1, prepared: ['early'], orders: [1] }]

  beforeAll(async () => {
    const created = await ENGINES[engine]()
    source = created.source
    await run('create database victim template postgres')
    await run(
      'create table orders (id int); create sequence tickets; create table emptied as select 1 as id; delete from emptied',
    )
    base = await created.take()
    // The end of a backup is recorded in whole seconds.
    const earliest = Date.parse(String(getPhysicalBackup(base).stoppedAt)) + 1000
    await until(() => Date.now() > earliest, { timeoutMs: 10_000, label: 'the first recoverable moment' })
    idle = await now()
    await run('vacuum emptied', 'insert into orders values (1)')
    await run(`begin; insert into orders values (2); prepare transaction 'early'`)
    // An open transaction fills several segments without a commit, before and after the target.
    const open = await connect(source.cluster.connection())
    const fill = () => open.query(`select pg_logical_emit_message(true, 'test', repeat('x', 2200000))`)
    await open.query('begin')
    await fill()
    beforeDrop = await now()
    await open.query(`select setval('tickets', 500)`)
    await fill()
    await run(`begin; insert into orders values (3); prepare transaction 'late'`, 'drop database victim')
    await open.end()
    await run(`commit prepared 'early'`, `commit prepared 'late'`)
    await source.driver.pointInTime.switchWal()
  })
  afterAll(() => source?.destroy())

  it('does not replay DROP DATABASE, setval or PREPARE from after the target, and keeps an earlier PREPARE', async () => {
    await recover({ time: beforeDrop.time }, async ({ target, warnings }) => {
      expect(await queryRows(target.connection, STATE)).toEqual(STATE_BEFORE_DROP)
      expect(warnings).toBeUndefined()
    })
  })

  it('stops at the end of the backup if nothing was committed between it and the target', async () => {
    // An imported backup is not followed by a commit of Holdfast.
    const backup = { ...getPhysicalBackup(base), lsnStop: idle.lsn }
    const imported = {
      ...base,
      ...(base.reference ? { reference: backup } : { consistency: { ...base.consistency, backup } }),
    } as Manifest
    const stop = await recover({ time: idle.time }, async ({ stoppedAt }) => String(stoppedAt?.lsn), imported)
    expect(parseLsn(stop)).toBeLessThanOrEqual(parseLsn(idle.lsn))
  })

  it('stops a restore in place at the same position', async () => {
    const live = bindInPlace(source.driver, source.artifacts, source.scratch())
    const confirm = await live.fingerprint()
    await live.commit(base, confirm, (await live.stage(base, { time: beforeDrop.time })).staged)
    expect(await source.cluster.query(STATE)).toEqual(STATE_BEFORE_DROP)
  })

  it('follows a later timeline, and warns about a database whose DROP was interrupted', async () => {
    await run(`rollback prepared 'early'`, `update pg_database set datconnlimit = -2 where datname = 'victim'`)
    const { time } = await now()
    await run(`select setval('tickets', 900)`)
    await source.driver.pointInTime.switchWal()
    await recover({ time, timeline: 2 }, async ({ target, stoppedAt, warnings }) => {
      expect([
        stoppedAt?.timeline,
        await queryValue(target.connection, 'select last_value::int from public.tickets'),
      ]).toEqual([2, 1])
      expect(warnings).toEqual([{ id: 'source-damaged', message: expect.stringMatching(/victim is invalid/) }])
    })
  })

  it('fails the check of an invalid database only while its DROP is running', async () => {
    const check = async () => (await checkInvalidDatabases(source.cluster.connection(), true)).map(({ ok }) => ok)
    await withClient(source.cluster.connection(), {}, async (dropping) => {
      await dropping.query(`begin; delete from pg_database where datname = 'victim'`)
      expect(await check()).toEqual([false])
      await dropping.query('rollback')
    })
    expect(await check()).toEqual([true])
  })
})
