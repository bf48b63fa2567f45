/** Times whole commands of the built package against `pg_dump` and `pg_restore`, and against an earlier build. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { until } from '../../src/util/concurrency/wait.ts'
import { run } from '../../src/util/process/run.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { type Cluster, createCluster } from '../toolbox/postgres.ts'
import { PROGRAMS } from '../toolbox/programs.ts'
import type { Bench } from './bench.ts'
import { type CpuBudget, measureCpuBudget } from './cpu-budget.ts'
import { openDistantS3 } from './distant-s3.ts'
import { type InstalledPackage, installPackage, startHoldfastUp } from './installation.ts'
import { DATABASE } from './names.ts'
import { measureInRounds, type Samples, type Variant } from './rounds.ts'
import { buildBytesRow, buildComparisonRow, median, round } from './rows.ts'
import { DURABLE_SETTINGS } from './server-restore.ts'
import { createKeys } from '../installation.ts'

export const SPEED_PARTS = ['speed-backup', 'speed-restore']
const COPY = 'restored'
const EARLIER = 'the build of --baseline'

/** The default `--size` produces 4 million orders, and a database of 1.7 GB. */
export const ORDERS_PER_BYTE = 4e-3

/** Returns the SQL that creates and fills `customers`, `orders` and `events`. */
export const createTablesSql = (orders: number, customers = Math.ceil(orders / 10)) => `
  create table customers as select n as id, md5(n::text)::uuid as token, 'user' || n || '@example.org' as email,
    now() - n * interval '17 seconds' as created,
    jsonb_build_object('plan', n % 4, 'tags', jsonb_build_array(md5((n * 3)::text), n % 97)) as settings
    from generate_series(1, ${customers}) n;
  create table orders as select n::bigint as id, 1 + (hashint4(n) & 2147483647) % ${customers} as customer,
    (n % 100000 / 100.0)::numeric(12, 2) as total, 'paid'::text as status, now() - n * interval '3.1 seconds' as created,
    now() - n * interval '2.9 seconds' as updated, md5(n::text) || repeat(' deliver to door ' || n % 9973, 5) as note
    from generate_series(1, ${orders}) n;
  create table events as select n::bigint as id, 1 + n % ${orders} as order_id, md5(n::text)::uuid as request,
    random() as score, now() - n * interval '1.7 seconds' as at,
    jsonb_build_object('kind', n % 23, 'path', '/orders/' || n) as data from generate_series(1, ${orders}) n;
  alter table customers add primary key (id), add unique (email);
  alter table orders add primary key (id), add foreign key (customer) references customers;
  create index on orders (customer);
  alter table events add primary key (id), add foreign key (order_id) references orders;
  create index on events (at)`

/** A command of Holdfast, with its budget and its stored bytes in each round. */
type MeasuredCommand = Variant & { budgets: CpuBudget[]; storedBytes: number[] }
type Build = Awaited<ReturnType<typeof startBuild>>
type SpeedBench = Bench & { cluster: Cluster; current: Build; earlier?: Build }

export async function benchSpeed(bench: Bench, selected: readonly string[]): Promise<void> {
  const holdfast = await installPackage(bench)
  const { keys } = await createKeys(bench.dir)
  const cluster = await createSource(bench)
  const current = await startBuild(bench, 'current', { holdfast, keys, cluster })
  const earlier = bench.baseline
    ? await startBuild(bench, 'earlier', { holdfast: bench.baseline, keys, cluster })
    : undefined
  if (!earlier) bench.say('to compare CPU time, memory and bytes with another build, add --baseline PATH')

  // The first backups warm the caches, and are the input of the restores.
  const speed = { ...bench, cluster, current, earlier }
  await dumpWithStockTool(speed)
  for (const build of [current, earlier]) for (const source of ['shop', 'small']) await build?.run('backup', source)
  if (selected.includes('speed-restore')) {
    // The bucket gets its own installation, because every repository adds to the time and memory of a run.
    const repository = (await (await openDistantS3(bench)).create('distant')).holdfast
    await benchRestores(speed, await startBuild(bench, 'distant', { holdfast, keys, cluster, repository }))
  }
  if (selected.includes('speed-backup')) await benchBackups(speed)
}

async function createSource({ dir, cleanup, say, signal, size }: Bench): Promise<Cluster> {
  await ensureToolbox({ only: PROGRAMS.filter(({ name }) => name === 'postgres-18'), progress: say, signal })
  const settings = { ...DURABLE_SETTINGS, max_connections: '100', dynamic_shared_memory_type: 'posix' }
  const cluster = await createCluster({ version: 18, dir: join(dir, 'server'), dbname: DATABASE, settings })
  cleanup.add(() => cluster.destroy())

  say('filling the databases')
  await cluster.query('create database small')
  await cluster.query(createTablesSql(1000), 'small')
  for (const sql of [createTablesSql(Math.ceil(size * ORDERS_PER_BYTE)), 'vacuum (freeze, analyze)', 'checkpoint'])
    await cluster.query(sql, DATABASE)
  const [row] = await cluster.query(`select pg_database_size('${DATABASE}') / 1000000 as mb`)
  say(`the database has ${row?.['mb']} MB`)
  return cluster
}

async function startBuild(
  bench: Bench,
  build: string,
  {
    holdfast,
    keys,
    cluster,
    repository,
  }: Omit<InstalledPackage, 'connection'> & { cluster: Cluster; repository?: object },
) {
  const source = (database: string) => ({
    driver: 'postgres-logical',
    connection: cluster.connection(database),
    binDir: cluster.binDir,
    repository: 'hot',
  })
  const config = {
    ...keys,
    repositories: { hot: repository ?? { type: 'folder', path: join(bench.dir, `${build}-repository`) } },
    servers: { target: { connection: cluster.connection('postgres') } },
    sources: { shop: source(DATABASE), small: source('small') },
  }
  const up = await startHoldfastUp(bench, holdfast, { name: build, config, args: ['--no-schedules'] })

  function measure(name: string, args: string[], hooks: Pick<Variant, 'before' | 'after'> = {}): MeasuredCommand {
    const budgets: CpuBudget[] = []
    const storedBytes: number[] = []
    const runCommand = async () => storedBytes.push((await up.run<{ storedBytes: number }>(...args)).storedBytes)
    const run = async () =>
      budgets.push(await measureCpuBudget({ worker: up.pid, server: cluster.pid as number }, runCommand))
    return { name: `${build} ${name}`, run, budgets, storedBytes, ...hooks }
  }
  return { run: up.run, measure }
}

const runStockTool = ({ cluster, signal }: SpeedBench, name: string, database: string, ...args: string[]) =>
  run({ program: join(cluster.binDir, name), args: ['-j2', '-d', cluster.connection(database), ...args] }, { signal })

const dumpWithStockTool = (bench: SpeedBench) =>
  runStockTool(bench, 'pg_dump', DATABASE, '-Fd', '-Z', 'zstd', '-f', join(bench.dir, 'dump'))

const measureAll = ({ cluster, ...bench }: SpeedBench, variants: (Variant | undefined)[]) =>
  measureInRounds(
    variants.flatMap((variant) => variant ?? []),
    { ...bench, warm: false, servers: () => [cluster.pid as number] },
  )

const measureBoth = ({ current, earlier }: SpeedBench, ...command: Parameters<Build['measure']>) =>
  [current.measure(...command), earlier?.measure(...command)] as const

async function benchBackups(bench: SpeedBench): Promise<void> {
  const stock: Variant = {
    name: 'pg_dump -Fd -j2 -Z zstd',
    before: () => rm(join(bench.dir, 'dump'), { recursive: true }),
    run: () => dumpWithStockTool(bench),
  }
  const [full, earlier] = measureBoth(bench, 'full backup', ['backup', 'shop', '--kind', 'full'])
  const samples = await measureAll(bench, [stock, full, earlier])
  for (const command of [full, earlier]) addTime(bench, samples, [command, stock], 1.2)
  await addReadRows(bench)
  if (!earlier) return

  const listCpu = ({ budgets }: MeasuredCommand) =>
    budgets.map(({ worker, command, temporal }) => worker + command + temporal)
  const label = (name: string, limit: string) => ({ name: `${name} of the full backup`, against: EARLIER, limit })
  bench.add(
    buildComparisonRow(label('CPU time', 'worker, command and Temporal'), listCpu(full), listCpu(earlier), {
      factor: 0.4,
    }),
  )
  bench.add(buildBytesRow(label('stored bytes', 'the compression level'), full.storedBytes, earlier.storedBytes, 1.05))
  addMemory(bench, [full, earlier], 1.1)
  await benchScatteredUpdates(bench)

  const before = () => bench.cluster.query('update orders set total = total + 1 where id = 1', DATABASE)
  const others = [
    measureBoth(bench, 'delta of one row', ['backup', 'shop'], { before }),
    measureBoth(bench, 'backup of a small database', ['backup', 'small', '--kind', 'full']),
    measureBoth(bench, 'verification of a small database', ['verify', 'small', '--depth', 'full']),
  ]
  for (const pair of others) addTime(bench, await measureAll(bench, [...pair]), pair, 1)
}

/** Counts the rows of `orders` that the server reads for one full backup, by the server's own statistics. */
async function addReadRows({ cluster, current, add, size, signal }: SpeedBench): Promise<void> {
  // A session reports its reads when it ends.
  const sessionsSql = `select from pg_stat_activity where datname = '${DATABASE}' and backend_type = 'client backend'`
  const countReads = async () => {
    const haveEnded = async () => (await cluster.query(sessionsSql, 'postgres')).length === 0
    await until(haveEnded, { timeoutMs: 60_000, label: 'the sessions of the backup to end', signal })
    const [row] = await cluster.query(`select seq_tup_read from pg_stat_user_tables where relname = 'orders'`, DATABASE)
    return Number(row?.['seq_tup_read'])
  }
  const before = await countReads()
  await current.run('backup', 'shop', '--kind', 'full')
  const value = round(((await countReads()) - before) / Math.ceil(size * ORDERS_PER_BYTE), 2)
  const labels = { name: 'reads of each row in a full backup', against: "the server's statistics", limit: 'the scans' }
  add({ ...labels, value, goal: 1, goalText: '1' })
}

/** In each round, both builds take a full backup, and then a delta of the same 0.5 % of updated rows. */
async function benchScatteredUpdates(bench: SpeedBench): Promise<void> {
  let deltas = 0
  async function before(): Promise<void> {
    if (deltas++ % 2 === 1) return
    for (const build of [bench.current, bench.earlier]) await build?.run('backup', 'shop', '--kind', 'full')
    const where = `where (hashint8(id + ${deltas} * 1000000007::int8) & 2147483647) % 200 = 0`
    const updates = `update customers set created = now() ${where}; update orders set total = total + 1 ${where};
      update events set score = random() ${where}`
    for (const sql of [updates, 'vacuum', 'checkpoint']) await bench.cluster.query(sql, DATABASE)
  }
  const pair = measureBoth(bench, 'delta after scattered updates', ['backup', 'shop'], { before })
  addTime(bench, await measureAll(bench, [...pair]), pair, 0.85)
}

async function benchRestores(bench: SpeedBench, withS3: Build): Promise<void> {
  const { cluster } = bench
  const after = () => cluster.query(`drop database ${COPY}`)
  const stock: Variant = {
    name: 'pg_restore -j2 and ANALYZE',
    async run() {
      await cluster.query(`create database ${COPY}`)
      await runStockTool(bench, 'pg_restore', COPY, '--exit-on-error', join(bench.dir, 'dump'))
      await cluster.query('analyze', COPY)
    },
    after,
  }
  const destination = ['--server', 'target', '--into', COPY]
  const restores = measureBoth(bench, 'restore to a server', ['restore', 'shop', ...destination], { after })
  const verifications = measureBoth(bench, 'full verification', ['verify', 'shop', '--depth', 'full'])
  const distant = withS3.measure('restore from S3 with latency', ['restore', 'shop', ...destination], { after })
  await withS3.run('backup', 'shop')

  const samples = await measureAll(bench, [stock, ...restores, distant, ...verifications])
  for (const command of restores) addTime(bench, samples, [command, stock], 1.35)
  for (const command of verifications) addTime(bench, samples, [command, stock], 1.25)
  addTime(bench, samples, [distant, restores[0]], 1.15)
  for (const pair of [restores, verifications]) addMemory(bench, pair)
}

function addTime(
  bench: Bench,
  { seconds, busy }: Samples,
  [command, against]: readonly [MeasuredCommand | undefined, Variant | undefined],
  factor: number,
): void {
  if (!command || !against) return
  const used = (part: keyof CpuBudget) => round(median(command.budgets.map((budget) => budget[part])), 2)
  const countCores = ({ name }: Variant) => round(median(busy[name] ?? []), 2)
  const limit = [
    `${countCores(command)} busy cores against ${countCores(against)}. CPU seconds: server ${used('server')}`,
    `programs ${used('programs')}, command ${used('command')}, Temporal ${used('temporal')}`,
    `worker ${used('worker')} (main thread ${used('mainThread')}, busiest thread ${used('busiestThread')})`,
  ].join(', ')
  const labels = { name: command.name, against: against.name, limit }
  bench.add(buildComparisonRow(labels, seconds[command.name] ?? [], seconds[against.name] ?? [], { factor }))
}

function addMemory(bench: Bench, [current, earlier]: ReturnType<typeof measureBoth>, factor = 1.25): void {
  const listBytes = ({ budgets }: MeasuredCommand) => budgets.map(({ peakMb }) => peakMb * 1e6)
  const labels = {
    name: `peak memory of the ${current.name}`,
    against: EARLIER,
    limit: 'the worker and its Node children',
  }
  if (earlier) bench.add(buildBytesRow(labels, listBytes(current), listBytes(earlier), factor))
}
