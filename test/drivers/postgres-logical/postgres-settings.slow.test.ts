/**
 * Tests that a dump is restored with the libraries and settings of its source: to a scratch instance, and in place on
 * another server.
 */
import { mkdir, readdir, readFile, symlink } from 'node:fs/promises'
import { totalmem } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { createVerifyActivities } from '../../../activities/verify/verify.ts'
import type { Services } from '../../../activities/runtime/services.ts'
import { errors } from '../../../src/core/errors.ts'
import { type Cluster, createCluster } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { readPart } from '../../../src/driver-kit/manifest.ts'
import { queryRows } from '../../../src/postgres/connection/client.ts'
import { stopInstance } from '../../../src/postgres/instance/isolated-instance.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { inActivity } from '../../support/activity.ts'
import { catalogOn } from '../../support/catalog.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  configOf,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  restoreAndAsk,
  root,
  source,
} from '../../support/logical-cases.ts'
import { storingScripts } from '../../support/script-source.ts'
import { warningsOf } from '../../support/warnings.ts'

const SECRET = "s3cret \\ 'value'"
const SCHEMA = `create extension age; create extension pg_stat_statements;
  create table notes (n int check (n < current_setting('app.max')::int), at timestamptz); insert into notes values (1, '2026-01-01 20:00Z');
  create function signature(int) returns text immutable language sql return md5($1 || current_setting('app.jwt_secret'));
  create table signed (n int, signature text generated always as (signature(n)) stored); insert into signed values (1);
  create index on signed (signature(n + 1));
  create materialized view days as select at::date::text as day, current_setting('app.settings.region') as region,
    current_setting('lc_monetary') as money from notes`
const ASK = `select day, region, money, signature = md5('1' || $$${SECRET}$$) as "isSigned" from public.days, public.signed`
const ANSWER = [{ day: '2026-01-02', region: 'east', money: 'C', isSigned: true }]

describe.skipIf(!lookUpProgram('postgres-17-extensions'))('a source with its own libraries and settings', () => {
  /** A server without the source's settings that logs every statement. */
  let plain: Cluster
  let manifest: Manifest
  const driverOn = (server: Cluster, database: string, binDir = server.binDir) =>
    driverOf({ binDir }, server.connection(database))
  const backUp = (database: string) => takePoint(driverOn(cluster, database), repository, nextRequest())

  beforeAll(async () => {
    const settings = {
      shared_preload_libraries: 'pg_stat_statements, pgaudit, pg_cron',
      session_preload_libraries: 'age',
      'cron.host': 'elsewhere.example',
      'pgaudit.log': 'ddl',
      'app.max': '10',
      'app.only_checked': 'yes',
      timezone: 'Asia/Tokyo',
      lc_monetary: 'C',
      work_mem: '1TB',
    }
    await openLogicalCases({ version: '17-extensions', settings, dbname: 'app' })
    plain = await createCluster({
      version: '17-extensions',
      settings: { log_statement: 'all', lc_monetary: 'POSIX' },
      dbname: 'app',
    })
    await cluster.query(`alter system set app.jwt_secret = $$${SECRET}$$`)
    await cluster.query(`alter database app set app.settings.region = 'east'; select pg_reload_conf()`)
    const isReloaded = async () =>
      (await cluster.query(`select where current_setting('app.jwt_secret', true) <> ''`)).length > 0
    await until(isReloaded, { timeoutMs: 30_000, label: 'the reload' })
    await cluster.query(SCHEMA, 'app')
    manifest = await backUp('app')
  })
  afterAll(async () => {
    await plain?.destroy()
    await closeLogicalCases()
  })

  it('gives them to a scratch instance, also after a restart, with limited memory and no background jobs', async () => {
    const [driver, dir] = [driverOn(cluster, 'app'), join(root, 'restarted')]
    onTestFinished(() => driver.destroy({ dir }))
    const { target, warnings } = await driver.restore(contextFor(), manifest, source(), { dir })
    await stopInstance({ dataDir: join(dir, 'data') })
    const checks = [
      `select current_setting('app.only_checked') = 'yes'`,
      `select current_setting('age.enable_containment') = 'on'`,
      `select count(*) >= 0 from pg_stat_statements`,
      `select current_setting('cron.host') = 'localhost'`,
      `select pg_size_bytes(current_setting('work_mem')) between 5e6 and ${totalmem() / 64}`,
    ].map((sql) => ({ name: sql, sql }))
    const results = await driver.verify(contextFor(), manifest, target, { depth: 'full', checks })
    expect([warnings, failures(results), await queryRows(target.connection, ASK)]).toEqual([undefined, [], ANSWER])

    const workers = `select backend_type from pg_stat_activity where backend_type ~ 'cron'`
    expect([(await cluster.query(workers)).length > 0, await queryRows(target.connection, workers)]).toEqual([true, []])
    const visible = [join(dir, 'data', 'postmaster.opts'), join(dir, 'data.log')].map((file) => readFile(file, 'utf8'))
    expect([JSON.stringify(manifest), ...(await Promise.all(visible))].join()).not.toMatch(/s3cret|AUDIT/)
  })

  it('records the custom parameters that definitions use if the role is not a superuser, and reports the rest', async () => {
    await cluster.query('create role reader login in role pg_read_all_data')
    const driver = storingScripts(
      driverOf({ binDir: cluster.binDir, parts: ['database'] }, `${cluster.connection('app')} user=reader`),
      cluster.binDir,
    )
    const advice = (await driver.preflight(contextFor())).checks.find(({ name }) => name === 'server settings')
    expect(advice).toMatchObject({ ok: false, detail: expect.stringContaining('may not read the preloaded libraries') })
    const { warnings, rows } = await restoreAndAsk(driver, await takePoint(driver, repository, nextRequest()), ASK, {
      verify: false,
    })
    expect([warnings, rows]).toEqual([[], ANSWER])

    // The grants work in the source's database, and also only in `postgres`.
    const grants = advice?.next?.replace(/^.*?: /, '') ?? ''
    for (const database of ['app', 'postgres']) {
      await cluster.query('drop owned by reader', 'app')
      await cluster.query(grants, database)
      const recorded = JSON.parse(
        await readPart(await takePoint(driver, repository, nextRequest()), source(), 'settings'),
      )
      expect(recorded).toMatchObject({
        session: { 'app.only_checked': 'yes' },
        preloads: ['pg_stat_statements'],
        unreadable: [],
      })
    }
  })

  it('warns if the worker lacks a preloaded library, and fails permanently if the database needs it', async () => {
    const binDir = join(root, 'without-libraries', 'bin')
    await mkdir(join(binDir, '..', 'lib'), { recursive: true })
    await symlink(join(cluster.binDir, '..', 'lib', 'plpgsql.so'), join(binDir, '..', 'lib', 'plpgsql.so'))
    await mkdir(binDir)
    for (const name of await readdir(cluster.binDir)) await symlink(join(cluster.binDir, name), join(binDir, name))
    const driver = driverOn(cluster, 'postgres', binDir)
    const check = (await driver.preflight(contextFor())).checks.find(({ name }) => name === 'preloaded libraries')
    expect(check).toMatchObject({ ok: false, detail: expect.stringContaining('pg_stat_statements, pgaudit, pg_cron') })
    const { warnings } = await restoreAndAsk(driver, await backUp('postgres'), undefined, { verify: false })
    expect(warnings[0]?.message).toContain(
      'runs without the library pg_stat_statements, which the source preloads: it is not installed',
    )
    await expect(restoreAndAsk(driver, manifest)).rejects.toMatchObject({
      retryable: false,
      message: expect.stringContaining('its database needs the preloaded library pg_stat_statements'),
    })
  })

  it('leaves out a setting that the worker rejects, and lowers max_stack_depth to its limit', async () => {
    const point = await backUp('postgres')
    const recorded = {
      session: { lc_time: 'xx_XX', max_stack_depth: '1000GB' },
      libraries: {},
      sizes: {},
      unreadable: [],
    }
    const artifacts = source()
    const read: typeof artifacts.read = async (artifact) =>
      artifact.part === 'settings' ? Readable.from([Buffer.from(JSON.stringify(recorded))]) : artifacts.read(artifact)
    const [driver, dir] = [driverOn(cluster, 'postgres'), join(root, 'rejected')]
    onTestFinished(() => driver.destroy({ dir }))
    const { warnings } = await driver.restore(contextFor(), point, { ...artifacts, read }, { dir })
    expect(warningsOf({ warnings })).toEqual([
      expect.stringContaining('invalid value for parameter "lc_time": "xx_XX"'),
    ])
  })

  it('records a failed verification if the restore fails permanently or on every attempt, unless the worker is at fault', async () => {
    await createDatabase('broken')
    await cluster.query(`alter database broken set session_preload_libraries = absent;
      create role dumper superuser login; alter role dumper set session_preload_libraries = auto_explain`)
    const real = driverOf({ binDir: cluster.binDir }, `${cluster.connection('broken')} user=dumper`)
    const point = await takePoint(real, repository, nextRequest())
    const catalog = catalogOn(repository.store)
    await catalog.publishManifest(point)
    const verify = async (runId: string, attempt: number, message?: string) => {
      const driver = message ? { ...real, restore: () => Promise.reject(errors.processFailed(message)) } : real
      const services = {
        config: {
          encryption: { identityFile: repository.identity.file },
          sources: { orders: configOf() },
          repositories: {},
        },
        ...{ store: async () => repository.store, catalog: async () => catalog },
        ...{ repositoryDriver: async () => driver, scratchRoot: () => root },
      } as unknown as Services
      const input = {
        source: 'orders',
        id: point.id,
        depth: 'restore',
        keep: false,
        workflowId: 'verify',
        runId,
      } as const
      await inActivity(() => createVerifyActivities(services).verifyPoint(input), attempt).catch(() => {})
      const records = await catalog.listVerifications('orders', point.id)
      return records.filter((record) => record.runId === runId && !record.ok).map(({ checks }) => checks[0]?.actual)
    }
    expect(await verify('fatal', 1)).toEqual([
      expect.stringContaining('PostgreSQL reports: could not access file "absent"'),
    ])
    expect(await verify('early', 3, 'out of shared memory')).toEqual([])
    expect(await verify('last', 4, 'out of shared memory')).toEqual(['out of shared memory'])
    expect(await verify('disk', 4, 'No space left on device')).toEqual([])
  })

  it('refuses a restore in place beforehand if the server does not preload a library that the database needs', async () => {
    await expect(inPlaceOf(driverOn(plain, 'app')).check(manifest, '')).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('needs pg_stat_statements in shared_preload_libraries'),
    })
  })

  it('sets them only for its own sessions in a restore in place, and names those that the server lacks', async () => {
    await cluster.query('drop extension pg_stat_statements', 'app')
    const point = await backUp('app')
    const live = inPlaceOf(driverOn(plain, 'app'))
    await live.check(point, await live.fingerprint())
    const { warnings } = await live.stage(point)
    await live.commit(point, await live.fingerprint())
    expect(await readFile(plain.logFile, 'utf8')).not.toContain('s3cret')
    expect(warningsOf({ warnings })).toEqual([
      expect.stringMatching(/lacks settings .*app\.max, .*app\.jwt_secret, .*age in session_preload_libraries/),
    ])
    expect(await plain.query(ASK, 'app')).toEqual(ANSWER)
    expect(await plain.query(`select current_setting('app.max', true) as max`, 'app')).toEqual([{ max: null }])
  })

  describe('an index that needs more maintenance_work_mem', () => {
    let point: Manifest
    const INDEXES = `select count(*)::int as count from pg_indexes where indexdef ~ 'ivfflat'`
    beforeAll(async () => {
      const index = 'using ivfflat (v vector_cosine_ops) with (lists = 500)'
      await createDatabase('vectors')
      // The source preloads AGE, which breaks materialized views in a database without that extension. A restore must
      // not load it.
      await queryRows(
        `${cluster.connection('vectors')} options='-c session_preload_libraries= -c maintenance_work_mem=1GB'`,
        `set search_path = public; create extension vector; create table p (v vector(1536)); create index on p ${index};
         create materialized view m as table p; create index on m ${index}; insert into p select array_fill(1, '{1536}')::vector`,
      )
      await plain.query('create database vectors')
      point = await backUp('vectors')
    })

    it('is built with the amount that the error names, in a scratch instance and in place', async () => {
      const { checks, warnings, rows } = await restoreAndAsk(driverOn(cluster, 'vectors'), point, INDEXES)
      expect([failures(checks), warnings, rows]).toEqual([[], [], [{ count: 2 }]])
      const live = inPlaceOf(driverOn(plain, 'vectors'))
      expect(warningsOf(await live.stage(point)).join()).not.toContain('maintenance_work_mem')
      await live.commit(point, await live.fingerprint())
      expect(
        await plain.query(`${INDEXES} and not exists (select from pg_matviews where not ispopulated)`, 'vectors'),
      ).toEqual([{ count: 2 }])
    })

    it('is not built if the server is too small for that amount', async () => {
      const small = driverOf(
        { binDir: plain.binDir },
        `${plain.connection('vectors')} options='-c effective_cache_size=256MB'`,
      )
      await expect(inPlaceOf(small).stage(point)).rejects.toThrow(
        /memory required is .* at most half of effective_cache_size, which is 256MB/,
      )
    })
  })
})
