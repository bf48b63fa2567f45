/**
 * Tests the age that a dump of a standby records, as a superuser and as a role that cannot see the WAL receiver's
 * statistics.
 */
import { rm } from 'node:fs/promises'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { warningsOf } from '../../support/warnings.ts'
import { createPair, type Pair } from '../../../scripts/toolbox/pair.ts'
import { withClient } from '../../../src/postgres/connection/client.ts'
import { readStandbyDataTime } from '../../../src/postgres/replication/standby-lag.ts'
import { backUpDatabase } from '../../../src/drivers/postgres-logical/backup.ts'
import { driver } from '../../../src/drivers/postgres-logical/driver.ts'
import { logicalSource, type LogicalSourceConfig } from '../../../src/postgres/dump-config.ts'
import type { BackupJob } from '../../../src/driver-kit/job.ts'
import { summarizePoint } from '../../../src/repository/catalog/point-summary.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { nextRequest, openRepository, openTestSource, takePoint } from '../../conformance/driver.ts'

let pair: Pair
const USERS = ['postgres', 'backup']

const readNow = async () => Number((await pair.primary.query('select clock_timestamp() as now'))[0]?.['now'])
const readAge = (user: string) =>
  withClient(`${pair.standby.connection()} user=${user}`, {}, (client) =>
    readStandbyDataTime(client, new AbortController().signal),
  )
const readTime = async (user: string) => Date.parse((await readAge(user)).dataTime)
const awaitStandby = (condition: string) =>
  until(async () => (await pair.standby.query(`select where ${condition}`)).length > 0, {
    timeoutMs: 120_000,
    label: condition,
  })

beforeAll(async () => {
  pair = await createPair({
    settings: { wal_receiver_timeout: '6s', max_standby_streaming_delay: '0', hot_standby_feedback: 'off' },
  })
  await pair.primary.query('create role backup login in role pg_read_all_data; create table t (id int)')
  await awaitStandby(`to_regclass('t') is not null`)
})
afterAll(() => pair?.destroy())

it('a recovery conflict fails a dump with a retryable error that names the settings', async () => {
  await pair.primary.query('create table churn as select generate_series(1, 1000) as id')
  await awaitStandby(`to_regclass('churn') is not null`)
  const removeRows = async () => {
    for (const sql of ['delete from churn', 'vacuum (truncate off) churn', 'create table vacuumed ()'])
      await pair.primary.query(sql)
    await awaitStandby(`to_regclass('vacuumed') is not null`)
    return { artifacts: [] }
  }
  const repository = await openRepository()
  onTestFinished(() => rm(repository.dir, { recursive: true }))
  const connection = pair.standby.connection()
  const config = logicalSource.parse({ driver: 'postgres-logical', repository: 'hot', connection })
  const disturbed = {
    ...driver(config),
    backup: (job: BackupJob<LogicalSourceConfig>) => backUpDatabase(job, removeRows),
  }
  await expect(
    takePoint(openTestSource(disturbed, config, { connection }), repository, nextRequest()),
  ).rejects.toMatchObject({
    code: 'SOURCE_LOCKED',
    retryable: true,
    message: expect.stringContaining('conflict with recovery'),
    next: expect.stringContaining('hot_standby_feedback'),
  })
})

it('a standby that cancels the reader of a large table fails the dump with the same error', async () => {
  await pair.primary.query('create table large as select repeat(md5(n::text), 50) from generate_series(1, 40000) n')
  await awaitStandby(`to_regclass('large') is not null`)
  const repository = await openRepository()
  onTestFinished(() => rm(repository.dir, { recursive: true }))
  const connection = pair.standby.connection()
  const config = logicalSource.parse({ driver: 'postgres-logical', repository: 'hot', connection })

  // pg_dump has ended by the time of the reader's first rows, so only the reader is in the way of the lock.
  let dropped: Promise<unknown> | undefined
  const dropTable = () =>
    pair.primary.query('drop table large').then(() => awaitStandby(`to_regclass('large') is null`))
  const disturb = ({ sink, ...job }: BackupJob<LogicalSourceConfig>) => {
    const drain = () => {
      dropped ??= dropTable()
      return dropped
    }
    const openChunked: typeof sink.openChunked = (part) =>
      Object.assign(sink.openChunked(part), part.part === 'database/data-1' && { drain })
    return backUpDatabase({ ...job, sink: { ...sink, openChunked } })
  }
  await expect(
    takePoint(
      openTestSource({ ...driver(config), backup: disturb }, config, { connection }),
      repository,
      nextRequest(),
    ),
  ).rejects.toMatchObject({
    code: 'SOURCE_LOCKED',
    retryable: true,
    next: expect.stringContaining('hot_standby_feedback'),
  })
})

describe('the data of a standby', () => {
  it.each(USERS)('is newer than the last commit if the primary is idle (%s)', async (user) => {
    const idleSince = await readNow()
    await expect.poll(() => readTime(user), { timeout: 120_000 }).toBeGreaterThan(idleSince)
  })

  it('is older than a commit that was received but not replayed', async () => {
    await pair.standby.query('select pg_wal_replay_pause()')
    await awaitStandby(`pg_get_wal_replay_pause_state() = 'paused'`)
    const beforeCommit = await readNow()
    await pair.primary.query('insert into t values (1)')
    await awaitStandby('pg_last_wal_receive_lsn() > pg_last_wal_replay_lsn()')
    for (const user of USERS) expect(await readTime(user)).toBeLessThanOrEqual(beforeCommit)
    await pair.standby.query('select pg_wal_replay_resume()')
    await awaitStandby('exists (table t)')
  })

  it('is dated by its last commit in a dump after the replication broke, with a warning', async () => {
    await pair.standby.query(`alter system set primary_conninfo = 'host=127.0.0.1 port=1'`)
    await pair.standby.query('select pg_reload_conf()')
    await awaitStandby('not exists (table pg_stat_wal_receiver)')
    const brokenAt = await readNow()
    await pair.primary.query('insert into t values (2)')
    const repository = await openRepository()
    const connection = `${pair.standby.connection()} user=backup`
    const config = logicalSource.parse({
      driver: 'postgres-logical',
      repository: 'hot',
      connection,
      rolePasswords: false,
    })
    const manifest = await takePoint(openTestSource(driver, config, { connection }), repository, nextRequest()).finally(
      () => rm(repository.dir, { recursive: true }),
    )
    expect(warningsOf(manifest)).toEqual([expect.stringContaining('a standby that is not connected to its primary')])
    expect(Date.parse(summarizePoint(manifest, [], []).dataTime ?? '')).toBeLessThanOrEqual(brokenAt)
  })
})
