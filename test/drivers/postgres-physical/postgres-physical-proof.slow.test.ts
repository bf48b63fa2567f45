/**
 * Tests that a restore in place succeeds only if the server's new timeline branches at the target, and that it leaves
 * managed servers alone.
 */
import { readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it, onTestFinished } from 'vitest'
import { startPatroni } from '../../../scripts/toolbox/patroni.ts'
import { createCluster, POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import type { SiteConfig } from '../../../src/config/schema.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { callService, pgService } from '../../support/pg-service.ts'
import { createPhysicalSource, openPhysicalSource, type PhysicalSource } from '../../support/physical.ts'
import { warningsOf } from '../../support/warnings.ts'

let source: PhysicalSource
let manifest: Manifest
let dataDir: string
let time: string
let backups = 0

const service = (options?: string) => pgService(dataDir, options)
const open = (config: object = {}, connection = source.cluster.connection()) =>
  bindInPlace(
    openPhysicalSource({ ...source.config, ...config }, connection),
    source.artifacts,
    join(source.root, 'in-place'),
  )
const countInvoices = async () => (await source.cluster.query('select count(*)::int as n from invoices'))[0]?.['n']

/**
 * Returns a source whose start command runs `script` on a restored data directory (`$0`) first, as a cluster manager
 * would.
 */
const openWithInterference = (script: string, options?: string) =>
  open({
    service: {
      ...service(),
      start: [
        'sh',
        '-c',
        `[ ! -e "$0/recovery.signal" ] || { ${script}; }; exec "$@"`,
        dataDir,
        ...service(options).start,
      ],
    },
  })
const editSettings = (expression: string) => `sed -i -E "${expression}" "$0/postgresql.auto.conf"`
const DROP_TARGET = editSettings('/^recovery_target(_lsn|_name)? /d')

async function restore(live: ReturnType<typeof open>, options?: DriverRestoreOptions, point = manifest) {
  const { staged } = await live.stage(point, options)
  return live.commit(point, await live.fingerprint(), staged).catch(async (error: unknown) => {
    await live.rollback(point)
    throw error
  })
}

beforeAll(async () => {
  source = await createPhysicalSource({ live: true, config: { trialStart: false } })
  dataDir = source.cluster.dataDir
  await source.cluster.query('create table invoices (n int)')
})
afterAll(() => source?.destroy())

/** Backs up one invoice, adds a second one before `time`, and deletes both after it. */
async function prepareMistake(): Promise<void> {
  await source.cluster.query('truncate invoices; insert into invoices values (1)')
  manifest = await source.take(`20260101_0000${10 + backups++}_full`, 'full')
  await source.cluster.query('insert into invoices values (2)')
  const [row] = await source.cluster.query(
    `select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as now`,
  )
  time = String(row?.['now'])
  await source.cluster.query('delete from invoices')
  await source.driver.pointInTime.switchWal()
}

describe('the end of a recovery in place', { timeout: 60_000 }, () => {
  beforeEach(prepareMistake)
  afterEach(async () => {
    for (const name of await readdir(dirname(dataDir)))
      if (name.startsWith('data.before-')) await rm(join(dirname(dataDir), name), { recursive: true })
  })
  const MISSED = {
    code: 'TARGET_NOT_REACHED',
    retryable: false,
    message: expect.stringMatching(/did not recover to .* is kept at /),
  }

  it('fails if the start command drops a target time', async () => {
    await expect(restore(openWithInterference(DROP_TARGET), { time })).rejects.toMatchObject(MISSED)
    expect(await countInvoices()).toBe(0)
  })

  it("fails if the start command drops the backup's restore point, even if Holdfast cannot log in", async () => {
    const live = openWithInterference(DROP_TARGET)
    const { staged } = await live.stage(manifest)
    await callService(service().stop)
    const start = ['sh', '-c', `${DROP_TARGET}; exec "$@"`, dataDir, ...service().start]
    const blind = open({ service: { ...service(), start } }, source.cluster.connection('gone'))
    await expect(blind.commit(manifest, await live.fingerprint(), staged)).rejects.toMatchObject(MISSED)
    await live.rollback(manifest)
  })

  it('reports where the timeline branched, also for a backup without a restore point', async () => {
    const plain = { ...manifest, content: undefined, consistency: { ...manifest.consistency, restorePoint: undefined } }
    const { notes, warnings } = await restore(open(), {}, plain)
    expect(warnings).toBeUndefined()
    expect(notes?.join()).toMatch(/continues from the end of .*: its timeline branched off at \w+\/\w+ of timeline \d/)
    expect(await countInvoices()).toBe(1)
  })

  it('does not claim the end of the archive if replay stopped before it', async () => {
    await source.cluster.query('insert into invoices values (3)')
    await source.driver.pointInTime.switchWal()
    const { notes, warnings } = await restore(openWithInterference('true', '-c recovery_target=immediate'), {
      endOfLog: true,
    })
    expect(warningsOf({ warnings }).join()).toContain('before the end of the archive')
    expect(notes?.join()).not.toContain('continues from')
    await callService(service().stop)
    await callService(service().start)
  })

  it.each([
    ['as a standby', `${DROP_TARGET}; touch "$0/standby.signal"`, 'started as a standby'],
    [
      'as a standby without recovery.signal',
      `${DROP_TARGET}; mv "$0/recovery.signal" "$0/standby.signal"`,
      'started as a standby',
    ],
    [
      'so that it pauses',
      editSettings("s/'promote'/'pause'/; s/^hot_standby .*/hot_standby = on/"),
      'replay is paused',
    ],
  ])('rolls back instead of waiting if the server is started %s', async (_, script, problem) => {
    await source.cluster.query('insert into invoices values (7), (8), (9)')
    const failure = { code: 'TARGET_NOT_REACHED', message: expect.stringContaining(problem) }
    await expect(restore(openWithInterference(script), { time })).rejects.toMatchObject(failure)
    expect(await countInvoices()).toBe(3)
  })

  it('fails and keeps the server if it was promoted past the target and recovery.signal remains', async () => {
    const [shell = '', flag = '', start = '', ...args] = service().start
    const promote = `${start}; ${start.replace(/.*; (cd .*?) -l .*/, '$1')} -w promote; touch "$0/recovery.signal"`
    const script = `${DROP_TARGET}; ${editSettings('s/^hot_standby .*/hot_standby = on/')}; touch "$0/standby.signal"; ${promote}`
    const live = open({ service: { ...service(), start: [shell, flag, script, ...args] } })
    await expect(restore(live, { time })).rejects.toMatchObject(MISSED)
    expect(await readdir(dataDir)).not.toContain('recovery.signal')
  })

  it('fails if the server opens without a recovery', async () => {
    const live = openWithInterference('rm "$0/recovery.signal"')
    await expect(restore(live, { endOfLog: true })).rejects.toMatchObject(MISSED)
  })
})

describe('a server that Holdfast may not replace', () => {
  beforeAll(async () => {
    await source.destroy()
    source = await createPhysicalSource({ live: true, config: { trialStart: false } })
    dataDir = source.cluster.dataDir
    await source.cluster.query('create table invoices (n int)')
    await prepareMistake()
  })
  const refusal = (name: string, next: string) => ({
    code: 'SOURCE_UNFIT',
    message: expect.stringContaining(`${name} manages the server`),
    next: expect.stringContaining(next),
  })

  it.each([
    ['pg_auto_failover', 'postgresql-auto-failover.conf', ''],
    ['Stolon', '../keeperstate', '{}'],
    ['repmgr', 'postgresql.auto.conf', "shared_preload_libraries = 'pg_stat_statements, repmgr'"],
    ['Pacemaker', 'postgresql.conf', "include '/var/lib/pgsql/tmp/rep_mode.conf' # added by pgsql RA"],
    ['CloudNativePG', 'custom.conf', "cnpg.config_sha256 = '0'"],
  ])('is refused at the preview if %s has left %s', async (name, file, line) => {
    const path = join(dataDir, file)
    const before = await readFile(path, 'utf8').catch(() => undefined)
    onTestFinished(() => (before === undefined ? rm(path) : writeFile(path, before)))
    await writeFile(path, `${before ?? ''}\n${line}\n`)
    await expect(open().preview(manifest)).rejects.toMatchObject(refusal(name, path))
  })

  it('is refused if the service commands control a manager, but not if a path only has its name', async () => {
    const commands = (...words: string[]) => ({ service: { stop: words, start: words } })
    await expect(
      open(commands('sudo', 'systemctl', 'stop', 'patroni.service')).preview(manifest),
    ).rejects.toMatchObject(refusal('Patroni', 'PostgreSQL itself'))
    await open(commands('pg_ctl', '-D', '/var/lib/patroni')).preview(manifest)
  })

  it('is not stopped if a manager appeared during staging', async () => {
    const live = open()
    const { staged } = await live.stage(manifest)
    const file = join(dataDir, 'patroni.dynamic.json')
    onTestFinished(() => rm(file, { force: true }))
    await writeFile(file, '{}')
    await expect(live.commit(manifest, await live.fingerprint(), staged)).rejects.toMatchObject(
      refusal('Patroni', file),
    )
    await live.rollback(manifest)
    expect(await countInvoices()).toBe(0)
  })

  it("is refused if the source's server is another one, or is remote and silent", async () => {
    const other = await createCluster()
    onTestFinished(() => other.destroy())
    await expect(open({}, other.connection()).preview(manifest)).rejects.toMatchObject({ code: 'WRONG_HOST' })
    await expect(open({}, 'host=192.0.2.1 user=postgres connect_timeout=1').preview(manifest)).rejects.toMatchObject({
      code: 'WRONG_HOST',
    })
  })

  it("recognizes the source's server with a role that may not read files", async () => {
    const other = await createCluster()
    onTestFinished(() => other.destroy())
    for (const cluster of [source.cluster, other]) await cluster.query('create role plain login')
    await open({}, `${source.cluster.connection()} user=plain`).preview(manifest)
    await expect(open({}, `${other.connection()} user=plain`).preview(manifest)).rejects.toMatchObject({
      code: 'WRONG_HOST',
    })
  })

  it('is refused under a real Patroni, also after it has stopped', async () => {
    const site = {
      host: 'db1',
      address: '127.0.0.1',
      port: source.cluster.port,
      dataDir,
      binDir: POSTGRES_BIN,
    } as SiteConfig
    const patroni = await startPatroni(site, join(source.root, 'patroni'))
    try {
      await expect(open().preview(manifest, { time })).rejects.toMatchObject(refusal('Patroni', 'docs/patroni.md'))
    } finally {
      await patroni.stop()
    }
    await expect(open().preview(manifest)).rejects.toMatchObject(
      refusal('Patroni', `delete ${dataDir}/patroni.dynamic.json`),
    )
  })
})
