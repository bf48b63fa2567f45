/**
 * Measures the update and the promotion of a warm standby against `pg_restore -j2`. It has one round, and Holdfast has
 * no superuser.
 */
import { statfs } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import pg from 'pg'
import type { WarmStandbyPromotion, WarmStandbyUpdate } from '../../src/contract/warm-standby.ts'
import { run } from '../../src/util/process/run.ts'
import { createCleanup } from '../quickstart/stack.ts'
import { type Cluster, createCluster, createPostgresDir, POSTGRES_BIN } from '../toolbox/postgres.ts'
import { startTemporal } from '../toolbox/temporal.ts'
import { type Bench, raceWithAbort } from './bench.ts'
import { type ConfiguredHoldfast, configureHoldfast, installPackage } from './installation.ts'
import { DATABASE } from './names.ts'
import { readResidentMb } from './processes.ts'
import { createDumpWorkload } from './restic-workloads.ts'
import { buildComparisonRow, round } from './rows.ts'
import { DURABLE_SETTINGS } from './server-restore.ts'
import { createKeys } from '../installation.ts'

const SOURCE = 'orders'
const BACKUPS_PER_DAY = 96
const POLL_MS = 50
const MAX_RESIDENT_MB = 250
/** A fifth of the bytes that an update with deleted rows read at 1 GB before the standby had a key index. */
const MAX_READ_MB = 30
/**
 * The disk space for the source, the standby, the verification, their WAL and the repository, as a multiple of
 * `--size`.
 */
const DISK_FACTOR = 6

/** The workload's events refer to the orders from 0, and its orders to the customers from 0 to 100,000. */
const SCHEMA_SQL = `create role app login; create role backup login bypassrls in role pg_read_all_data;
  insert into orders (id, customer) values (0, 0);
  create table customers (id int primary key); insert into customers select generate_series(0, 100000);
  alter table orders add foreign key (customer) references customers;
  alter table events add foreign key (order_id) references orders;
  create table audit (order_id bigint primary key);
  create function log_order() returns trigger language plpgsql as $$ begin insert into public.audit values (new.id); return new; end $$;
  create trigger log_order after insert on orders for each row execute function log_order();
  alter table orders enable row level security;
  create policy paid_orders on orders using (status = 'paid');
  alter database ${DATABASE} owner to app; alter function log_order owner to app;
  ${['customers', 'orders', 'events', 'audit'].map((table) => `alter table ${table} owner to app`).join('; ')}`

const SCATTERED_ROWS = 50
/** Selects rows of `events` at equal distances. Each `phase` between 0 and 1 selects other rows. */
const formatScatteredRows = (phase: number): string =>
  `id = any(array(select ((n - ${phase}) * (select max(id) from events) / ${SCATTERED_ROWS})::bigint from generate_series(1, ${SCATTERED_ROWS}) n))`
const formatUpdateSql = (phase: number): string =>
  `update events set at = at + interval '1 second' where ${formatScatteredRows(phase)}`
const MIXED_SQL = `${formatUpdateSql(0.5)}; delete from events where ${formatScatteredRows(0.75)};
  insert into events select -id, order_id, at, payload from events where id between 1 and ${SCATTERED_ROWS}`

interface MeasuredStandby {
  /** The first load, and the updates after scattered changes without and with deleted rows. */
  reads: Record<'load' | 'updates' | 'mixed', WarmStandbyUpdate>
  /** The update that applied the difference. */
  update: WarmStandbyUpdate
  /** The seconds from the start of the promote command until the first write, and until its end. */
  promotion: { firstWrite: number; total: number }
  /** The peak resident memory of the data worker in MB, since its start, after each step. */
  peakMb: { load: number; difference: number; promotion: number }
}

export async function benchWarmStandby(bench: Bench): Promise<void> {
  const { bavail, bsize } = await statfs(bench.dir)
  const [free, needed] = [bavail * bsize, DISK_FACTOR * bench.size].map((bytes) => round(bytes / 1e9, 1)) as [
    number,
    number,
  ]
  if (free < needed)
    throw new Error(`The benchmark of the warm standby needs ${needed} GB in ${bench.dir}, but ${free} GB are free`)
  const command = await installPackage(bench)

  const cleanup = createCleanup()
  bench.cleanup.add(() => cleanup.end())
  const dir = await createPostgresDir(join(bench.dir, 'tenth'), 0o755)
  const tenth = await measureStandby({ ...bench, dir, cleanup, size: bench.size / 10 }, command)
  await cleanup.end()

  const dumpFile = join(bench.dir, 'plain.dump')
  const full = await measureStandby(bench, command, dumpFile)
  bench.say('running pg_restore -j2')
  await full.server.query(`drop database ${DATABASE} with (force)`)
  await full.server.query(`create database ${DATABASE}`)
  await flush(bench, full.server)
  const from = performance.now()
  await runClient(bench, full.server, 'pg_restore', ['-j2', '--exit-on-error', dumpFile])
  report(bench, full, tenth, secondsSince(from))
}

const secondsSince = (from: number): number => round((performance.now() - from) / 1000, 2)

const runClient = ({ signal }: Bench, cluster: Cluster, program: string, args: string[]) =>
  run({ program: join(POSTGRES_BIN, program), args: ['-d', cluster.connection(DATABASE), ...args] }, { signal })

/** Writes pending data to disk, so that the next measurement does not wait for it. */
async function flush({ dir, signal }: Bench, server: Cluster): Promise<void> {
  await server.query('checkpoint')
  await run({ program: 'sync', args: ['--file-system', dir] }, { signal })
}

/**
 * Loads a standby, applies the changes of 15 minutes and scattered changes, stops the source, and promotes. With
 * `dumpFile`, also dumps the same data there.
 */
async function measureStandby(
  bench: Bench,
  command: string,
  dumpFile?: string,
): Promise<MeasuredStandby & { server: Cluster }> {
  const { dir, say, signal, cleanup } = bench
  const workload = await createDumpWorkload(bench)
  const { cluster: source } = workload.data as { cluster: Cluster }
  await workload.reset()
  await raceWithAbort(source.query(SCHEMA_SQL, DATABASE), signal)
  await source.query('vacuum freeze analyze customers, audit', DATABASE)
  const server = await createCluster({ dir: join(dir, 'standby'), settings: DURABLE_SETTINGS })
  cleanup.add(() => server.destroy())
  await server.query('create role app login; create role admin login createdb createrole in role app')
  const { holdfast, workerPid } = await startHoldfast(bench, command, source, server)
  const readPeak = () => readResidentMb(workerPid, 'VmHWM')

  say('taking a backup, verifying it from scratch, and loading the standby')
  const first = await backUp(holdfast, '--verify', 'full')
  say(`the load ${describeReads(first)}`)
  const load = readPeak()
  const applyChanges = async (name: string) => {
    await flush(bench, server)
    const update = await backUp(holdfast)
    if (update.method !== 'difference' || !update.isVerified)
      throw new Error(`The update has not applied and verified a difference: ${JSON.stringify(update)}`)
    say(`the difference after ${name} ${describeReads(update)}`)
    return update
  }
  await workload.advanceDay?.(1, BACKUPS_PER_DAY)
  const update = await applyChanges('15 minutes')
  await source.query(formatUpdateSql(0.25), DATABASE)
  const updates = await applyChanges('scattered updates')
  await source.query(MIXED_SQL, DATABASE)
  const mixed = await applyChanges('scattered updates, inserts and deletes')
  const difference = readPeak()

  if (dumpFile) await runClient(bench, source, 'pg_dump', ['-Fc', '-Z0', '-f', dumpFile])
  await source.destroy()
  await flush(bench, server)
  const promotion = await measurePromotion(holdfast, server)
  say(`promotion: ${describePromotion({ update, promotion })}`)
  return {
    server,
    update,
    promotion,
    reads: { load: first, updates, mixed },
    peakMb: { load, difference, promotion: readPeak() },
  }
}

/** Starts Temporal and two workers. As in the memory benchmarks, the measured worker has only the role `data`. */
async function startHoldfast(bench: Bench, command: string, source: Cluster, server: Cluster) {
  const { dir, cleanup } = bench
  const temporal = await startTemporal()
  cleanup.add(() => temporal.stop())
  const connect = ({ address, port }: Cluster, user: string, database: string) =>
    `host=${address} port=${port} user=${user} dbname=${database}`
  const holdfast = await configureHoldfast(bench, command, 'holdfast', {
    temporal: { address: temporal.address },
    repositories: { hot: { type: 'folder', path: join(dir, 'repository') } },
    ...(await createKeys(dir)).keys,
    servers: { dr: { connection: connect(server, 'admin', 'postgres') } },
    sources: {
      [SOURCE]: {
        driver: 'postgres-logical',
        connection: connect(source, 'backup', DATABASE),
        repository: 'hot',
        scratchDir: await createPostgresDir(join(dir, 'scratch'), 0o755),
        rolePasswords: false,
        warmStandby: { server: 'dr' },
      },
    },
  })
  await holdfast.run('apply', '--no-schedules')
  const startWorker = (role: string) => holdfast.start(['worker', '--roles', role], 'is connected to')
  await startWorker('control')
  return { holdfast, workerPid: (await startWorker('data')).pid }
}

/** Takes a backup, and waits for the update that it has started. */
async function backUp(holdfast: ConfiguredHoldfast, ...args: string[]): Promise<WarmStandbyUpdate> {
  const { workflowId } = await holdfast.run<{ workflowId: string }>('backup', SOURCE, '--detach', ...args)
  await holdfast.run('run', 'follow', workflowId)
  return holdfast.run('run', 'follow', `${workflowId}/warm-standby`)
}

async function measurePromotion(holdfast: ConfiguredHoldfast, server: Cluster): Promise<MeasuredStandby['promotion']> {
  const from = performance.now()
  let hasEnded = false
  const promote = async () => {
    await holdfast.run<WarmStandbyPromotion>('warm-standby', 'promote', SOURCE, '--confirm', SOURCE).finally(() => {
      hasEnded = true
    })
    return secondsSince(from)
  }
  const poll = async () => {
    for (; ; await delay(POLL_MS)) {
      const isLastAttempt = hasEnded
      try {
        await insertOrder(server)
        return secondsSince(from)
      } catch (error) {
        if (isLastAttempt) throw error
      }
    }
  }
  const [total, firstWrite] = await Promise.all([promote(), poll()])
  return { firstWrite, total }
}

/** Commits a write as the application. It fires the trigger, and is checked by a foreign key. */
async function insertOrder({ address, port }: Cluster): Promise<void> {
  const client = new pg.Client({ host: address, port, user: 'app', database: DATABASE })
  client.on('error', () => {})
  try {
    await client.connect()
    await client.query('insert into orders (id, customer) values (-1, 1)')
  } finally {
    await client.end()
  }
}

const toReadMb = ({ readBytes = Number.NaN }: WarmStandbyUpdate): number => round(readBytes / 1e6, 1)
const describeReads = (update: WarmStandbyUpdate): string => `read ${toReadMb(update)} MB in ${update.seconds} s`

const describePromotion = ({ update, promotion }: Pick<MeasuredStandby, 'update' | 'promotion'>): string =>
  `first write after ${promotion.firstWrite} s, estimated ${update.promotionSeconds} s; the command ended after ${promotion.total} s`

function report({ add }: Bench, full: MeasuredStandby, tenth: MeasuredStandby, restoreSeconds: number): void {
  const compare = (name: string, seconds: number, against: string, baseline: number, factor: number, limit: string) =>
    add(buildComparisonRow({ name: `warm standby, ${name}`, against, limit }, [seconds], [baseline], { factor }))
  const { update, promotion, peakMb } = full
  const restore = 'pg_restore -j2 from a local file'
  const rows = `${update.deleted} rows deleted and ${update.inserted} inserted; ${tenth.update.seconds} s at a tenth of the size`
  compare('verifying a backup', update.seconds, restore, restoreSeconds, 0.15, rows)
  compare(
    'from the command to the first write',
    promotion.firstWrite,
    restore,
    restoreSeconds,
    0.05,
    describePromotion(full),
  )
  const small = `at a tenth of the size: ${describePromotion(tenth)}`
  compare(
    'promotion by size',
    promotion.firstWrite,
    'the promotion of a tenth of the size',
    tenth.promotion.firstWrite,
    2,
    small,
  )
  add({
    name: `warm standby, MB read for ${SCATTERED_ROWS} updates, inserts and deletes each`,
    against: 'no baseline; the stored bytes that the update reports',
    value: toReadMb(full.reads.mixed),
    goal: MAX_READ_MB,
    goalText: `${MAX_READ_MB} MB`,
    limit: `it took ${full.reads.mixed.seconds} s; the updates alone ${describeReads(full.reads.updates)}; the load ${describeReads(full.reads.load)}`,
  })
  add({
    name: 'warm standby, peak resident memory of the data worker in MB',
    against: 'no baseline; the peak that the kernel reports for the worker process',
    value: peakMb.promotion,
    goal: MAX_RESIDENT_MB,
    goalText: `${MAX_RESIDENT_MB} MB`,
    limit: `${peakMb.load} MB after the first backup, its verification and the load; ${peakMb.difference} MB after the difference`,
  })
}
