/**
 * Tests restoring a physical backup in place, over a running cluster and on a host without a cluster, including
 * interrupted and rejected commits.
 */
import { mkdir, readdir, readFile, rename, rm, stat, writeFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { createCluster, createPostgresDir } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { type BoundInPlace, bindInPlace } from '../../support/bound-in-place.ts'
import type { StagedDirectory } from '../../../src/driver-kit/directory-swap.ts'
import { withClient } from '../../support/session.ts'
import { getLiveCluster, startServer } from '../../../src/drivers/postgres-physical/live-cluster.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { openPhysicalSource, createPhysicalSource, type PhysicalSource, quiet } from '../../support/physical.ts'
import { callService, pgService } from '../../support/pg-service.ts'
import { warningsOf } from '../../support/warnings.ts'

let source: PhysicalSource
let manifest: Manifest
let live: BoundInPlace<StagedDirectory>
let dataDir: string
let systemId: string
const ID = '20260101_000000_full'
const notes = async () =>
  (await source.cluster.query('select note from orders order by 1')).map(({ note }) => String(note))
const timeline = async () =>
  (await source.cluster.query(`select substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) as tli`))[0]?.['tli']
const listSiblingDirs = async () =>
  (await readdir(dirname(dataDir))).filter((name) => name.startsWith('data') && !/^data(\.log)?$/.test(name)).sort()
const liveOf = (config: object, connection = source.cluster.connection()) =>
  bindInPlace<StagedDirectory>(
    openPhysicalSource({ ...source.config, ...config }, connection),
    source.artifacts,
    join(source.root, 'in-place'),
  )
const service = () => source.config.service as { stop: string[]; start: string[] }
const mismatchWith = (fingerprint: string) => ({
  code: 'CONFIRM_MISMATCH',
  object: fingerprint,
  next: expect.stringContaining(`holdfast restore orders ${ID} --in-place --confirm ${fingerprint}`),
})

beforeAll(async () => {
  source = await createPhysicalSource({ live: true })
  dataDir = source.cluster.dataDir
  live = liveOf({})
  await source.cluster.query(`create table orders (note text primary key); insert into orders values ('before')`)
  await source.cluster.query(
    `create subscription follows connection 'host=/nowhere' publication p with (connect = false)`,
  )
  manifest = await source.take(ID, 'full')
  systemId = manifest.consistency.systemId ?? ''
})
afterAll(() => source?.destroy())

/** Start the server and add a row that is not in the recovery point. */
beforeEach(async () => {
  await callService(service().start)
  await source.cluster.query(`insert into orders values ('after') on conflict do nothing`)
})
afterEach(async () => {
  for (const name of await listSiblingDirs()) await rm(join(dirname(dataDir), name), { recursive: true, force: true })
})

describe('restoring a cluster in place', () => {
  it('previews the tables that would be lost, unless WAL is replayed or the server is down', async () => {
    await source.cluster.query('create table newer ()')
    const { difference } = await live.preview(manifest).finally(() => source.cluster.query('drop table newer'))
    expect(difference).toMatchObject({
      changes: [
        { change: 'removed', name: 'public.newer' },
        { change: 'changed', name: 'public.orders' },
      ],
    })
    expect((await live.preview(manifest, { endOfLog: true })).difference).toContain('without later WAL')
    await callService(service().stop)
    expect((await live.preview(manifest)).difference).toContain('Cannot connect')
  })

  it('stages, then commits idempotently on a new archived timeline and keeps the old data directory', async () => {
    const confirm = await live.fingerprint()
    expect(confirm).toBe(`db1:${dataDir}:${systemId}`)
    await source.cluster.query(`select pg_create_physical_replication_slot('reporting')`)
    const named = /slots reporting .*subscriptions follows in postgres/
    await expect(live.check(manifest, '')).rejects.toMatchObject({ next: expect.stringMatching(named) })
    await live.check(manifest, confirm)
    const { staged } = await live.stage(manifest)
    expect(await notes()).toEqual(['after', 'before'])
    const before = await timeline()
    const done = await live.commit(manifest, confirm, staged)
    expect(await notes()).toEqual(['before'])
    expect(done.warnings).toBeUndefined()
    expect(done.keptAs).toBe(`${dataDir}.before-${ID}`)
    expect(done.notes?.join()).toContain(`rm -r ${done.keptAs}`)
    expect(done.notes?.join()).toMatch(named)
    const now = await timeline()
    expect(Number.parseInt(String(now), 16)).toBeGreaterThan(Number.parseInt(String(before), 16))
    const window = await source.driver.pointInTime.window()
    expect(window.windows.map((one) => one.timeline)).toContain(Number.parseInt(String(now), 16))
    expect(await readFile(join(dataDir, 'postgresql.auto.conf'), 'utf8')).not.toMatch(/recovery|restore_command/)
    expect((await stat(dataDir)).mode & 0o077).toBe(0)

    // A kill during the removal of the staging directory can leave some of its contents without the marker file.
    await mkdir(join(dirname(staged.path), 'engine'), { recursive: true })
    expect(await live.commit(manifest, confirm, staged)).toMatchObject({ keptAs: done.keptAs })
    await live.rollback(manifest)
    expect(await listSiblingDirs()).toEqual([basename(done.keptAs ?? '')])
  })

  it('replays to the end of the archive for the target latest, also after an earlier restore', async () => {
    await source.cluster.query(`insert into orders values ('later') on conflict do nothing`)
    await source.driver.pointInTime.switchWal()
    const choice = { endOfLog: true }
    const confirm = await live.fingerprint()
    await live.check(manifest, confirm, choice)
    const { staged } = await live.stage(manifest, choice)
    const done = await live.commit(manifest, confirm, staged)
    expect(done.warnings).toBeUndefined()
    expect(await notes()).toEqual(['after', 'before', 'later'])
    await source.cluster.query(`insert into orders values ('last')`)
    await source.driver.pointInTime.switchWal()
    const again = await live.stage(manifest, choice)
    await live.commit(manifest, confirm, again.staged)
    expect(await notes()).toEqual(['after', 'before', 'last', 'later'])
  })

  it('restores a tablespace created after the backup to its location, and keeps the tablespace files of the old cluster', async () => {
    const space = await createPostgresDir(join(source.root, 'space'))
    await source.cluster.query(`create tablespace apart location '${space}'`)
    await source.cluster.query(`create table far tablespace apart as select generate_series(1, 1000) as n`)
    await source.driver.pointInTime.switchWal()
    const choice = { endOfLog: true }
    const confirm = await live.fingerprint()
    await callService(service().stop)
    const files = async (dir: string) =>
      (await run({ program: 'find', args: [`${dir}/`, '-type', 'f', '-printf', '%P %i %T@ %C@\\n'] })).stdout
    const before = await files(space)
    const { staged } = await live.stage(manifest, choice)
    expect(await files(space)).toBe(before)
    const { warnings, keptAs = '' } = await live.commit(manifest, confirm, staged)
    expect(warnings).toBeUndefined()
    await source.cluster.query('update far set n = -n; checkpoint')
    expect(await source.cluster.query('select sum(n)::int as sum from far')).toEqual([{ sum: -500500 }])
    const [oid = ''] = await readdir(join(keptAs, 'pg_tblspc'))
    expect(await files(join(keptAs, 'pg_tblspc', oid))).toBe(before)
    await source.cluster.query('drop table far')
    await source.cluster.query('drop tablespace apart')
  })

  it('the preflight check rejects a backup with tablespaces', async () => {
    const space = await createPostgresDir(join(source.root, 'another'))
    await source.cluster.query(`create tablespace apart location '${space}'`)
    const spaced = await source
      .take('20260102_000000_incremental', 'incremental')
      .finally(() => source.cluster.query('drop tablespace apart'))
    await expect(live.check(spaced, await live.fingerprint())).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      object: expect.stringMatching(/^tablespace \d+$/),
    })
  })

  it('stops at the target time', async () => {
    await source.cluster.query(`insert into orders values ('in time') on conflict do nothing`)
    const [row] = await source.cluster.query(
      `select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as now`,
    )
    await source.cluster.query(`insert into orders values ('too late')`)
    await source.driver.pointInTime.switchWal()
    const { timeline: now } = (await source.driver.pointInTime.window()).windows.at(-1) ?? { timeline: 0 }
    expect(now).toBe(Number.parseInt(String(await timeline()), 16))
    const choice = { time: String(row?.['now']) }
    const { staged } = await live.stage(manifest, choice)
    const done = await live.commit(manifest, await live.fingerprint(), staged)
    expect(done.notes?.join()).toContain(`time ${choice.time}`)
    expect(await notes()).toContain('in time')
    expect(await notes()).not.toContain('too late')
  })

  it('rejects a missing or wrong fingerprint and prints the correct command', async () => {
    const refused = mismatchWith(await live.fingerprint())
    await expect(live.check(manifest, '')).rejects.toMatchObject(refused)
    await expect(live.check(manifest, `db1:${dataDir}:1234567890`)).rejects.toMatchObject(refused)
  })

  it('is rejected if disk space is insufficient or the cluster is a standby', async () => {
    const fingerprint = await live.fingerprint()
    await expect(live.check({ ...manifest, sizeBytes: 1e17 }, fingerprint)).rejects.toMatchObject({
      code: 'SPACE_SHORT',
    })
    const signal = join(dataDir, 'standby.signal')
    await writeFile(signal, '')
    await expect(live.check(manifest, fingerprint)).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('standby'),
    })
    await rm(signal)
  })

  it('without a configured service, is rejected while the server runs and reports its pid', async () => {
    const own = liveOf({ service: undefined })
    await expect(own.check(manifest, await own.fingerprint())).rejects.toMatchObject({
      code: 'SOURCE_LOCKED',
      message: expect.stringMatching(/in use by .*postgres \(pid \d+\)/),
    })
    await callService(service().stop)
    await own.check(manifest, await own.fingerprint())
  })

  it('without a configured service, replaces a stopped cluster, which finishes recovery when started', async () => {
    const own = liveOf({ service: undefined })
    await callService(service().stop)
    const { staged } = await own.stage(manifest)
    const { warnings, notes: said } = await own.commit(manifest, await own.fingerprint(), staged)
    expect(warningsOf({ warnings }).join()).toContain('start the server on')
    expect(said?.join()).toContain('once the server accepts writes: rm -r')
    await callService(service().start)
    // pg_ctl start returns before recovery has finished.
    const recovered = () => notes().catch(() => false as const)
    expect(await until(recovered, { timeoutMs: 60_000, label: 'the recovery to end' })).toEqual(['before'])
  })

  it('warns and does not roll back if Holdfast cannot log in to the restored cluster', async () => {
    const blind = liveOf({}, source.cluster.connection('gone'))
    const { staged } = await live.stage(manifest)
    const done = await blind.commit(manifest, await blind.fingerprint(), staged)
    expect(warningsOf(done).join()).toContain('database "gone" does not exist')
    expect(await notes()).toEqual(['before'])
    expect(await readFile(join(dataDir, 'postgresql.auto.conf'), 'utf8')).not.toMatch(/recovery|restore_command/)
  })

  it('does not mistake another primary with the same system identifier for the restored server', async () => {
    const folder = join(source.root, 'elsewhere')
    const socket = await createPostgresDir(join(folder, 'socket'), 0o755)
    await callService(service().stop)
    await run({ program: 'cp', args: ['--archive', dataDir, join(folder, 'data')] })
    const port = await freePort()
    const elsewhere = pgService(join(folder, 'data'), `-p ${port} -k ${socket} -c archive_mode=off`)
    await callService(elsewhere.start)
    try {
      const connection = `host=127.0.0.1 port=${port} user=postgres dbname=postgres`
      const signal = join(dataDir, 'recovery.signal')
      await writeFile(signal, '')
      const down = getLiveCluster({
        config: { ...source.config, service: { ...service(), start: ['true'] } },
        connection,
      })
      const ended = new AbortController()
      let looks = 0
      const onProgress = () => void (++looks > 3 && ended.abort())
      await expect(startServer(down, systemId, { signal: ended.signal, onProgress })).rejects.toMatchObject({
        code: 'CANCELLED',
      })
      await rm(signal)
      await withClient(connection, {}, (client) => client.query('checkpoint'))
      const up = await startServer(getLiveCluster({ config: source.config, connection }), systemId, quiet())
      expect(up).toEqual({ unconfirmed: 'another server answers at its address' })
    } finally {
      await callService(elsewhere.stop)
    }
  })

  it('discards a staged cluster that differs from the manifest', async () => {
    const altered = structuredClone(manifest)
    Object.assign(altered.content?.tables['public.orders'] ?? {}, { rows: 7 })
    await expect(live.stage(altered)).rejects.toMatchObject({ code: 'VERIFY_FAILED' })
    expect(await listSiblingDirs()).toEqual([])
  })

  it('changes nothing for a wrong fingerprint, and rolls back if the restored server does not start', async () => {
    const own = liveOf({
      service: {
        ...service(),
        start: ['sh', '-c', `[ -e "$0/recovery.signal" ] || exec "$@"; exit 1`, dataDir, ...service().start],
      },
    })
    const confirm = await own.fingerprint()
    const { staged } = await own.stage(manifest)
    await expect(own.commit(manifest, `db1:${dataDir}:absent`, staged)).rejects.toMatchObject(mismatchWith(confirm))
    expect(await notes()).toEqual(expect.arrayContaining(['after']))
    const failure = { code: 'PROCESS_FAILED', retryable: false, message: expect.stringContaining('exited with 1') }
    await expect(own.commit(manifest, confirm, staged)).rejects.toMatchObject(failure)
    await own.rollback(manifest)
    expect(await listSiblingDirs()).toEqual([])
    await source.cluster.query('select 1')
    expect(await notes()).toEqual(expect.arrayContaining(['after']))
  })
})

describe('a commit that was killed', () => {
  let confirm: string
  let staged: StagedDirectory
  const kept = () => `${dataDir}.before-${ID}`
  beforeEach(async () => {
    confirm = await live.fingerprint()
    staged = (await live.stage(manifest)).staged
    await callService(service().stop)
    await writeFile(`${dataDir}.restore-under-way`, JSON.stringify({ staged, kept: kept() }))
    await rename(dataDir, kept())
  })

  it('is completed by the next attempt if it stopped between the two renames', async () => {
    expect(await live.commit(manifest, confirm, staged)).toMatchObject({ keptAs: kept() })
    expect(await notes()).toEqual(['before'])
    expect(await listSiblingDirs()).toEqual([basename(kept())])
  })

  it('only starts the server on the next attempt if both renames were done', async () => {
    await rename(staged.path, dataDir)
    expect(await live.commit(manifest, confirm, staged)).toMatchObject({ keptAs: kept() })
    expect(await notes()).toEqual(['before'])
    expect(await listSiblingDirs()).toEqual([basename(kept())])
  })

  it('fails if a new cluster was created meanwhile, and can be rolled back once that cluster is removed', async () => {
    await mkdir(dataDir)
    await writeFile(join(dataDir, 'PG_VERSION'), 'new')
    await expect(live.commit(manifest, confirm, staged)).rejects.toMatchObject({
      code: 'STORE_CONFLICT',
      message: expect.stringContaining(kept()),
    })
    expect(await readFile(join(dataDir, 'PG_VERSION'), 'utf8')).toBe('new')
    await rm(dataDir, { recursive: true })
    await live.rollback(manifest)
    expect(await live.fingerprint()).toBe(confirm)
    expect(await notes()).toEqual(expect.arrayContaining(['after']))
    expect(await listSiblingDirs()).toEqual([])
  })
})

describe('restoring in place on a host that lost its cluster', () => {
  const lose = async (empty: boolean) => {
    await callService(service().stop)
    await rm(dataDir, { recursive: true, force: true })
    if (empty) await mkdir(dataDir)
  }

  it.each([false, true])('restores a cluster that accepts writes (empty data directory exists: %s)', async (empty) => {
    await source.driver.pointInTime.switchWal()
    await lose(empty)
    const confirm = await live.fingerprint()
    expect(confirm).toBe(`db1:${dataDir}:absent`)
    await live.check(manifest, confirm)
    const { staged } = await live.stage(manifest)
    const done = await live.commit(manifest, confirm, staged)
    expect(done.keptAs).toBeUndefined()
    expect(done.warnings).toBeUndefined()
    await source.cluster.query(`insert into orders values ('new')`)
    expect(await notes()).toEqual(['before', 'new'])
    expect(await listSiblingDirs()).toEqual([])
  })

  it('fails if the archive is unreadable instead of opening without the later WAL, and succeeds on retry', async () => {
    await source.driver.pointInTime.switchWal()
    await lose(false)
    const confirm = await live.fingerprint()
    const choice = { endOfLog: true }
    const { staged } = await live.stage(manifest, choice)
    const away = `${source.configFile}.away`
    const start = ['sh', '-c', `mv ${source.configFile} ${away}; exec "$@"`, 'sh', ...service().start]
    const failure = { message: expect.stringContaining(source.configFile) }
    await expect(liveOf({ service: { ...service(), start } }).commit(manifest, confirm, staged)).rejects.toMatchObject(
      failure,
    )
    expect(await readdir(dataDir)).toContain('recovery.signal')
    await rename(away, source.configFile)
    const done = await live.commit(manifest, confirm, staged)
    expect(done.warnings).toBeUndefined()
    expect(await notes()).toContain('after')
  })

  it('requires the fingerprint of an unrelated cluster found in the data directory', async () => {
    await callService(service().stop)
    await rename(dataDir, `${dataDir}-hidden`)
    const other = await createCluster({ start: false })
    await rename(other.dataDir, dataDir)
    try {
      const confirm = await live.fingerprint()
      expect(confirm).not.toContain(systemId)
      await expect(live.check(manifest, `db1:${dataDir}:absent`)).rejects.toMatchObject({
        code: 'CONFIRM_MISMATCH',
        object: confirm,
      })
    } finally {
      await rm(dataDir, { recursive: true })
      await rename(`${dataDir}-hidden`, dataDir)
      await other.destroy()
    }
  })

  it('rejects a data directory that contains unrelated files', async () => {
    await callService(service().stop)
    await rename(dataDir, `${dataDir}-hidden`)
    await mkdir(dataDir)
    await writeFile(join(dataDir, 'mine'), '')
    try {
      await expect(live.fingerprint()).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
    } finally {
      await rm(dataDir, { recursive: true })
      await rename(`${dataDir}-hidden`, dataDir)
    }
  })
})
