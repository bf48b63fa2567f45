/**
 * Tests failback on a real failover group across consecutive failovers: lost writes are counted, and then the old
 * primary becomes a standby.
 */
import { readdir, readFile, rename, rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import pg from 'pg'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { OS_USER, POSTGRES_BIN, createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { connect } from '../support/session.ts'
import { readCanary, writeCanary } from '../../src/failover/checks/canary.ts'
import { readSiteControlData } from '../../src/failover/control-data.ts'
import { fenceSite } from '../../src/failover/fence/fence-site.ts'
import { findDivergence } from '../../src/failover/rebuild/divergence.ts'
import { checkpointPrimary } from '../../src/failover/rebuild/shared-steps.ts'
import { listMissingRewindGrants, rewind } from '../../src/failover/rebuild/rewind.ts'
import { removeOldDataCopy } from '../../src/failover/rebuild/old-data-dir.ts'
import { exportLostWrites, type LostWrites } from '../../src/failover/lost-writes/export.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { getRebuildPaths } from '../../src/failover/rebuild/progress-file.ts'
import { reclone } from '../../src/failover/rebuild/reclone.ts'
import { awaitStreaming, rejoinAsStandby } from '../../src/failover/rebuild/standby.ts'
import { readPidFile } from '../../src/failover/fence/stop-server.ts'
import { siteConnectionString, inspectSite } from '../../src/failover/site.ts'
import { checkSlotWalLimit, ensureSlot, listSlots } from '../../src/failover/lag-and-slots.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import {
  folderSink,
  binDirWith,
  catchUp,
  crash,
  failOver,
  hangingScript,
  holdBack,
  killedAt,
  parseCsv,
  type Side,
  sideOf,
} from '../support/failback.ts'
import { dropTemplate0, QUIET } from '../support/sites.ts'
import { setTraps, readTriggeredTraps } from '../support/traps.ts'
import { writeBehindTheFork } from '../support/lost-writer.ts'
import { warningsOf } from '../support/warnings.ts'

let pair: Pair
let east: Side
let west: Side
let folder: string
const stray: number[] = []
const STREAM = { timeoutMs: 90_000 }

beforeAll(async () => {
  folder = await createAccessibleTempDir('holdfast-failback-')
  // The long restart delay keeps the supervisor from restarting a site that a test has crashed.
  pair = await createPair({ dbname: 'shop', restartSeconds: 3600, settings: QUIET })
  await dropTemplate0(pair.primary)
  east = sideOf(pair, pair.primary)
  west = sideOf(pair, pair.standby)
  await pair.primary.query('create database side strategy file_copy')
  await pair.primary.query(
    "create table items (id int primary key, v text); insert into items select g, 'base' from generate_series(1, 20) g; create table untouched (id int); insert into untouched values (1)",
  )
  await pair.primary.query('create table notes (id int)', 'side')
})
afterAll(async () => {
  for (const pid of stray) {
    try {
      process.kill(pid, 'SIGKILL')
    } catch {
      /** The process has already exited with its parent. */
    }
  }
  await pair?.destroy()
  await rm(folder, { recursive: true, force: true })
})

/** Lists the `data.*` entries next to a site's data directory, except Holdfast's state directory. */
async function listDataDirSiblings({ site }: Side): Promise<string[]> {
  return (await readdir(dirname(site.dataDir))).filter((name) => name.startsWith('data.') && name !== 'data.holdfast')
}

async function session(side: Side): Promise<pg.Client> {
  const client = new pg.Client({ host: side.site.address, port: side.site.port, user: 'postgres', database: 'shop' })
  client.on('error', () => {})
  await client.connect()
  return client
}

test('exports every row committed after the divergence point, and the old primary streams after a rewind', async () => {
  const early = await session(east)
  await early.query("begin; delete from items where id = 20; insert into items values (21, 'begun before')")
  await east.place.query("insert into items values (30, 'replicated')")
  await catchUp(east, west)
  await holdBack(west)
  const written = await writeBehindTheFork(east, early)
  await crash(east)
  await failOver(east, west, 1)
  await early.end().catch(() => {})

  const fork = await findDivergence(east.site, west.site)
  const request = { old: east.site, fork, sink: folderSink(join(folder, 'lost')) }
  const lost = (await exportLostWrites(request)) as LostWrites
  expect([...lost.tables].sort((a, b) => (a.name < b.name ? -1 : 1))).toEqual([
    { database: 'side', name: 'pg_catalog.pg_largeobject', rows: 1, deletes: 0 },
    { database: 'side', name: 'pg_catalog.pg_largeobject_metadata', rows: 1, deletes: 0 },
    { database: 'shop', name: 'public.items', rows: written.size, deletes: 3 },
    { database: 'side', name: 'public.notes', rows: 3, deletes: 0 },
  ])
  // 10 single-row transactions, update, delete, subtransactions, prepared, large, unusual values, two short-lived, the
  // transaction begun early, notes, the large object, and VACUUM FULL.
  expect(lost.transactions).toBe(22)
  const [header, ...rows] = parseCsv(await readFile(join(folder, 'lost', 'lost.shop.public.items.csv'), 'utf8'))
  expect(header).toEqual(['id', 'v'])
  expect(new Map(rows.map(([id, value]) => [Number(id), value]))).toEqual(written)
  const there = new Map(
    (await west.place.query('select id, v from items')).map((row) => [row['id'] as number, row['v'] as string]),
  )
  expect(
    [...written].filter(([id, value]) => there.get(id) === value),
    'not lost at all',
  ).toEqual([])
  expect(warningsOf(lost)).toEqual([
    expect.stringMatching(/^side: \d+ changed tables were .*rewritten/),
    expect.stringMatching(/^side: .*changed the schema/),
  ])
  expect(await exportLostWrites(request), 'repeated').toEqual(lost)

  expect(await rewind({ site: east.site, primary: west.site, fork, epoch: 1 })).toMatchObject({
    method: 'rewind',
    resumed: false,
    timeline: 2,
  })
  await awaitStreaming(west.site, east.site, { ...STREAM, epoch: 1 })
  expect((await east.place.query('select count(*)::int as n from items where id >= 100 or id = 21'))[0]).toEqual({
    n: 0,
  })
  expect((await east.place.query('show cluster_name'))[0]).toEqual({ cluster_name: 'east' })
  await removeOldDataCopy(east.site)
  expect(await listDataDirSiblings(east)).toEqual([])
})

test('rewinds right after a promotion, where plain pg_rewind does nothing, and resumes after being killed', async () => {
  await west.place.query('checkpoint')
  await catchUp(west, east)
  await east.place.query('checkpoint')
  await holdBack(east)
  await west.place.query("insert into items select g, 'second' from generate_series(1000, 1200) g")
  const checkpointer = Number(
    (await east.place.query("select pid from pg_stat_activity where backend_type = 'checkpointer'"))[0]?.['pid'],
  )
  process.kill(checkpointer, 'SIGSTOP')
  let timeline: Promise<number>
  try {
    await failOver(west, east, 2)
    expect(await bareRewind()).toMatch(/no rewind required/)
    timeline = checkpointPrimary(east.site)
    timeline.catch(() => {})
    const asked = async () =>
      (await east.place.query("select from pg_stat_activity where query = 'checkpoint' and state = 'active'")).length >
      0
    await until(asked, { timeoutMs: 30_000, label: 'the checkpoint that pg_rewind needs' })
  } finally {
    process.kill(checkpointer, 'SIGCONT')
  }
  expect(await timeline).toBe(3)
  const fork = await findDivergence(west.site, east.site)
  const request = { site: west.site, primary: east.site, fork, epoch: 2 }
  await expect(rewind({ ...request, epoch: 1 }), 'of a run that another has overtaken').rejects.toMatchObject({
    code: 'EPOCH_STALE',
  })

  // Kill the rewind while it copies the old data directory.
  const copying = await hangingScript(join(folder, 'cp'), `for last; do :; done\necho half > "$last/half"`)
  stray.push(await killedAt(request, copying.reached, `${folder}:${process.env['PATH']}`))
  await rm(copying.path)

  const lying = await binDirWith(join(folder, 'lying'), 'pg_rewind', 'echo "pg_rewind: no rewind required"')
  await expect(rewind({ ...request, site: { ...west.site, binDir: lying } })).rejects.toMatchObject({
    code: 'REWIND_FAILED',
    message: expect.stringContaining('no rewind required'),
  })

  // Kill the rewind during pg_rewind, leaving the directory incomplete.
  const half = await binDirWith(join(folder, 'half'), 'pg_rewind', '')
  const rewinding = await hangingScript(join(half, 'pg_rewind'), 'rm -rf ../data.rebuild/base ../data.rebuild/pg_wal')
  stray.push(await killedAt({ ...request, site: { ...west.site, binDir: half } }, rewinding.reached))

  // Kill the rewind after the data is in place and before the server starts.
  const starting = await hangingScript(join(folder, 'start'))
  stray.push(
    await killedAt(
      { ...request, site: { ...west.site, supervisor: { ...west.site.supervisor, start: [starting.path] } } },
      starting.reached,
    ),
  )

  expect(await rewind(request)).toMatchObject({ method: 'rewind', resumed: true })
  await awaitStreaming(east.site, west.site, { ...STREAM, epoch: 2 })
  expect(await rewind(request), 'repeated on a running standby').toMatchObject({ resumed: true })
  await removeOldDataCopy(west.site)
  expect(await listDataDirSiblings(west)).toEqual([])
  expect((await west.place.query('select count(*)::int as n from items where id >= 1000'))[0]).toEqual({ n: 0 })
})

/** Runs `pg_rewind --dry-run` directly, as an operator would, on a copy of the stopped site. */
async function bareRewind(): Promise<string> {
  const copy = join(folder, 'bare')
  await run({ program: 'cp', args: ['-a', west.site.dataDir, copy] })
  await rename(join(copy, 'global', 'pg_control.fenced'), join(copy, 'global', 'pg_control'))
  const source = `host=${east.site.address} port=${east.site.port} user=postgres dbname=shop`
  const { stdout, stderr } = await run({
    program: join(POSTGRES_BIN, 'pg_rewind'),
    args: ['--dry-run', '-D', copy, `--source-server=${source}`],
    user: OS_USER,
    cwd: '/',
  })
  return stdout + stderr
}

/** Lists the IDs of all System V shared memory segments on this machine. */
const sharedMemory = async () =>
  (await readFile('/proc/sysvipc/shm', 'utf8'))
    .split('\n')
    .slice(1)
    .map((line) => line.trim().split(/\s+/)[1])

test('reports the loss as unknown if the old WAL is missing, and re-clones after the rewind fails', async () => {
  await catchUp(east, west)
  await holdBack(west)
  await east.place.query("insert into items values (2000, 'gone')")
  const held = awaitStreaming(east.site, west.site, { timeoutMs: 1_000, epoch: 2 })
  await expect(held).rejects.toMatchObject({
    code: 'STANDBY_UNHEALTHY',
    message: expect.stringContaining('does not stream'),
  })
  await crash(east)
  await failOver(east, west, 3)
  const wal = join(east.site.dataDir, 'pg_wal')
  for (const name of (await readdir(wal)).filter((one) => /^[0-9A-F]{24}$/.test(one))) await rm(join(wal, name))
  const fork = await findDivergence(east.site, west.site)
  const unreachable: string[] = []
  const asOther = async (_: string, into: string) => {
    if (OS_USER) await run({ program: 'chown', args: [OS_USER, dirname(into)] })
    await run({ program: 'touch', args: [into], user: OS_USER, cwd: '/' }).catch(() => unreachable.push(into))
    return false
  }
  expect(
    await exportLostWrites({ old: east.site, fork, sink: folderSink(join(folder, 'none')), archiveGet: asOther }),
  ).toMatchObject({
    unknown: true,
    reason: expect.stringContaining(wal),
  })
  expect(unreachable, 'where another user may not write what the archive gives').toEqual([])
  const request = { site: east.site, primary: west.site, fork, epoch: 3 }
  await expect(rewind({ ...request, fork: undefined })).rejects.toMatchObject({ code: 'REWIND_FAILED' })
  await expect(rewind(request)).rejects.toMatchObject({ code: 'REWIND_FAILED' })
  expect(await readdir(getRebuildPaths(east.site.dataDir).data), 'nothing that a supervisor could start').toEqual([])
  const left = (await readPidFile({ dataDir: getRebuildPaths(east.site.dataDir).rebuild }))?.segment
  expect(await sharedMemory(), 'the server of pg_rewind died of the missing log').toContain(left?.id)
  expect(await reclone(request)).toMatchObject({ method: 'reclone', resumed: false })
  expect(await sharedMemory()).not.toContain(left?.id)
  await awaitStreaming(west.site, east.site, { ...STREAM, epoch: 3 })
  expect((await east.place.query('show cluster_name'))[0]).toEqual({ cluster_name: 'east' })
  expect((await listSlots(west.site)).map(({ name, active }) => ({ name, active }))).toEqual([
    { name: pair.slot, active: true },
  ])
  await removeOldDataCopy(east.site)
  expect(await listDataDirSiblings(east)).toEqual([])
})

test('reports no lost writes after a planned switch, and the demoted site streams without a rewind', async () => {
  const { lsn, timeline } = await fenceSite(west.site, { epoch: 4, mode: 'planned', timeoutMs: 60_000 })
  await promoteStandby(east.site, { epoch: 4, recordNoReturn: async () => {}, mustReach: { lsn, timeline } })
  const fork = await findDivergence(west.site, east.site)
  expect(await exportLostWrites({ old: west.site, fork, sink: folderSink(join(folder, 'clean')) })).toMatchObject({
    unknown: false,
    transactions: 0,
    tables: [],
  })
  await removeOldDataCopy(west.site)
  await rejoinAsStandby({ site: west.site, primary: east.site, epoch: 4 })
  await awaitStreaming(east.site, west.site, { ...STREAM, epoch: 4 })
  await rejoinAsStandby({ site: west.site, primary: east.site, epoch: 4 })
  expect(await listSlots(west.site), 'a standby holds back no WAL').toEqual([])
  expect(await inspectSite(west.site)).toMatchObject({ role: 'standby', isFenced: false })
  expect((await readSiteControlData(west.site)).state).toBe('in archive recovery')
})

test('lists missing rewind grants, creates a slot idempotently, and reports unlimited slot WAL retention', async () => {
  const client = await connect(siteConnectionString(east.site, { dbname: 'postgres' }))
  try {
    await client.query('create role bare login')
    expect([await listMissingRewindGrants(client), await listMissingRewindGrants(client, 'repl')]).toEqual([[], []])
    const missing = await listMissingRewindGrants(client, 'bare')
    expect(missing).toHaveLength(4)
    for (const statement of missing) await client.query(statement)
    expect(await listMissingRewindGrants(client, 'bare')).toEqual([])
  } finally {
    await client.end()
  }
  await ensureSlot(east.site)
  await ensureSlot(east.site)
  expect(await checkSlotWalLimit(east.site)).toMatchObject({
    ok: false,
    next: expect.stringContaining('max_slot_wal_keep_size'),
  })
})

test('refuses to write the canary while its table has a trigger that belongs to another role', async () => {
  await east.place.query(`drop schema if exists holdfast cascade; create role planter; create schema holdfast authorization planter; set role planter;
    create table holdfast.canary (at timestamptz not null, epoch bigint not null, note text not null);
    create function holdfast.planted() returns trigger language plpgsql as $$ begin raise exception 'ran as %', current_user; end $$;
    create trigger planted before insert on holdfast.canary for each row execute function holdfast.planted()`)
  const write = () => writeCanary(east.site, { epoch: 9, note: 'written' })
  await expect(write()).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
    message: expect.stringContaining('the role planter'),
  })
  await east.place.query('drop trigger planted on holdfast.canary')
  expect(await write()).toMatchObject({ note: 'written' })
})

test('inspects and writes to a site without running functions with which the database owner shadows built-in ones', async () => {
  await east.place.query('create database trapped strategy file_copy')
  await setTraps(east.place, 'trapped')
  const site = { ...east.site, database: { ...east.site.database, dbname: 'trapped' } }
  expect(await inspectSite(site)).toMatchObject({ role: 'primary' })
  expect(await writeCanary(site, { epoch: 9, note: 'written' })).toMatchObject({ note: 'written' })
  expect(await readCanary(site)).toMatchObject({ note: 'written' })
  await ensureSlot(site)
  await checkSlotWalLimit(site)
  await listSlots(site)
  expect(await readTriggeredTraps(east.place.logFile)).toEqual([])
})
