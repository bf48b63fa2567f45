/**
 * Compares deltas that skip pages with a plain pg_dump of the same snapshot, under random writers, long transactions,
 * VACUUM, schema changes, restarts and failovers. Most deltas build on the previous one, and the others on an earlier
 * link of its chain. The backups use a role that has only `pg_read_all_data`. One table has the words of Holdfast's SQL
 * as its columns.
 *
 * `DIFFERENTIAL_MINUTES` sets the duration per version instead of a fixed number of rounds. `DIFFERENTIAL_SEED` selects
 * other changes.
 */
import { appendFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { createRandom, type Random } from '../../../scripts/rounds/random.ts'
import { ensureToolbox } from '../../../scripts/toolbox/ensure.ts'
import { PROGRAMS } from '../../../scripts/toolbox/programs.ts'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import {
  type Cluster,
  createAccessibleTempDir,
  createPostgresDir,
  openCluster,
} from '../../../scripts/toolbox/postgres.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { hasErrorCode } from '../../../src/core/errors.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { backUpAndCompare } from '../../support/differential-dump.ts'
import { closeLogicalCases, cluster, openLogicalCases, restoreAndAsk } from '../../support/logical-cases.ts'
import { type Client, closeSession, connect } from '../../support/session.ts'
import { COLUMN_NAMES, defineColumns } from '../../support/sql-names.ts'

const MINUTES = Number(process.env['DIFFERENTIAL_MINUTES'] ?? 0)
const SEED = Number(process.env['DIFFERENTIAL_SEED'] ?? 1)
const ROUNDS = 4
const ROWS = 8000
const WIDE_ROWS = 500
const TABLES = ['roomy', 'packed', 'parted_low', 'parted_high', 'child', 'run']
const DB = 'random'

const fill = (table: string, from = 1, to = ROWS) => `insert into ${table} (id, state, note)
  select n, (enum_range(null::state))[1], md5(n || random()::text) from generate_series(${from}, ${to}) n`
const SCHEMA = `create role reader login in role pg_read_all_data; create type state as enum ('open', 'paid');
  create table roomy (id int, state state, note text, at timestamptz default now(), ratio float8 default random()) with (fillfactor = 60);
  create table packed (like roomy including defaults); create table child () inherits (packed);
  create table run (like roomy including defaults, ${defineColumns(COLUMN_NAMES, ['id', 'state', 'note', 'at', 'ratio'], 'int2')});
  create table parted (like roomy including defaults) partition by range (id);
  create table parted_low partition of parted for values from (minvalue) to (${ROWS / 2}) with (fillfactor = 80);
  create table parted_high partition of parted default;
  ${['roomy', 'packed', 'child', 'parted'].map((table) => fill(table)).join('; ')}; ${fill('run', 1, WIDE_ROWS)};
  ${TABLES.map((table) => `create index ${table}_id on ${table} (id)`).join('; ')}`

const pick = <T>(random: Random, items: readonly T[]): T => items[random(items.length)] as T

function chooseWrite(random: Random): string {
  const table = pick(random, ['roomy', 'roomy', 'packed', 'parted', 'child', 'run'])
  const id = 1 + random(table === 'run' ? WIDE_ROWS : ROWS)
  const update = `update ${table} set note = md5(random()::text) where id = ${id}`
  const toasted = `(select string_agg(md5(n || random()::text), e'\\n\\t\\\\') from generate_series(1, 200) n)`
  return pick(random, [
    update,
    update,
    `update ${table} set note = ${toasted} where id = ${id}`,
    `update ${table} set id = ${1 + random(ROWS)} where id = ${id}`,
    `delete from ${table} where id = ${id}`,
    `delete from ${table} where id between ${id} and ${id + random(150)}`,
    fill(table, id, id + random(150)),
    `delete from ${table} where id = ${id}; ${fill(table, id, id)}`,
    `savepoint s; ${update}; ${pick(random, ['release s', 'rollback to s'])}`,
    `select from ${table} where id = ${id} for ${pick(random, ['update', 'share', 'key share'])}`,
  ])
}

function chooseSchemaChange(random: Random): string {
  const table = pick(random, TABLES)
  return pick(random, [
    `vacuum full ${table}`,
    `cluster ${table} using ${table}_id`,
    `truncate roomy; ${fill('roomy')}`,
    `alter table ${pick(random, ['roomy', 'parted'])} drop if exists extra, add extra int default ${random(99)}`,
    'alter table roomy drop if exists extra',
    `alter table roomy alter ratio type ${pick(random, ['float4', 'float8'])}`,
    `do $$ begin execute format('alter type state rename value %L to %L', (enum_range(null::state))[1], 'v${random(1e9)}'); end $$`,
    `reindex table ${table}`,
  ])
}

/** The backup takes its snapshot, and then waits for the lock of this rewrite. */
const SLOW_REWRITE = 'cluster roomy using roomy_id; cluster packed using packed_id; select pg_sleep(2)'

/** Lock timeouts and deadlocks between the writers are expected. */
const ignoreConflict = (error: { code?: string }) => {
  if (!['55P03', '40P01', '40001'].includes(error.code ?? '')) throw error
  return false
}

/** Opens sessions whose transactions stay open for a random number of writes, often across several backups. */
async function openWriters(server: Cluster, random: Random) {
  const clients = await Promise.all([1, 2, 3, 4].map(() => connect(server.connection(DB))))
  for (const client of clients) await client.query(`set lock_timeout = 50; set synchronous_commit = off; commit; begin`)
  const write = async (client: Client, statements: string[]) => {
    for (const sql of statements)
      if (!(await client.query(sql).catch(ignoreConflict))) await client.query('rollback; begin')
  }
  // The pause spreads the writes over the backup.
  const chooseStep = () =>
    `select pg_sleep(${random(150) / 1000}); ${chooseWrite(random)}; ${pick(random, ['', '', '', 'commit; begin', 'commit; begin', 'rollback; begin'])}`
  return {
    write: () => Promise.all(clients.map((client) => write(client, Array.from({ length: random(5) }, chooseStep)))),
    commit: () => Promise.all(clients.map((client) => client.query('commit; begin'))),
    close: () => Promise.all(clients.map(closeSession)),
  }
}

async function createStandby(primary: Cluster): Promise<Cluster> {
  const [dir, port] = [await createAccessibleTempDir('holdfast-pg-'), await freePort(primary.address)]
  const standby = openCluster({ dir, address: primary.address, port, binDir: primary.binDir })
  onTestFinished(() => standby.destroy())
  await createPostgresDir(standby.socketDir, 0o755)
  await primary.basebackupTo(standby.dataDir, ['--write-recovery-conf', '--no-sync'])
  await appendFile(
    join(standby.dataDir, 'postgresql.conf'),
    `port = ${port}\nunix_socket_directories = '${standby.socketDir}'\n`,
  )
  await standby.start()
  return standby
}

/** Runs a primary, a standby and the writers. The backups read `source`. */
async function openSite(random: Random) {
  let [primary, standby] = [cluster, await createStandby(cluster)]
  let writers = await openWriters(primary, random)
  let readsStandby = false
  onTestFinished(async () => void (await writers.close()))
  const maintain = async (sql: string) => {
    const client = await connect(primary.connection(DB))
    await client.query('set lock_timeout = 100')
    await client
      .query(sql)
      .catch(ignoreConflict)
      .finally(() => closeSession(client))
  }
  const replayAll = async () => {
    // The commit flushes all earlier WAL.
    await primary.query("select pg_logical_emit_message(true, 'flush', '')")
    const [{ lsn } = {}] = await primary.query('select pg_current_wal_flush_lsn()::text as lsn')
    await until(async () => (await standby.query(`select where pg_last_wal_replay_lsn() >= '${lsn}'`)).length > 0, {
      timeoutMs: 60_000,
      label: 'replay',
    })
  }
  return {
    source: () => (readsStandby ? standby : primary),
    readsStandby: () => readsStandby,
    setSource(source: 'primary' | 'standby') {
      readsStandby = source === 'standby'
    },
    write: () => writers.write(),
    /** Without `truncate false`, the replay of a VACUUM could wait for the backup's locks. */
    vacuum: () =>
      maintain(`vacuum (${pick(random, ['freeze', 'analyze'])}, truncate ${!readsStandby}) ${pick(random, TABLES)}`),
    changeSchema: async (sql: string, delay = 0) => {
      await primary.query(`select pg_sleep(${delay / 1000})`)
      await maintain(sql)
    },
    commit: () => writers.commit(),
    replayAll,
    async restart() {
      await primary.stop(pick(random, ['fast', 'immediate']))
      await writers.close()
      await primary.start()
      writers = await openWriters(primary, random)
    },
    /** Stops the standby, so that the next failover loses transactions, whose IDs are then used again. */
    async disconnect() {
      await replayAll()
      await standby.stop()
      readsStandby = false
    },
    async failOver() {
      await primary.destroy()
      await writers.close()
      await standby.start()
      await standby.query('select pg_promote()')
      primary = standby
      standby = await createStandby(primary)
      writers = await openWriters(primary, random)
    },
  }
}

it.each([14, 15, 18, 19] as const)(
  'stores the rows of a plain pg_dump on PostgreSQL %i',
  { timeout: (MINUTES + 5) * 60_000 },
  async (version) => {
    const settings = { hot_standby_feedback: 'on', wal_keep_size: '256MB', wal_retrieve_retry_interval: '100ms' }
    await ensureToolbox({ only: PROGRAMS.filter(({ name }) => name === `postgres-${version}`) })
    await openLogicalCases({ version: version === 15 ? undefined : version, dbname: DB, settings })
    onTestFinished(closeLogicalCases)
    await cluster.query(SCHEMA, DB)
    const random = createRandom(SEED * 100 + version)
    const site = await openSite(random)
    const totals = {
      fulls: 0,
      deltas: 0,
      onStandby: 0,
      skippedPages: 0,
      readPages: 0,
      refused: 0,
      restarts: 0,
      failovers: 0,
      restores: 0,
    }
    let longestChain = 0
    /** The last backup, preceded by those that it builds on. */
    let chain: Manifest[] = []

    async function backUp(
      isFull: boolean,
      change = random(10) === 0 ? chooseSchemaChange(random) : undefined,
    ): Promise<void> {
      // On a standby, the replay of a schema change would wait for the backup, and the plain pg_dump for that replay.
      if (change) await site.commit()
      if (change && site.readsStandby()) await site.changeSchema(change).then(site.replayAll)
      const server = site.source()
      const asReader = {
        binDir: server.binDir,
        connection: (name?: string) => `${server.connection(name)} user=reader`,
      }
      const links = isFull || random(6) > 0 ? chain : chain.slice(0, 1 + random(chain.length))
      const backup = backUpAndCompare(
        asReader,
        DB,
        isFull ? { previous: links.at(-1) } : { base: links.at(-1) },
        random(2) ? { minParallelBytes: 64 * 1024 } : {},
      )
      const [result] = await Promise.all([
        backup.catch((error: unknown) =>
          change && hasErrorCode(error, 'SOURCE_LOCKED') ? undefined : Promise.reject(error),
        ),
        change && !site.readsStandby() ? site.changeSchema(change, random(2) * random(200)) : site.write(),
        random(3) === 0 && site.vacuum(),
      ])
      if (!result) return void totals.refused++
      const { manifest, differences, pages, driver } = result
      expect({ differences, violation: pages.violation }, JSON.stringify({ totals, pages })).toEqual({
        differences: [],
      })
      chain = isFull ? [manifest] : [...links, manifest]
      longestChain = Math.max(longestChain, chain.length - 1)
      totals[isFull ? 'fulls' : 'deltas']++
      totals.onStandby += Number(!isFull && site.readsStandby())
      totals.skippedPages += pages.skippedPages ?? 0
      totals.readPages += pages.readPages ?? 0
      if (isFull || totals.deltas % 50 !== 2) return
      expect((await restoreAndAsk(driver, manifest)).checks.filter(({ ok }) => !ok)).toEqual([])
      totals.restores++
    }

    const end = Date.now() + MINUTES * 60_000
    for (let round = 0; MINUTES > 0 ? Date.now() < end : round < ROUNDS; round++) {
      site.setSource(round % 6 === 1 || (round % 6 !== 3 && random(3) === 0) ? 'standby' : 'primary')
      const event = ['restart', 'none', 'failover', 'rewrite'][round % 6]
      if (event === 'failover') await site.disconnect()
      else await site.replayAll()
      await site.write()
      await backUp(true)
      for (let delta = 0; delta < (round % 6 > 3 ? 10 : 5) && chain.length > 0; delta++) {
        if (delta === 3 && event === 'restart') await site.restart().then(() => totals.restarts++)
        if (delta === 3 && event === 'failover') await site.failOver().then(() => totals.failovers++)
        await backUp(false, delta === 3 && event === 'rewrite' ? SLOW_REWRITE : undefined)
      }
    }
    expect(totals.skippedPages).toBeGreaterThan(totals.readPages)
    process.stdout.write(`PostgreSQL ${version}, seed ${SEED}: ${JSON.stringify({ ...totals, longestChain })}\n`)
  },
)
