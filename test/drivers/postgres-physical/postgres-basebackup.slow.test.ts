/** Tests physical backups that use only PostgreSQL's own programs, with WAL archived by `holdfast wal push`. */
import { appendFile, copyFile, mkdir, readdir, rename, rm, writeFile } from 'node:fs/promises'
import { delimiter, dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { openCluster, OS_USER, formatPostgresSettings } from '../../../scripts/toolbox/postgres.ts'
import { restoreFiles } from '../../../src/restore/download/plain-files.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { ReplayStopTarget, RestoreOutput } from '../../../src/driver-kit/job.ts'
import { getPhysicalBackup } from '../../../src/drivers/postgres-physical/pitr-bases.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import { type BasebackupSource, createBasebackupSource, listStored } from '../../support/basebackup.ts'
import { commandOf } from '../../support/format.ts'
import { withClient } from '../../support/session.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { warningsOf } from '../../support/warnings.ts'

type InstanceCallback<T> = (
  copy: RestoreOutput,
  rows: (sql: string) => Promise<Record<string, unknown>[]>,
) => Promise<T>

async function inCopy<T>(
  source: BasebackupSource,
  manifest: Manifest,
  to: ReplayStopTarget | undefined,
  look: InstanceCallback<T>,
): Promise<T> {
  const dir = source.scratch()
  try {
    const copy = await source.driver.restore(contextFor(), manifest, source.artifacts, { dir, ...(to && { to }) })
    return await look(copy, (sql) =>
      withClient(copy.target.connection, {}, async (client) => (await client.query(sql)).rows),
    )
  } finally {
    await source.driver.destroy({ dir })
  }
}

/** Writes the artifacts and manifest of a recovery point, and the age identity, to a folder. */
async function writeStored({ repository }: BasebackupSource, manifest: Manifest, folder: string): Promise<void> {
  for (const { key } of manifest.artifacts) {
    const file = join(folder, key.split('/').slice(3).join('/'))
    await mkdir(dirname(file), { recursive: true })
    await writeFile(file, await repository.store.get(key))
  }
  await writeFile(join(folder, manifest.id, 'manifest.json'), JSON.stringify(manifest))
  await copyFile(repository.identity.file, join(folder, manifest.id, 'identity.txt'))
}

const restoreAndVerify = (source: BasebackupSource, manifest: Manifest) =>
  inCopy(source, manifest, undefined, ({ target }) =>
    source.driver.verify(contextFor(), manifest, target, {
      depth: 'full',
      checks: [{ name: 'has orders', sql: 'select count(*) > 0 from orders' }],
    }),
  )

describe.skipIf(!lookUpProgram('postgres-17'))('PostgreSQL 17 with summarize_wal', () => {
  let source: BasebackupSource
  let full: Manifest
  let second: Manifest
  /** Builds on `second`, which builds on `full`. */
  let third: Manifest
  beforeAll(async () => {
    source = await createBasebackupSource({ version: 17, settings: { summarize_wal: 'on', archive_timeout: '300' } })
    await source.cluster.query(`create table orders (id bigserial primary key, note text not null);
      insert into orders (note) select md5(n::text) from generate_series(1, 1000) n; create table visits (at timestamptz)`)
    full = await source.take('full')
    await source.cluster.query('update orders set note = upper(note) where id <= 100')
    second = await source.take('incremental', full)
    await source.cluster.query('delete from orders where id = 7')
    third = await source.take('incremental', second)
  })
  afterAll(async () => {
    await source?.destroy()
  })

  it('passes preflight', async () => {
    const { checks } = await source.driver.preflight(contextFor())
    expect(checks.filter(({ ok }) => !ok)).toEqual([])
    expect(checks.map(({ name }) => name)).toContain('extensions')
  })

  it('verifies a full backup, including pages and indexes, even if the WAL archive is missing', async () => {
    expect(full.warnings).toEqual([])
    const archive = join(source.store, 'holdfast/wal/v1/shop')
    expect(await readdir(archive)).not.toEqual([])
    // A running wal push would create the folder again.
    await expect
      .poll(() => source.cluster.query("select name from pg_ls_archive_statusdir() where name like '%.ready'"))
      .toEqual([])
    await rename(archive, `${archive}-away`)
    const checks = await restoreAndVerify(source, full).finally(() => rename(`${archive}-away`, archive))
    expect(failures(checks)).toEqual([])
    expect(checks.map(({ name }) => name)).toEqual(
      expect.arrayContaining(['restore point', 'table public.orders', 'amcheck', 'page checksums']),
    )
  })

  it('stores only the changes in an incremental backup, which passes verification', async () => {
    expect([second.warnings, third.warnings]).toEqual([[], []])
    expect(third.artifacts.filter(({ role }) => role === 'files').map(({ part }) => part)).toEqual([
      'base.tar',
      'incremental-1.tar',
      'incremental-2.tar',
    ])
    expect(third.storedBytes).toBeLessThan(full.storedBytes / 3)
    expect(failures(await restoreAndVerify(source, third))).toEqual([])
  })

  it('recovers to a point in time and to the end of the WAL', async () => {
    await source.cluster.query("insert into visits values ('2026-01-01')")
    const [{ at }] = (await source.cluster.query(
      `select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as at`,
    )) as [{ at: string }]
    await source.cluster.query("insert into visits values ('2026-01-02')")
    await source.driver.pointInTime.switchWal()
    for (const [target, visits] of [
      [{ time: at }, 1],
      [{ endOfLog: true }, 2],
    ] as const) {
      const choice = await source.driver.pointInTime.plan(target, [full])
      expect(choice?.pointId).toBe(full.id)
      const rows = await inCopy(source, full, target, (_, query) => query('select count(*)::int as visits from visits'))
      expect(rows).toEqual([{ visits }])
    }
    expect(await source.driver.pointInTime.window(listStored(full))).toMatchObject({
      windows: [{ timeline: 1 }],
      gaps: [],
    })
  })

  it('restore --offline prints commands that build a complete data directory', async () => {
    for (const point of [full, second]) {
      const into = join(source.root, `offline ${point.id}`)
      const { next } = await restoreFiles(point, source.artifacts, { into, onProgress: () => {} })
      const env = { PATH: [source.cluster.binDir, process.env['PATH']].join(delimiter) }
      await run({ program: 'bash', args: ['-e', '-c', next.join('\n')], env })
      const verifyBackup = { program: join(source.cluster.binDir, 'pg_verifybackup'), args: [join(into, 'cluster')] }
      const problems = (await run(verifyBackup, { accept: [0, 1] })).stderr.split('\n').filter(Boolean)
      // The commands remove the visibility maps of an incremental backup.
      expect(problems.filter((line) => !/_vm" is present in the manifest but not on disk/.test(line))).toEqual([])
      expect(problems.length > 0).toBe(point === second)
    }
  })

  it('restores with standard tools by following docs/format.md', async () => {
    const folder = join(source.root, 'by-hand')
    await writeStored(source, second, folder)
    const as = {
      user: OS_USER,
      cwd: join(folder, second.id),
      env: { PATH: [source.cluster.binDir, process.env['PATH']].join(delimiter) },
    }
    await run({ program: 'chown', args: ['-R', OS_USER ?? '', folder] })
    await run({ program: 'bash', args: ['-e', '-c', await commandOf('cluster')], ...as })
    const port = await freePort()
    const server = openCluster({
      dir: join(folder, 'server'),
      address: '127.0.0.1',
      port,
      binDir: source.cluster.binDir,
    })
    await mkdir(server.dir)
    await rename(join(as.cwd, 'cluster'), server.dataDir)
    await appendFile(
      join(server.dataDir, 'postgresql.conf'),
      formatPostgresSettings({ port: String(port), archive_mode: 'off', unix_socket_directories: '' }),
    )
    try {
      await server.start()
      expect(await server.query('select count(*) > 0 as ok from orders')).toEqual([{ ok: true }])
    } finally {
      await server.destroy()
    }
  })

  // Must run last, because it moves the cluster to a new timeline.
  it('replays to the end of the WAL in a restore in place, and accepts writes afterwards', async () => {
    await source.cluster.query('create table late as select generate_series(1, 150) as id')
    const live = bindInPlace(source.driver, source.artifacts, source.scratch())
    const confirm = await live.fingerprint()
    const choice = { endOfLog: true }
    await live.check(full, confirm, choice)
    const made = await live.stage(full, choice)
    // These rows are written after staging, so they exist only in the WAL.
    await source.cluster.query('insert into late select generate_series(151, 200)')
    const swapped = await live.commit(full, confirm, made.staged)
    expect(swapped.warnings).toBeUndefined()
    expect(await source.cluster.query('select count(*)::int as rows from late')).toEqual([{ rows: 200 }])
    await source.cluster.query('insert into late values (201)')
  })
})

describe('a promoted server whose timeline history is missing from the archive', () => {
  let source: BasebackupSource
  let full: Manifest
  const loseFromArchive = async (name: string) => {
    const found = (await readdir(source.store, { recursive: true })).filter((path) => path.endsWith(name))
    expect(found).toHaveLength(1)
    for (const path of found) await rm(join(source.store, path), { recursive: true })
  }
  beforeAll(async () => {
    source = await createBasebackupSource()
    await source.cluster.query('create table orders as select 1 as id')
    await source.cluster.stop()
    await writeFile(join(source.cluster.dataDir, 'standby.signal'), '')
    await source.cluster.start()
    await source.cluster.query('select pg_promote()')
    full = await source.take('full')
    await loseFromArchive('00000002.history')
  })
  afterAll(() => source?.destroy())

  it('is recovered to the end of the WAL', async () => {
    expect(await inCopy(source, full, { endOfLog: true }, (_, query) => query('select id from orders'))).toEqual([
      { id: 1 },
    ])
  })

  it('takes a full backup and warns if its version does not support incremental backups', async () => {
    const second = await source.take('incremental', full)
    expect(warningsOf(second).join()).toMatch(/^a full backup was taken instead of incremental: /)
    expect(second.artifacts.filter(({ role }) => role === 'files')).toHaveLength(1)
    expect(failures(await restoreAndVerify(source, second))).toEqual([])
  })

  it('is restored while the WAL repository is missing', async () => {
    await rename(source.store, `${source.store}-gone`)
    const rows = inCopy(source, full, undefined, (_, query) => query('select id from orders'))
    expect(await rows.finally(() => rename(`${source.store}-gone`, source.store))).toEqual([{ id: 1 }])
  })

  it('is restored in place although the archive has lost the first segment of the backup', async () => {
    await loseFromArchive(getPhysicalBackup(full).walStart)
    await source.cluster.query('delete from orders')
    const live = bindInPlace(source.driver, source.artifacts, source.scratch())
    const confirm = await live.fingerprint()
    const made = await live.stage(full)
    await live.commit(full, confirm, made.staged)
    expect(await source.cluster.query('select id from orders')).toEqual([{ id: 1 }])
  })

  it('keeps no WAL sender for a backup that was cancelled while it waited for the archive', async () => {
    await source.cluster.query("alter system set archive_command = ''")
    await source.cluster.query('select pg_reload_conf()')
    const cancel = new AbortController()
    const taking = takePoint(source.driver, source.repository, nextRequest(), {
      ...contextFor(),
      signal: cancel.signal,
    })
    const isWaiting = async () =>
      (await source.cluster.query("select from pg_stat_progress_basebackup where phase like '%archiving%'")).length > 0
    await until(isWaiting, { timeoutMs: 120_000, everyMs: 250, label: 'the backup to wait for the archive' })
    cancel.abort()
    await expect(taking).rejects.toMatchObject({ code: 'CANCELLED' })
    await until(async () => !(await isWaiting()), { timeoutMs: 60_000, everyMs: 250, label: 'the WAL sender to end' })
  })
})

describe('a backup that waits for the archive', () => {
  let source: BasebackupSource
  let working: unknown
  beforeAll(async () => {
    source = await createBasebackupSource()
    working = (await source.cluster.query('show archive_command'))[0]?.['archive_command']
  })
  afterAll(() => source?.destroy())
  const archiveWith = async (command: string) => {
    await source.cluster.query(`alter system set archive_command = $c$${command}$c$`)
    await source.cluster.query('select pg_reload_conf()')
  }
  const untilRow = (sql: string) =>
    until(async () => (await source.cluster.query(sql)).length > 0, { timeoutMs: 120_000, everyMs: 250, label: sql })

  /** Makes the archiver fail and starts a backup with a fake worker clock. Returns once the backup is waiting. */
  async function startWaiting() {
    await archiveWith('false')
    vi.useFakeTimers({ toFake: ['performance'] })
    onTestFinished(() => void vi.useRealTimers())
    let looks = 0
    const onProgress = ({ phase }: { phase: string }) => {
      if (phase === 'wait for WAL archiving') looks += 1
    }
    const ended = takePoint(source.driver, source.repository, nextRequest(), { ...contextFor(), onProgress }).catch(
      (error) => error,
    )
    const looked = (times: number) => {
      const wanted = looks + times
      return until(() => looks >= wanted, { timeoutMs: 120_000, label: 'the backup to look at the archiver' })
    }
    await looked(1)
    return { ended, looked }
  }

  it('succeeds if the archiver fails briefly and then is slow', async () => {
    const { ended, looked } = await startWaiting()
    await untilRow('select from pg_stat_archiver where failed_count >= 3')
    vi.advanceTimersByTime(100_000)
    await archiveWith(`mkdir only-once && ${working}`)
    await untilRow('select from pg_stat_archiver where archived_count > 0')
    await looked(2)
    vi.advanceTimersByTime(100_000)
    await looked(1)
    await archiveWith(`${working}`)
    expect(await ended).toMatchObject({ type: 'manifest' })
  })

  it('ends with ARCHIVE_UNHEALTHY if the archiver stays broken, and leaves no WAL sender', async () => {
    const { ended } = await startWaiting()
    vi.advanceTimersByTime(121_000)
    expect(await ended).toMatchObject({ code: 'ARCHIVE_UNHEALTHY' })
    await untilRow('select where not exists (select from pg_stat_replication)')
  })
})
