/** Times the preview of an undo for mistakes of several sizes, and the search of the WAL against `pg_waldump`. */
import { mkdir, readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import type { RestoreReport } from '../../src/contract/results.ts'
import type { WalSearch } from '../../src/contract/undo.ts'
import { queryValue } from '../../src/postgres/connection/client.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { run } from '../../src/util/process/run.ts'
import { type Cluster, createCluster } from '../toolbox/postgres.ts'
import type { Bench } from './bench.ts'
import { measureCpuBudget } from './cpu-budget.ts'
import { installPackage, startHoldfastUp } from './installation.ts'
import { DATABASE } from './names.ts'
import { formatBusyCores, measureInRounds, type Variant } from './rounds.ts'
import { buildBytesRow, buildComparisonRow } from './rows.ts'
import { createTablesSql, ORDERS_PER_BYTE } from './speed.ts'
import { createKeys } from '../installation.ts'

export const UNDO_PARTS = ['undo', 'undo-search']
const SMALL = 'small'

/** These tables take 50 MB. */
const SMALL_TABLES_SQL = ['contacts', 'notes', 'visits', 'tasks']
  .map(
    (name) =>
      `create table ${name} as select n as id, repeat(md5(n::text), 5) as text from generate_series(1, 50000) n; alter table ${name} add primary key (id)`,
  )
  .join('; ')

type UndoBench = Bench & { cluster: Cluster; keys: Awaited<ReturnType<typeof createKeys>>['keys'] }
type Build = Awaited<ReturnType<typeof startBuild>>

export async function benchUndo(given: Bench, selected: readonly string[]): Promise<void> {
  const settings = { max_slot_wal_keep_size: '8GB', max_wal_size: '2GB', full_page_writes: 'on' }
  const cluster = await createCluster({ dir: join(given.dir, 'server'), dbname: DATABASE, settings })
  given.cleanup.add(() => cluster.destroy())
  const bench = { ...given, cluster, ...(await createKeys(given.dir)) }
  await cluster.query(`create database ${SMALL}`)
  await cluster.query(SMALL_TABLES_SQL, SMALL)
  if (selected.includes('undo'))
    for (const sql of [createTablesSql(countEvents(bench)), 'vacuum (freeze, analyze)', 'checkpoint'])
      await cluster.query(sql, DATABASE)

  const current = await startBuild(bench, 'current', await installPackage(bench))
  if (selected.includes('undo')) await benchRepair(bench, current)
  if (selected.includes('undo-search')) await benchSearch(bench, current)
}

async function startBuild(bench: UndoBench, name: string, holdfast: string) {
  const { cluster, keys, dir } = bench
  const scratchDir = join(dir, `${name}-scratch`)
  const path = join(dir, `${name}-repository`)
  await mkdir(scratchDir)
  const common = { repository: 'hot', binDir: cluster.binDir, scratchDir }
  const physical = {
    driver: 'postgres-physical',
    engine: 'basebackup',
    startFast: true,
    wal: { archive: name, stream: true },
  }
  const config = {
    ...keys,
    repositories: { hot: { type: 'folder', path } },
    archives: { [name]: { repository: 'hot' } },
    sources: {
      server: { ...common, ...physical, connection: cluster.connection('postgres') },
      shop: { ...common, driver: 'postgres-logical', walSource: 'server', connection: cluster.connection(DATABASE) },
      [SMALL]: { ...common, driver: 'postgres-logical', walSource: 'server', connection: cluster.connection(SMALL) },
    },
  }
  const up = await startHoldfastUp(bench, holdfast, { name, config })
  await up.waitForLog('the first backups', (log) => log.includes('The first backups '))
  return { ...up, holdfast, scratchDir, path, configFile: join(dir, name, 'holdfast.yaml') }
}

const countEvents = ({ size }: Bench): number => Math.round(size * ORDERS_PER_BYTE)

/** Returns a variant that previews the return of `rows` events, and records the peak memory of the worker. */
function previewUndo({ cluster }: UndoBench, build: Build, name: string, rows: number, ...options: string[]) {
  const bytes: number[] = []
  let instance = ''
  const preview = async () => {
    const result = await build.run<RestoreReport>('restore', 'shop', '--table', 'events', ...options)
    const [{ counts, rowChanges } = {}] = result.tables ?? []
    if (!result.undo || (rowChanges?.returned ?? counts?.restored) !== rows) throw new Error(JSON.stringify(result))
    instance = result.instance
  }
  const variant: Variant = {
    name,
    async run() {
      const server = Number.parseInt(await readFile(join(cluster.dataDir, 'postmaster.pid'), 'utf8'), 10)
      bytes.push((await measureCpuBudget({ worker: build.pid, server }, preview)).peakMb * 1e6)
    },
    // The kept changes would save the next round its replay.
    async after() {
      await build.run('instance', 'discard', 'shop', instance)
      for (const entry of await readdir(build.scratchDir))
        if (entry.startsWith('pitr-undo')) await rm(join(build.scratchDir, entry), { recursive: true })
    },
  }
  return { ...variant, bytes }
}

async function benchRepair(bench: UndoBench, current: Build): Promise<void> {
  const { cluster, baseline } = bench
  const events = countEvents(bench)
  const compare = async (measured: Variant, other: Variant, factor?: number) => {
    const samples = await measureInRounds([measured, other], { ...bench, warm: false })
    const { name } = measured
    const labels = { name, against: other.name, limit: formatBusyCores(samples, name, bench.cores) }
    if (factor)
      bench.add(buildComparisonRow(labels, samples.seconds[name] ?? [], samples.seconds[other.name] ?? [], { factor }))
    return labels
  }
  const readNextXid = async () =>
    Number(await queryValue(cluster.connection(DATABASE), 'select pg_snapshot_xmax(pg_current_snapshot())::text'))
  // Returns the options that name the transactions of a mistake.
  const makeMistake = async (sql: string) => {
    const first = await readNextXid()
    await cluster.query(sql, DATABASE)
    return ['--undo', `${first}..${(await readNextXid()) - 1}`]
  }
  const scattered = (rows: number, offset: number) =>
    `select n * ${Math.floor(events / rows)} - ${offset} from generate_series(1, ${rows}) n`

  const earlier = baseline && (await startBuild(bench, 'earlier', baseline))
  await makeMistake(`delete from events where id in (${scattered(100, 0)})`)
  if (earlier) {
    const other = previewUndo(bench, earlier, 'the build of --baseline', 100)
    await compare(previewUndo(bench, current, 'preview for 100 rows', 100), other, 0.4)
    await earlier.stop({ graceMs: 60_000 })
  } else bench.say('to compare the preview with another build, add --baseline PATH')

  const single = await makeMistake(`delete from events where id in (${scattered(1000, 1)})`)
  const loop = await makeMistake(`do $$ declare next int8; begin for next in ${scattered(1000, 2)}
    loop delete from events where id = next; commit; end loop; end $$`)
  await compare(
    previewUndo(bench, current, 'preview for 1,000 transactions', 1000, ...loop),
    previewUndo(bench, current, 'one transaction of 1,000 rows', 1000, ...single),
    3,
  )

  // By default, these are 20,000 rows and 2 million.
  const [few, many] = [events / 200, events / 2]
  const remove = (rows: number) =>
    makeMistake(`delete from events where id in (select id from events order by id limit ${rows})`)
  const small = previewUndo(bench, current, `${few} rows`, few, ...(await remove(few)))
  const large = previewUndo(bench, current, `preview for ${many} rows`, many, ...(await remove(many)))
  const labels = await compare(large, small)
  bench.add(
    buildBytesRow({ ...labels, name: `peak memory of the worker for ${many} rows` }, large.bytes, small.bytes, 1.25),
  )
}

/** Each transaction updates a row of the searched table and one of another, and inserts a third. */
const TRAFFIC_SQL = `do $$ begin for n in 1..50000 loop
  update notes set text = repeat(md5(text), 5) where id = n; update tasks set text = repeat(md5(text), 5) where id = n;
  insert into log (text) values (repeat(md5(n::text), 10)); commit; end loop; end $$`

const STOCK_SEARCH = `set -e; mkdir "$1"; cd "$1"
find "$2" -type f -name '*.zst.age' | grep -E '/[0-9A-F]{24}/[^/]*$' |
  xargs -P 4 -I {} sh -c 'name=\${1%/*}; age -d -i "$0" "$1" | zstd -qd > \${name##*/}' "$3" {}
"$4" $(ls | sed -n '1p;$p') > /dev/null; rm -r "$1"`

async function benchSearch(bench: UndoBench, build: Build): Promise<void> {
  const { cluster, signal, keys } = bench
  const ask = <T>(sql: string) => queryValue<T>(cluster.connection(SMALL), sql)
  const start = await ask('select pg_current_wal_lsn()')
  await cluster.query('create table log (id bigserial primary key, text text)', SMALL)

  async function writeWal(bytes: number): Promise<void> {
    while (await ask(`select pg_current_wal_lsn() - '${start}' < ${bytes}`))
      for (const sql of [TRAFFIC_SQL, 'vacuum notes, tasks', 'checkpoint']) await cluster.query(sql, SMALL)
    const isStored = `select bool_and(write_lsn > '${await ask('select pg_switch_wal()')}') from pg_stat_replication`
    await until(() => ask(isStored), { timeoutMs: 600_000, everyMs: 500, label: 'the WAL', signal })
  }
  async function search(): Promise<void> {
    const args = [
      '-f',
      '%M',
      build.holdfast,
      '--config',
      build.configFile,
      '--json',
      'point',
      'history',
      SMALL,
      'notes',
    ]
    const { stdout, stderr } = await run({ program: 'time', args }, { signal })
    const { bytes, isComplete } = JSON.parse(stdout).wal as WalSearch
    if (!isComplete) throw new Error(stdout)
    bench.say(
      `searched ${Math.round(bytes / 1e6)} MB, with a peak memory of ${Math.round(Number(stderr.trim().split('\n').at(-1)) / 1000)} MB`,
    )
  }
  await writeWal(bench.size / 4)
  await search()
  await writeWal(bench.size)

  const paths = [
    join(bench.dir, 'fetched'),
    join(build.path, 'holdfast/wal'),
    keys.encryption.identityFile,
    join(cluster.binDir, 'pg_waldump'),
  ]
  const stock = {
    name: 'age, zstd and pg_waldump',
    run: () => run({ program: 'sh', args: ['-c', STOCK_SEARCH, 'sh', ...paths] }, { signal }),
  }
  const name = 'search of the WAL'
  const samples = await measureInRounds([{ name, run: search }, stock], { ...bench, warm: false })
  const labels = { name, against: stock.name, limit: formatBusyCores(samples, name, bench.cores) }
  bench.add(buildComparisonRow(labels, samples.seconds[name] ?? [], samples.seconds[stock.name] ?? [], { factor: 1.5 }))
}
