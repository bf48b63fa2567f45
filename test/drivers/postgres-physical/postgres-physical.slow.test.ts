/** Tests physical backup, verification, point-in-time recovery and expiry with a real cluster and real pgBackRest. */
import { spawnSync } from 'node:child_process'
import { mkdir, readdir, readFile, readlink, rm, symlink, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { connect } from '../../support/session.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { ReplayStopTarget } from '../../../src/driver-kit/job.ts'
import { createPostgresDir } from '../../../scripts/toolbox/postgres.ts'
import { openStanza } from '../../../src/drivers/postgres-physical/pgbackrest/stanza.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import type { PhysicalSource } from '../../support/physical.ts'
import {
  backrestPids,
  createPhysicalSource,
  pauseArchiver,
  quiet,
  STANZA,
  withRestoredInstance,
} from '../../support/physical.ts'
import { warningsOf } from '../../support/warnings.ts'
import { withClient } from '../../../src/postgres/connection/client.ts'
import { readArchiveHealth } from '../../../src/drivers/postgres-physical/archiver-health.ts'

let source: PhysicalSource
let first: Manifest
const points = new Map<string, Manifest>()

beforeAll(async () => {
  source = await createPhysicalSource()
  await source.cluster.query(`
    create table orders (id bigserial primary key, note text not null);
    insert into orders (note) select md5(n::text) from generate_series(1, 2000) n;
    create table "Odd name" (at timestamptz default now(), amount numeric);
    insert into "Odd name" (amount) values (1.10), (2.200), (null);
    select lo_from_bytea(0, 'large');`)
  first = await source.take('first', 'incremental')
})
afterAll(async () => {
  await source?.destroy()
})

const engine = () => openStanza({ pgbackrestConfig: source.configFile, stanza: STANZA })
const archived = async () => (await engine().archive()).segments.map(({ wal }) => wal).sort()
const failures = (checks: { ok: boolean; name: string }[]) => checks.filter(({ ok }) => !ok).map(({ name }) => name)

const backrestSessions = () =>
  source.cluster.query(`select 1 from pg_stat_activity where application_name like 'pgBackRest%'`)

/**
 * Resolves once a backup holds its lock and has completed a WAL segment, which the paused archiver leaves unarchived.
 */
async function untilBackupIsUnderWay(): Promise<void> {
  const sql = `select from pg_ls_archive_statusdir(), pg_stat_activity where name like '%.ready' and application_name like 'pgBackRest%'`
  await until(async () => (await source.cluster.query(sql)).length > 0, {
    timeoutMs: 120_000,
    everyMs: 200,
    label: 'the backup to begin',
  })
}

describe('backup', () => {
  test('the first incremental backup falls back to a full backup with a warning; later backups build on it', async () => {
    expect(first.reference?.type).toBe('full')
    expect(warningsOf(first).join()).toMatch(/full backup was taken instead of incremental/)
    const incremental = await source.take('second', 'incremental')
    points.set('second', incremental)
    expect(incremental.reference).toMatchObject({ type: 'incremental', dependsOn: [first.reference?.label] })
    expect(incremental.warnings).toEqual([])
    const differential = await source.take('third', 'differential')
    points.set('third', differential)
    expect(differential.reference).toMatchObject({ type: 'differential', dependsOn: [first.reference?.label] })
    expect(differential.fileCount).toBeGreaterThan(300)
    expect(differential.storedBytes).toBeLessThan(first.storedBytes / 2)
  })

  test('a killed pgBackRest leaves no lock or backup, and retries create exactly one backup', async () => {
    const resume = await pauseArchiver(source)
    const killed = source.take('killed', 'full')
    const refused = expect(killed).rejects.toMatchObject({ name: 'HoldfastError' })
    await untilBackupIsUnderWay()
    const pids = await backrestPids(source.configFile, 'backup')
    expect(pids).not.toEqual([])
    // Not process.kill, which throws for a helper process that has already ended.
    spawnSync('sh', ['-c', `kill -KILL ${pids.join(' ')}`])
    await refused
    resume()
    expect((await engine().info()).backups.filter(({ pointId }) => pointId === 'killed')).toEqual([])
    const retried = await source.take('killed', 'full', { attempt: 2 })
    const again = await source.take('killed', 'full', { attempt: 3 })
    points.set('killed', again)
    const { backups, busy } = await engine().info()
    expect(busy).toBe(false)
    expect(backups.filter(({ pointId }) => pointId === 'killed')).toHaveLength(1)
    expect(again.reference?.label).toBe(retried.reference?.label)
    expect(again.consistency.restorePoint).not.toBe(retried.consistency.restorePoint)
    await expect.poll(backrestSessions).toEqual([])
  })

  test('a cancelled backup leaves no process, lock, backup or session', async () => {
    await pauseArchiver(source)
    const cancel = new AbortController()
    const cancelled = source.take('cancelled', 'full', { signal: cancel.signal })
    const refused = expect(cancelled).rejects.toMatchObject({ code: 'CANCELLED' })
    await untilBackupIsUnderWay()
    cancel.abort()
    await refused
    expect(await backrestPids(source.configFile, 'backup')).toEqual([])
    const { backups, busy } = await engine().info()
    expect([busy, backups.filter(({ pointId }) => pointId === 'cancelled')]).toEqual([false, []])
    await expect.poll(backrestSessions).toEqual([])
  })

  test('a failing archive_command is reported by a WAL switch, preflight and the archive health check', async () => {
    const [before] = await source.cluster.query('show archive_command')
    await source.cluster.query(`alter system set archive_command = '/bin/false pgbackrest'`)
    await source.cluster.query('select pg_reload_conf()')
    try {
      await expect(source.driver.pointInTime.switchWal()).rejects.toMatchObject({
        code: 'ARCHIVE_UNHEALTHY',
        message: expect.stringMatching(/archive_command failed \d+ times/),
      })
      const failing = (await source.driver.preflight(quiet())).checks.find(({ name }) => name === 'archiver')
      expect(failing).toMatchObject({
        ok: false,
        required: true,
        detail: expect.stringMatching(/archiving fails: [0-9A-F]{24}/),
        next: expect.stringContaining('archive_command'),
      })
      expect(await withClient(source.cluster.connection(), {}, readArchiveHealth)).toMatchObject({
        failing: true,
        archiveMode: 'on',
        walLevel: 'replica',
      })
    } finally {
      await source.cluster.query('alter system reset archive_command')
      await source.cluster.query('select pg_reload_conf()')
    }
    expect((await source.cluster.query('show archive_command'))[0]).toEqual(before)
    await source.driver.pointInTime.switchWal()
  })

  test('a second concurrent backup fails with the retryable error BUSY', async () => {
    const resume = await pauseArchiver(source)
    const running = source.take('running', 'differential')
    await untilBackupIsUnderWay()
    expect((await engine().info()).busy).toBe(true)
    await expect(source.take('refused', 'differential')).rejects.toMatchObject({ code: 'BUSY', retryable: true })
    resume()
    points.set('running', await running)
  })
})

describe('verification', () => {
  test('a backup taken under write load matches its recorded contents and passes page and index checks', async () => {
    const insert = `insert into orders (note) values ('under load')`
    await source.cluster.query(insert)
    // Writers are throttled while files are copied. From the `mark` phase on they run at full speed, so that a
    // transaction would commit between the snapshot and the restore point if no lock prevented it.
    const marking = Promise.withResolvers<void>()
    let writing = true
    const writers = Array.from({ length: 6 }, async () => {
      const client = await connect(source.cluster.connection())
      while (writing) {
        await client.query(insert)
        await Promise.race([marking.promise, delay(250)])
      }
      await client.end()
    })
    const onProgress = ({ phase }: { phase: string }) => {
      if (phase === 'restore point') marking.resolve()
      if (phase.startsWith('archive ')) writing = false
    }
    await source.cluster.query(`
      create function refuse() returns event_trigger language plpgsql as $$ begin raise 'not here' ; end $$;
      create event trigger frozen on ddl_command_start execute function refuse()`)
    const manifest = await source.take('loaded', 'incremental', { onProgress }).finally(() => {
      writing = false
    })
    await Promise.all(writers)
    await source.cluster.query('drop event trigger frozen')
    points.set('loaded', manifest)
    expect(manifest.warnings).toEqual([])
    expect(Object.keys(manifest.content?.tables ?? {})).toEqual(['public."Odd name"', 'public.orders'])
    await withRestoredInstance(source, manifest, {}, async ({ target, stoppedAt }) => {
      expect(stoppedAt).toMatchObject({ paused: true, lsn: manifest.consistency.lsn, timeline: 1 })
      const checks = await source.driver.verify(quiet(), manifest, target, {
        depth: 'full',
        checks: [
          { name: 'has orders', sql: 'select count(*) > 2000 from orders' },
          { name: 'is wrong', sql: 'select false' },
        ],
      })
      expect(failures(checks)).toEqual(['is wrong'])
      expect(checks.map(({ name }) => name)).toEqual(
        expect.arrayContaining([
          'restore point',
          'position',
          'table public.orders',
          'definitions',
          'large objects',
          'amcheck',
          'page checksums',
        ]),
      )
    })
  })

  test('fails if one row was changed, and names the table', async () => {
    const manifest = points.get('loaded') as Manifest
    await withRestoredInstance(source, manifest, { promote: true }, async ({ target }, rows) => {
      expect(failures(await source.driver.verify(quiet(), manifest, target, { depth: 'restore', checks: [] }))).toEqual(
        [],
      )
      await rows(`update orders set note = 'altered' where id = 77`)
      expect(failures(await source.driver.verify(quiet(), manifest, target, { depth: 'restore', checks: [] }))).toEqual(
        ['table public.orders'],
      )
    })
  })

  test('skips the content comparison if an open write transaction blocked the barrier lock during the backup', async () => {
    const holder = await connect(source.cluster.connection())
    await holder.query(`begin; insert into orders (note) values ('open')`)
    const manifest = await source.take('blocked', 'incremental').finally(() => holder.end())
    expect(warningsOf(manifest).join()).toMatch(/Cannot lock the tables for "barrier/)
    expect(manifest.content).toBeUndefined()
    await withRestoredInstance(source, manifest, {}, async ({ target }) => {
      const checks = await source.driver.verify(quiet(), manifest, target, { depth: 'restore', checks: [] })
      expect(failures(checks)).toEqual([])
      expect(checks.map(({ name }) => name).join()).toMatch(/no barrier: contents not compared/)
    })
  })

  test('rejects a pgBackRest manifest whose digest does not match', async () => {
    const manifest = {
      ...first,
      reference: { ...(first.reference as NonNullable<Manifest['reference']>), manifestDigest: '0'.repeat(64) },
    }
    await expect(
      source.driver.restore(quiet(), manifest, source.artifacts, { dir: source.scratch() }),
    ).rejects.toMatchObject({
      code: 'INTEGRITY',
    })
  })

  test('a corrupt repository file is detected by the repository check and by a restore', async () => {
    expect(await source.driver.externalRepository.verify(quiet())).toEqual({ ok: true, problems: [] })
    const files = await readdir(join(source.root, 'repo/backup', STANZA, String(first.reference?.label)), {
      recursive: true,
      withFileTypes: true,
    })
    const large = (
      await Promise.all(
        files
          .filter((entry) => entry.name.endsWith('.lz4'))
          .map(async ({ parentPath, name }) => ({
            path: join(parentPath, name),
            bytes: await readFile(join(parentPath, name)),
          })),
      )
    ).sort((a, b) => b.bytes.length - a.bytes.length)[0] as { path: string; bytes: Buffer }
    const damaged = Buffer.from(large.bytes)
    damaged.writeUInt32LE(damaged.readUInt32LE(9000) ^ 0xff00ff, 9000)
    await writeFile(large.path, damaged)
    try {
      const verdict = await source.driver.externalRepository.verify(quiet())
      expect(verdict.ok).toBe(false)
      expect(verdict.problems.join()).toContain('checksum invalid: 1')
      await expect(withRestoredInstance(source, first, {}, async () => {})).rejects.toMatchObject({ code: 'INTEGRITY' })
    } finally {
      await writeFile(large.path, large.bytes)
    }
  })

  test('rejects a restore if disk space is insufficient', async () => {
    await expect(withRestoredInstance(source, { ...first, sizeBytes: 1e15 }, {}, async () => {})).rejects.toMatchObject(
      {
        code: 'SPACE_SHORT',
        message: expect.stringMatching(/has .* free, and .* are needed/),
      },
    )
  })

  test.runIf(process.getuid?.() === 0)('reports SPACE_SHORT if the disk fills up during a restore', async () => {
    const small = join(source.root, 'small')
    await mkdir(small)
    await run({ program: 'mount', args: ['-t', 'tmpfs', '-o', 'nr_inodes=100,mode=777', 'tmpfs', small] })
    try {
      const filled = engine().restore(
        String(first.reference?.label),
        { dataDir: join(small, 'data'), workDir: small },
        quiet(),
      )
      await expect(filled).rejects.toMatchObject({ code: 'SPACE_SHORT' })
    } finally {
      await run({ program: 'umount', args: [small] })
    }
  })
})

describe('point-in-time recovery', () => {
  const marks: { before: { count: number; time: string; lsn: string }; xid: string }[] = []
  const count = async () => Number((await source.cluster.query('select count(*) as n from orders'))[0]?.n)

  beforeAll(async () => {
    for (let round = 0; round < 2; round++) {
      const [state] = await source.cluster.query(
        `select clock_timestamp()::text as time, pg_current_wal_lsn()::text as lsn`,
      )
      const before = {
        count: await count(),
        time: new Date(String(state?.time)).toISOString(),
        lsn: String(state?.lsn),
      }
      const [given] = await source.cluster.query(
        `insert into orders (note) values ('marked ${round}') returning pg_current_xact_id()::text as xid`,
      )
      marks.push({ before, xid: String(given?.xid) })
    }
    await source.cluster.query(`select pg_create_restore_point('by_hand')`)
    await source.cluster.query(`delete from orders where id > 100`)
    await source.driver.pointInTime.switchWal()
  })

  const recovered = async (to: ReplayStopTarget, base = 'loaded') =>
    withRestoredInstance(source, points.get(base) as Manifest, { to, promote: true }, async ({ stoppedAt }, rows) => ({
      stoppedAt,
      count: Number((await rows('select count(*) as n from orders'))[0]?.n),
    }))

  test('stops exactly at a target time, LSN, xid or restore point name', async () => {
    const [one, two] = marks as [(typeof marks)[0], (typeof marks)[0]]
    const byTime = await recovered({ time: two.before.time })
    expect(byTime.count).toBe(two.before.count)
    expect(Date.parse(String(byTime.stoppedAt?.time))).toBeLessThanOrEqual(Date.parse(two.before.time))
    expect((await recovered({ lsn: one.before.lsn })).count).toBe(one.before.count)
    const byXid = await recovered({ xid: one.xid })
    expect(byXid).toMatchObject({ count: one.before.count + 1, stoppedAt: { xid: one.xid } })
    expect((await recovered({ name: 'by_hand' })).count).toBe(two.before.count + 1)
  })

  test('the target latest reaches the end of the archive, and the restored instance never archives into the stanza', async () => {
    const before = await archived()
    const files = async () =>
      (await readdir(source.root, { recursive: true })).filter((name) => name.startsWith('repo/archive')).sort()
    const listing = await files()
    await withRestoredInstance(
      source,
      points.get('loaded') as Manifest,
      { to: { endOfLog: true } },
      async ({ stoppedAt }, rows) => {
        expect(stoppedAt?.paused).toBe(false)
        expect(Number((await rows('select count(*) as n from orders'))[0]?.n)).toBe(await count())
        await rows(`insert into orders (note) select repeat('x', 1000) from generate_series(1, 1000)`)
        await rows('select pg_switch_wal()')
        expect(
          await rows(
            `select current_setting('archive_mode') as a, (select setting from pg_settings where name = 'archive_command') as b, current_setting('listen_addresses') as c`,
          ),
        ).toEqual([{ a: 'off', b: '(disabled)', c: '' }])
      },
    )
    expect(await archived()).toEqual(before)
    expect(await files()).toEqual(listing)
  })

  test('the plan selects the newest backup that ended before the target', async () => {
    const manifests = [first, ...points.values()]
    const [one] = marks as [(typeof marks)[0]]
    expect(await source.driver.pointInTime.plan({ lsn: one.before.lsn }, manifests)).toMatchObject({
      label: points.get('loaded')?.reference?.label,
      timeline: 1,
      pointId: 'loaded',
    })
    expect(await source.driver.pointInTime.plan({ xid: one.xid }, manifests)).toMatchObject({ pointId: 'loaded' })
    const second = points.get('third') as Manifest
    expect(await source.driver.pointInTime.plan({ lsn: String(second.consistency.lsn) }, manifests)).toMatchObject({
      pointId: 'third',
    })
  })

  test('rejects a target outside the recovery window and reports both ends of the window', async () => {
    const long = { time: '2001-01-01T00:00:00+00:00' }
    await expect(source.driver.pointInTime.plan(long, [])).rejects.toMatchObject({
      code: 'TARGET_OUT_OF_RANGE',
      message: expect.stringMatching(/first recoverable moment is .* the last/),
    })
    await expect(recovered(long)).rejects.toMatchObject({ code: 'TARGET_OUT_OF_RANGE' })
    await expect(source.driver.pointInTime.plan({ time: '2999-01-01T00:00:00Z' }, [])).rejects.toMatchObject({
      code: 'TARGET_OUT_OF_RANGE',
    })
    await expect(source.driver.pointInTime.plan({ lsn: 'FF/0' }, [])).rejects.toMatchObject({
      code: 'TARGET_OUT_OF_RANGE',
    })
    await expect(source.driver.pointInTime.plan({ time: '2025-01-01 10:00:00' }, [])).rejects.toMatchObject({
      code: 'INPUT_INVALID',
    })
  })

  test('restores a tablespace created after the backup without touching the live tablespace', async () => {
    const space = await createPostgresDir(join(source.root, 'space'))
    const dropped = await createPostgresDir(join(source.root, 'dropped'))
    const { cluster } = source
    await cluster.query(`create tablespace apart location '${space}'`)
    await cluster.query(`create tablespace gone location '${dropped}'`)
    await cluster.query(
      `create table far (n int) with (autovacuum_enabled = off) tablespace apart; insert into far select generate_series(1, 1000)`,
    )
    const [at] = await cluster.query('select pg_current_wal_lsn()::text as lsn')
    await cluster.query('drop tablespace gone')
    await cluster.query(`insert into far select generate_series(1, 1000); update far set n = -n; checkpoint`)
    await source.driver.pointInTime.switchWal()
    const far = async () => (await cluster.query('select count(*)::int as rows, sum(n)::int as sum from far'))[0]
    const files = async () => (await readdir(space, { recursive: true })).sort()
    const before = { rows: await far(), files: await files() }
    await withRestoredInstance(
      source,
      points.get('loaded') as Manifest,
      { to: { lsn: String(at?.lsn) }, promote: true },
      async (_, rows) => {
        expect(await rows('select count(*)::int as rows, sum(n)::int as sum from far')).toEqual([
          { rows: 1000, sum: 500500 },
        ])
        await rows('truncate far; create table more (n int) tablespace apart; checkpoint')
      },
    )
    // Restart the server, because its buffer cache would hide changes to its files.
    await cluster.stop()
    await cluster.start()
    expect({ rows: await far(), files: await files() }).toEqual(before)
    expect(await readdir(dropped)).toEqual([])
    await cluster.query('drop table far')
  })

  test('ignores link-all and tablespace-map in the pgBackRest configuration, so live paths are not overwritten', async () => {
    const outside = await createPostgresDir(join(source.root, 'outside'))
    await writeFile(join(outside, 'note'), 'of the backup')
    await symlink(outside, join(source.cluster.dataDir, 'linked'))
    const { reference } = await source.take('spaced', 'incremental')
    await writeFile(join(outside, 'note'), 'of today')
    const configFile = join(source.root, 'backrest', 'restores.conf')
    const mapped = join(source.root, 'mapped')
    const more = `\n[global:restore]\nlink-all=y\n[${STANZA}:restore]\ntablespace-map=apart=${mapped}\n`
    await writeFile(configFile, `${await readFile(source.configFile, 'utf8')}${more}`)
    const [dir, workDir] = [
      await createPostgresDir(source.scratch()),
      await createPostgresDir(join(source.root, 'work')),
    ]
    const dataDir = join(dir, 'data')
    try {
      await openStanza({ pgbackrestConfig: configFile, stanza: STANZA }).restore(
        String(reference?.label),
        { dataDir, workDir },
        quiet(),
      )
      expect(await readFile(join(dataDir, 'linked', 'note'), 'utf8')).toBe('of the backup')
      expect(await readFile(join(outside, 'note'), 'utf8')).toBe('of today')
      expect(await readdir(source.root)).not.toContain('mapped')
      const [space = ''] = await readdir(join(dataDir, 'pg_tblspc'))
      expect(await readlink(join(dataDir, 'pg_tblspc', space))).toContain(workDir)
    } finally {
      await rm(dir, { recursive: true })
      await rm(join(source.cluster.dataDir, 'linked'))
      await source.cluster.query('drop tablespace apart')
    }
  })

  test('fails for an unknown restore point name and reports where replay ended', async () => {
    await expect(recovered({ name: 'never' })).rejects.toMatchObject({
      code: 'TARGET_NOT_REACHED',
      message: expect.stringMatching(/replay ended at \S+, its last commit at/),
      details: { lastWal: expect.any(String) },
    })
  })

  test('completes replay if the source raised max_connections after the backup', async () => {
    await source.cluster.query(`alter system set max_connections = 90`)
    await source.cluster.stop()
    await source.cluster.start()
    await source.cluster.query(`insert into orders (note) values ('after the raise')`)
    await source.driver.pointInTime.switchWal()
    expect((await recovered({ endOfLog: true })).count).toBe(await count())
  })

  test('reports both timelines after a promotion and can recover to each', async () => {
    await source.cluster.query(`insert into orders (note) values ('last on timeline 1')`)
    const before = await count()
    const [at] = await source.cluster.query('select pg_current_wal_lsn()::text as lsn')
    await source.cluster.stop()
    await writeFile(join(source.cluster.dataDir, 'standby.signal'), '')
    await source.cluster.start()
    await source.cluster.query('select pg_promote()')
    await source.cluster.query(`insert into orders (note) values ('on timeline 2')`)
    await source.driver.pointInTime.switchWal()
    const { windows } = await source.driver.pointInTime.window()
    expect(windows.map(({ timeline }) => timeline)).toEqual([1, 2])
    const plan = await source.driver.pointInTime.plan({ endOfLog: true }, [])
    expect(plan.timeline).toBe(2)
    expect((await recovered({ endOfLog: true })).count).toBe(before + 1)
    const old = await recovered({ lsn: String(at?.lsn), timeline: 1 })
    expect(old).toMatchObject({ count: before, stoppedAt: { timeline: 1 } })
  })

  test('reports a WAL gap in the recovery window and rejects targets beyond it', async () => {
    const manifest = points.get('loaded') as Manifest
    const folder = join(source.root, 'repo/archive', STANZA, '15-1', '0000000100000000')
    const stop = String(manifest.reference?.walStop)
    const after = (await readdir(folder))
      .sort()
      .filter((name) => /^[0-9A-F]{24}-/.test(name) && name.slice(0, 24) > stop)
    await rm(join(folder, String(after[2])))
    const { gaps, windows } = await source.driver.pointInTime.window()
    expect(gaps).toContainEqual(expect.objectContaining({ timeline: 1, missing: 1 }))
    expect(windows.filter(({ timeline }) => timeline === 1).length).toBeGreaterThanOrEqual(1)
    const beyond = { lsn: String((await source.cluster.query(`select pg_current_wal_lsn()::text as lsn`))[0]?.lsn) }
    await expect(recovered(beyond)).rejects.toMatchObject({
      code: 'TARGET_OUT_OF_RANGE',
      message: expect.stringMatching(/1 WAL segments between .* are missing/),
    })
    await expect(recovered({ endOfLog: true })).rejects.toMatchObject({ code: 'TARGET_OUT_OF_RANGE' })
  })
})

describe('expiry', () => {
  test('protects a backup that others depend on, and expires an unneeded backup idempotently', async () => {
    await expect(source.driver.externalRepository.delete(quiet(), first.reference?.label ?? '')).rejects.toMatchObject({
      code: 'POINT_PROTECTED',
      message: expect.stringContaining(String(points.get('third')?.reference?.label)),
    })
    const third = points.get('third') as Manifest
    const label = String(third.reference?.label)
    const oldest = String(first.reference?.walStart)
    expect((await archived()).filter((wal) => wal < oldest)).not.toEqual([])
    await source.driver.externalRepository.delete(quiet(), label)
    await source.driver.externalRepository.delete(quiet(), label)
    const labels = (await engine().info()).backups.map((backup) => backup.label)
    expect(labels).not.toContain(label)
    expect(labels).toContain(first.reference?.label)
    expect((await archived())[0]).toBe(oldest)
  })

  test('expires WAL between older backups only on request, and keeps the WAL needed for their consistency', async () => {
    const before = await archived()
    await source.driver.externalRepository.delete(quiet(), 'no such backup')
    expect(await archived()).toEqual(before)
    await engine().expireWal(1)
    const after = await archived()
    expect(after.length).toBeLessThan(before.length)
    expect(after).toContain(first.reference?.walStop)
    await expect(engine().expireWal(0)).rejects.toMatchObject({ code: 'INPUT_INVALID' })
  })
})
