/** Tests that the application never waits because one session of a backup waits for another. */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { createRandom } from '../../../scripts/rounds/random.ts'
import { fillEventStore } from '../../../scripts/sources/event-store.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { ignoreErrorCodes } from '../../../src/core/errors.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { LogicalSourceConfig } from '../../../src/postgres/dump-config.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { ArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import { eventsConfig } from '../../support/events.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  openLogicalCases,
  openLogicalSource,
  programsWith,
  repository,
  root,
} from '../../support/logical-cases.ts'
import { closeSession, connect } from '../../support/session.ts'

beforeAll(() => openLogicalCases())
afterAll(closeLogicalCases)

const TABLES = ['items', 'orders', 'users']
const SCHEMA = TABLES.map(
  (name) => `create table ${name} (id int primary key, note text, twice int generated always as (id * 2) stored);
    insert into ${name} select n, repeat(md5(n::text), 20) from generate_series(1, 1500) n`,
).join('; ')
const SPLIT_SIZES = { own: 32 * 1024, object: 256 * 1024 }

let serial = 0
async function startCase(sql = '') {
  const database = `case_${++serial}`
  await createDatabase(database, `${SCHEMA}; ${sql}`)
  const open = async () => {
    const client = await connect(cluster.connection(database), { applicationName: 'application' })
    onTestFinished(() => closeSession(client))
    return client
  }
  const driver = (config: Partial<LogicalSourceConfig> = {}, tuning = {}) =>
    driverOf({ parts: ['database'], ...config }, cluster.connection(database), { splitSizes: SPLIT_SIZES, ...tuning })
  return { database, open, driver }
}

const backUp = (driver: Source, base?: Manifest) => takePoint(driver, repository, { ...nextRequest(), base })

/** Calls `wrap` with the sink of each backup. */
const withSink = (driver: Source, wrap: (sink: ArtifactSink) => Partial<ArtifactSink>): Source => ({
  ...driver,
  backup: (context, request, sink) => driver.backup(context, request, { ...sink, ...wrap(sink) }),
})

const awaitLockWait = (application: string) => {
  const sql = `select from pg_locks join pg_stat_activity using (pid) where not granted and application_name like '${application}%'`
  return until(async () => (await cluster.query(sql)).length > 0, {
    timeoutMs: 60_000,
    label: `${application} to wait for a lock`,
  })
}

/**
 * Lists the statements of a backup's sessions that wait for a lock, while another of its sessions has one on a user's
 * relation.
 */
const WAITS_SQL = `with own as (select l.pid, l.granted, a.query, a.query_start from pg_locks l join pg_stat_activity a using (pid)
    where application_name ~ '^holdfast \\S+ \\d' and l.relation >= 16384)
  select distinct w.query from own w where not w.granted and exists (select from own h where h.granted and h.pid <> w.pid)`

/** Runs `work`, and returns the statements that `WAITS_SQL` has seen meanwhile. */
async function recordWaits(work: () => Promise<unknown>): Promise<string[]> {
  const observer = await connect(cluster.connection())
  const waits = new Set<string>()
  let isDone = false
  const observe = async () => {
    while (!isDone) for (const { query } of (await observer.query(WAITS_SQL)).rows) waits.add(query)
  }
  const worked = work().finally(() => {
    isDone = true
  })
  await Promise.all([worked, observe()]).finally(() => closeSession(observer))
  return [...waits]
}

describe.each(['full backup', 'delta'])('a %s that starts during a migration', (kind) => {
  it.each([
    ['the same table again', 'alter table orders add b int'],
    ['a table that the backup locks earlier', 'alter table items add b int'],
    ['a truncation', 'truncate users'],
  ])('does not deadlock with the next statement, on %s', async (_, next) => {
    const { open, driver } = await startCase()
    const base = kind === 'delta' ? await backUp(driver()) : undefined
    const migration = await open()
    await migration.query('analyze')
    await migration.query('begin; alter table orders add a int')
    const waits = await recordWaits(async () => {
      const backup = backUp(driver({ jobs: 1 }), base)
      await awaitLockWait('holdfast')
      await Promise.all([migration.query(`commit; ${next}`), backup])
    })
    expect(waits).toEqual([])
  })
})

it.each([
  ['with the session for pages', {}],
  ['with several pg_dump processes', { minParallelBytes: 100_000 }],
])('keeps its snapshot while a materialized view is refreshed, %s', async (_, tuning) => {
  const { open, driver } = await startCase('create materialized view totals as select count(*) from users')
  const log = join(root, 'snapshots')
  const binDir = await programsWith(`case "$*" in *--snapshot*) echo "$*" >> ${log};; esac`)
  onTestFinished(async () => void (await Promise.all([binDir, log].map((path) => rm(path, { recursive: true })))))
  const refresher = await open()
  await refresher.query('begin; refresh materialized view totals')
  const backup = backUp(driver({ binDir }, tuning))
  const sql = `select from pg_locks where not granted and waitstart < now() - interval '1 s'`
  await until(async () => (await cluster.query(sql)).length > 0, {
    timeoutMs: 20_000,
    label: 'pg_dump to keep waiting',
  }).finally(() => refresher.query('commit'))
  await backup
  expect(new Set((await readFile(log, 'utf8')).match(/--snapshot=\S+/g)).size).toBe(1)
})

describe('a delta reads a table with COPY, which locks no index,', () => {
  const reason = { 'public.orders': 'another session needed one of its indexes' }

  it('if the index is being rebuilt', async () => {
    const { open, driver } = await startCase()
    const base = await backUp(driver())
    const rebuilder = await open()
    const wrap = (sink: ArtifactSink): Partial<ArtifactSink> => ({
      attachment: {
        read: () => rebuilder.query('begin; reindex index orders_pkey').then(() => sink.attachment?.read() ?? []),
      },
    })
    expect((await backUp(withSink(driver(), wrap), base)).consistency.pages?.readWhole).toEqual(reason)
  })

  it('if a statement begins to wait for the index during a query', async () => {
    const { open, driver, database } = await startCase(
      'insert into orders select n, repeat(md5(n::text), 50) from generate_series(2001, 22000) n',
    )
    const base = await backUp(driver())
    await cluster.query('delete from orders where id % 4 = 0', database)
    const rebuilder = await open()
    let rebuilt: Promise<unknown> | undefined
    const wasCancelled = async () =>
      (await readFile(cluster.logFile, 'utf8')).includes('canceling statement due to user request')
    // The upload stalls while the server has more rows to send than the socket holds.
    const isReadingOrders = async () =>
      (
        await cluster.query(
          `select from pg_stat_activity where state = 'active' and query like 'copy%public.orders u where%'`,
        )
      ).length > 0
    const wrap = (sink: ArtifactSink): Partial<ArtifactSink> => ({
      openChunked(part) {
        const writer = sink.openChunked(part)
        const drain = writer.drain.bind(writer)
        const stall = async () => {
          if (!rebuilt && (await isReadingOrders())) rebuilt = rebuilder.query('reindex index orders_pkey')
          await rebuilt
          return drain()
        }
        return part.part === 'database/pages' ? Object.assign(writer, { drain: stall }) : writer
      },
    })
    const delta = await backUp(withSink(driver(), wrap), base)
    await rebuilt
    expect([delta.consistency.pages?.readWhole, await wasCancelled()]).toEqual([reason, true])
    expect(delta.content).toEqual((await backUp(driver({ skipPages: false }))).content)
  })
})

it('fails the attempt of an event store, instead of queuing behind a migration that waits for the dump', async () => {
  const { open, database } = await startCase()
  await fillEventStore(cluster, database, 5)
  const migration = await open()
  const driver = openLogicalSource(eventsConfig({ jobs: 1, skipPages: false }), cluster.connection(database), {
    settleMs: 50,
    splitSizes: SPLIT_SIZES,
  })
  // The dump stays paused until the migration has ended, like a dump of hours. The settings are stored before the event
  // log is read.
  const migrated = Promise.withResolvers<unknown>()
  const wrap = (sink: ArtifactSink): Partial<ArtifactSink> => ({
    openChunked: (part) => Object.assign(sink.openChunked(part), { drain: () => migrated.promise }),
    async storeBytes(part) {
      migrated.resolve(migration.query('alter table event_core.event_log add extra int'))
      await awaitLockWait('application')
      return sink.storeBytes(part)
    },
  })
  await expect(backUp(withSink(driver, wrap))).rejects.toMatchObject({
    code: 'SOURCE_LOCKED',
    retryable: true,
    object: 'event_core.event_log',
  })
})

it('never queues a reader behind a wait of its own sessions, under random migrations', async () => {
  const { open, driver } = await startCase()
  const random = createRandom(Number(process.env['HOLDFAST_TEST_SEED'] ?? 1))
  const [migration, reader] = [await open(), await open()]
  const chooseStatement = () => {
    const table = TABLES[random(TABLES.length)]
    const statements = [
      `alter table ${table} drop if exists extra, add extra int`,
      `lock table ${table}`,
      `reindex table ${table}`,
      `cluster ${table} using ${table}_pkey`,
      `update ${table} set note = note where id = ${random(1500)}`,
    ]
    return `${statements[random(statements.length)]}; select pg_sleep(${random(100) / 1000})`
  }
  // The application's own statements can deadlock with each other, and with a plain pg_dump.
  const ignoreDeadlock = (error: { code?: string }) => (error.code === '40P01' ? undefined : Promise.reject(error))
  const migrate = () =>
    migration.query(`${chooseStatement()}; ${random(2) ? 'commit; ' : ''}${chooseStatement()}`).catch(ignoreDeadlock)

  let base: Manifest | undefined
  let completed = 0
  for (let round = 0; round < 20; round++) {
    const [isFull, isParallel] = [round % 5 === 0, round % 4 === 3]
    let hasEnded = false
    const backUpOnce = async () => {
      const manifest = await backUp(
        driver({}, isParallel ? { minParallelBytes: 100_000 } : {}),
        isFull ? undefined : base,
      )
      if (isFull) base = manifest
      completed++
    }
    const read = async () => {
      while (!hasEnded)
        await reader
          .query(`select count(*), pg_sleep(0.01) from ${TABLES[round % TABLES.length]}`)
          .catch(ignoreDeadlock)
    }
    const migrateSeveralTimes = async () => {
      for (let count = random(5); count >= 0; count--)
        await migration.query(`select pg_sleep(${random(200) / 1000})`).then(migrate)
    }
    const waits = await recordWaits(() => {
      const backup = backUpOnce().finally(() => {
        hasEnded = true
      })
      return Promise.all([backup.catch(ignoreErrorCodes('SOURCE_LOCKED')), read(), migrateSeveralTimes()])
    })
    // An additional pg_dump has no NOWAIT, so the backup can only end its wait.
    expect(waits.filter((query) => !(isParallel && query.startsWith('LOCK TABLE')))).toEqual([])
  }
  expect(await readFile(cluster.logFile, 'utf8')).not.toContain('canceling statement due to statement timeout')
  expect(completed).toBeGreaterThan(15)
})
