import { readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { createCluster, POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { buildRunName } from '../../../src/postgres/backup/backup-sessions.ts'
import { measureLargeObjects } from '../../../src/postgres/verify/content-digests.ts'
import { findRunningInstance } from '../../../src/postgres/instance/isolated-instance.ts'
import { longRunningEnvironment } from '../../../src/postgres/connection/session-settings.ts'
import { withReaders } from '../../../src/postgres/backup/snapshot-readers.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { contextFor, failures, nextRequest, openRepository, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  configOf,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalSource,
  openShopCases,
  programsWith,
  repository,
  root,
  roundTrip,
  sessions,
  source,
  stored,
} from '../../support/logical-cases.ts'
import { connect, withClient } from '../../support/session.ts'
import { withCommandLines } from '../../support/spawned.ts'
import { readTriggeredTraps, setTraps } from '../../support/traps.ts'

beforeAll(openShopCases)
afterAll(closeLogicalCases)

describe('backup of a busy server', () => {
  it('keeps the rows of a table that is truncated and refilled as the backup starts', async () => {
    await cluster.query('create table stage as select generate_series(1, 100) as n', 'shop')
    const turns = join(root, 'turns')
    const refill = 'begin; truncate stage; insert into stage select generate_series(1, 100); commit'
    const binDir = await programsWith(
      `case "$*" in *--snapshot*) if [ "$(cat ${turns} 2>/dev/null | wc -l)" -lt 3 ]; then echo >> ${turns}
       ${POSTGRES_BIN}/psql -q "${cluster.connection('shop')}" -c '${refill}' || exit 1; fi;; esac`,
    )
    try {
      const manifest = await takePoint(driverOf({ binDir, parts: ['database'] }), repository, nextRequest())
      expect(manifest.content?.tables['public.stage']?.rows).toBe(100)
      expect((await readFile(turns, 'utf8')).length).toBe(3)
    } finally {
      for (const path of [binDir, turns]) await rm(path, { recursive: true, force: true })
      await cluster.query('drop table stage', 'shop')
    }
  })

  it('keeps the rows of a table that is rotated as the backup starts', async () => {
    const filler = `create table filler as select repeat('x', 1000) from generate_series(1, 3000)`
    await createDatabase('rotating', `create table log as select generate_series(1, 100) as n; ${filler}`)
    const rotated = join(root, 'rotated')
    const binDir = await programsWith(
      `case "$*" in *--snapshot*) if mkdir ${rotated} 2>/dev/null; then
       ${POSTGRES_BIN}/psql -q "${cluster.connection('rotating')}" -c 'begin; alter table log rename to log_old; create table log (n int); commit' || exit 1; fi;; esac`,
    )
    try {
      const driver = driverOf({ binDir, parts: ['database'], scratchDir: root }, cluster.connection('rotating'))
      const { content } = await takePoint(driver, repository, nextRequest())
      expect([content?.tables['public.log']?.rows, content?.tables['public.log_old']?.rows]).toEqual([0, 100])
      await rm(rotated, { recursive: true })
    } finally {
      await rm(binDir, { recursive: true, force: true })
    }
  })

  // Like a worker of `pg_dump -j`, the session for pages locks the large tables a second time.
  it.each([
    { skipPages: false, holders: 1, twice: [] },
    { skipPages: true, holders: 2, twice: ['wide'] },
  ])(
    'locks $twice in a second session, and no index, with skipPages: $skipPages',
    async ({ skipPages, holders, twice }) => {
      // The large object stays with pg_dump.
      await cluster.query(
        `create table wide as select repeat('x', 1000) as a from generate_series(1, 4000);
         select lo_from_bytea(1, convert_to(repeat('x', 4000000), 'utf8'))`,
        'shop',
      )
      onTestFinished(async () => void (await cluster.query('drop table wide; select lo_unlink(1)', 'shop')))
      const driver = driverOf({ parts: ['database'], skipPages })
      let locks: Promise<unknown> | undefined
      // The dump is not read further until the locks are read, so pg_dump cannot end.
      const capture: Source['backup'] = (context, request, sink) =>
        driver.backup(context, request, {
          ...sink,
          openChunked(part) {
            locks ??= cluster.query(
              `with held as (select pid, relname::text, relkind, mode
               from pg_locks l join pg_stat_activity a using (pid) join pg_class c on c.oid = l.relation
               where a.application_name like 'holdfast%' and l.relation >= 16384)
             select count(distinct pid)::int as holders, count(*) filter (where relkind = 'i')::int as indexes, array_agg(distinct mode) as modes,
               array(select relname from held group by relname having count(*) > 1) as twice from held`,
              'shop',
            )
            const writer = sink.openChunked(part)
            const drain = writer.drain.bind(writer)
            return Object.assign(writer, { drain: () => Promise.resolve(locks).then(drain) })
          },
        })
      await takePoint({ ...driver, backup: capture }, repository, nextRequest())
      expect(await locks).toEqual([{ holders, indexes: 0, modes: ['AccessShareLock'], twice }])
    },
  )
})

it('backs up a server whose lock table is just large enough for pg_dump', async () => {
  const small = await createCluster({
    dbname: 'shop',
    settings: { max_locks_per_transaction: '10', max_connections: '20' },
  })
  try {
    for (let hundred = 0; hundred < 3; hundred++)
      await small.query(
        `do $$ begin for i in 1..100 loop execute format('create table part_%s_%s (id int primary key, at int unique)', ${hundred}, i); commit; end loop; end $$`,
        'shop',
      )
    const manifest = await takePoint(
      driverOf({ parts: ['database'] }, small.connection('shop')),
      repository,
      nextRequest(),
    )
    expect(Object.keys(manifest.content?.tables ?? {})).toHaveLength(300)
  } finally {
    await small.destroy()
  }
})

it('the digest of large objects covers every chunk, for any object size', async () => {
  const [mebibyte, count] = [1_048_576, 30]
  await createDatabase('objects')
  await cluster.query(
    `select lo_from_bytea(0, convert_to(repeat('x', i), 'utf8')) from unnest(array[0, 1, ${mebibyte - 1}, ${mebibyte}, ${mebibyte + 1}, ${2 * mebibyte}]) i;
     select lo_from_bytea(0, 'y') from generate_series(7, ${count})`,
    'objects',
  )
  const [before] = await cluster.query(
    `with opened as materialized (select oid, lo_open(oid, 262144) as handle from pg_largeobject_metadata),
       sized as materialized (select oid, lo_lseek64(handle, 0, 2) as bytes, handle from opened),
       chunks as (select oid, at, lo_get(oid, at, 1048576) as chunk from sized, generate_series(0, greatest(bytes - 1, 0), 1048576) as at)
     select sum(hashtextextended(oid::text || ':' || at::text || ':' || encode(chunk, 'hex') collate "C", 0))::text as digest from chunks`,
    'objects',
  )
  expect(
    await withReaders(cluster.connection('objects'), {}, ({ clients: [client] }) => measureLargeObjects(client)),
  ).toEqual({
    count,
    ...before,
  })
})

it('backs up two sources with the same settings in the same second', async () => {
  const request = nextRequest()
  const elsewhere = await openRepository()
  try {
    const driver = (name: string) => openLogicalSource(configOf(), cluster.connection('shop'), {}, name)
    const taken = [takePoint(driver('hourly'), repository, request), takePoint(driver('nightly'), elsewhere, request)]
    const [hourly, nightly] = await Promise.all(taken)
    expect(hourly?.content).toEqual(nightly?.content)
  } finally {
    await rm(elsewhere.dir, { recursive: true })
  }
})

describe('a failed dump', () => {
  it('times out on a locked table and leaves no artifact or session', async () => {
    const locker = await connect(cluster.connection('shop'))
    const request = nextRequest()
    try {
      await locker.query('begin; lock table sales.lines in access exclusive mode')
      // The error is the same whether pg_dump or the row-counting session times out first.
      await expect(
        takePoint(driverOf({ parts: ['database'] }, undefined, { lockWaitMs: 1_000 }), repository, request),
      ).rejects.toMatchObject({
        code: 'SOURCE_LOCKED',
        retryable: true,
        message: expect.stringContaining('holds a lock on it'),
      })
    } finally {
      await locker.end()
    }
    await until(async () => (await sessions()).length === 0, { timeoutMs: 60_000, label: 'the sessions to end' })
    expect(await stored(request.id)).toEqual([])
  })

  it('leaves no part of the dump and no session if pg_dump is killed', async () => {
    await cluster.query(`create table bulk as select repeat('x', 1000) as a from generate_series(1, 3000)`, 'shop')
    const request = nextRequest()
    // The dump ends within the rows of this table, while an object for them is being written.
    const splitSizes = { own: 100_000, object: 10_000_000 }
    const binDir = await programsWith(
      `case "$*" in *--snapshot*) ${POSTGRES_BIN}/pg_dump "$@" | head -c 2000000; kill -KILL $$;; esac`,
    )
    try {
      await expect(
        takePoint(
          driverOf({ binDir, parts: ['database'], tables: ['bulk'], skipPages: false }, undefined, { splitSizes }),
          repository,
          request,
        ),
      ).rejects.toMatchObject({
        code: 'PROCESS_FAILED',
        message: expect.stringContaining('SIGKILL'),
      })
      await until(async () => (await sessions()).length === 0, { timeoutMs: 60_000, label: 'the sessions to end' })
      // The settings are a separate, complete object. The workflow discards them.
      expect((await stored(request.id)).filter((name) => !name.startsWith('settings'))).toEqual([])
    } finally {
      await rm(binDir, { recursive: true })
      await cluster.query('drop table bulk', 'shop')
    }
  })

  it('is retried with new object keys, after the sessions of the previous attempt are terminated', async () => {
    const request = nextRequest()
    const left = await connect(cluster.connection('shop'), {
      applicationName: `holdfast ${buildRunName({ name: 'orders', connection: cluster.connection('shop'), config: configOf({ parts: ['database'] }) }, request.id)} 1`,
    })
    const manifest = await takePoint(driverOf({ parts: ['database'] }), repository, { ...request, attempt: 2 })
    await expect(left.query('select 1')).rejects.toThrow()
    await left.end().catch(() => {})
    expect(manifest.artifacts.filter(({ key }) => !key.endsWith('.2.zst.age'))).toEqual([])
  })
})

describe('preflight', () => {
  it('rejects client programs that are older than the server', async () => {
    const binDir = join(root, 'old')
    await run({ program: 'mkdir', args: ['-p', binDir] })
    await writeFile(join(binDir, 'pg_dump'), '#!/bin/sh\necho "pg_dump (PostgreSQL) 14.9"\n', { mode: 0o755 })
    await expect(driverOf({ binDir }).preflight(contextFor())).rejects.toMatchObject({
      code: 'VERSION_UNFIT',
      object: binDir,
      next: expect.stringContaining('PostgreSQL 15'),
    })
    await rm(binDir, { recursive: true })
  })

  it('lists missing grants; once they are granted, a non-superuser role can back up and verify', async () => {
    await cluster.query(
      `refresh materialized view sales.totals; create role reader login password 'p-e-e-k'; grant usage on schema sales to reader`,
      'shop',
    )
    const connection = `${cluster.connection('shop').replace('user=postgres', 'user=reader')} password=p-e-e-k`
    const driver = driverOf({}, connection)
    const check = (await driver.preflight(contextFor())).checks.find(({ name }) => name === 'grants')
    expect(check).toMatchObject({
      ok: false,
      required: true,
      next: expect.stringContaining('grant select on sales.orders to "reader"'),
    })
    await cluster.query(
      'grant pg_read_all_data to reader; grant select on large object 4711, 4712 to reader; alter role reader bypassrls',
      'shop',
    )
    expect((await driver.preflight(contextFor())).checks.filter(({ ok, required }) => required && !ok)).toEqual([])

    await cluster.query(
      `create subscription news connection 'host=nowhere' publication p with (connect = false)`,
      'shop',
    )
    const { result, commandLines } = await withCommandLines(() => roundTrip(driver))
    const { checks, manifest } = result
    expect(failures(checks)).toEqual([])
    expect(manifest.omissions?.filter(({ cause }) => cause === 'unavailable').flatMap(({ names }) => names)).toEqual([
      'subscription news',
      'role passwords',
    ])
    expect(commandLines).toContainEqual(expect.stringContaining('pg_dump'))
    expect(commandLines.filter((line) => line.includes('p-e-e-k'))).toEqual([])
    expect(JSON.stringify(manifest)).not.toContain('p-e-e-k')
  })

  it('reports a table pattern that matches nothing', async () => {
    const { checks } = await driverOf({ tables: ['sales.orders', 'sales.ordrs'] }).preflight(contextFor())
    expect(checks.find(({ name }) => name === 'selection')).toMatchObject({
      ok: false,
      required: true,
      detail: 'nothing matches sales.ordrs',
    })
  })

  it('throws SOURCE_UNREACHABLE, retryable for a closed port but not for a missing database', async () => {
    await expect(
      driverOf({}, `host=127.0.0.1 port=${await freePort()} user=x dbname=x`).preflight(contextFor()),
    ).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      retryable: true,
    })
    await expect(driverOf({}, cluster.connection('nowhere')).preflight(contextFor())).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      retryable: false,
    })
  })
})

describe('a restored instance', () => {
  let manifest: Manifest
  beforeAll(async () => {
    // The index `orders_note` needs a full leaf page to damage.
    await cluster.query('insert into sales.orders (note) select md5(n::text) from generate_series(101, 1000) n', 'shop')
    manifest = await takePoint(driverOf(), repository, nextRequest())
  })

  it('is restarted by the next verification after a kill, and fails amcheck if an index is corrupt', async () => {
    const driver = driverOf()
    const dir = join(root, manifest.id)
    const { target } = await driver.restore(contextFor(), manifest, source(), { dir })
    const verify = () => driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
    const client = await connect(target.connection)
    const {
      rows: [index],
    } = await client.query(`select pg_relation_filepath('sales.orders_note') as file`)
    await client.query('checkpoint')
    await client.end()
    process.kill((await findRunningInstance(join(dir, 'data')))?.pid ?? 0, 'SIGKILL')
    await until(async () => !(await findRunningInstance(join(dir, 'data'))), {
      timeoutMs: 60_000,
      label: 'the server to be gone',
    })
    expect(failures(await verify())).toEqual([])

    const running = await findRunningInstance(join(dir, 'data'))
    process.kill(running?.pid ?? 0, 'SIGINT')
    await until(async () => !(await findRunningInstance(join(dir, 'data'))), {
      timeoutMs: 60_000,
      label: 'the server to stop',
    })
    const file = join(dir, 'data', String(index.file))
    const bytes = await readFile(file)
    bytes.copy(bytes, 8192 + 4000, 8192 + 6000, 8192 + 7000)
    await writeFile(file, bytes)
    // The corruption can crash the server, so concurrent checks may fail too.
    expect(failures(await verify()).map(({ name }) => name)).toContain('amcheck')
    await driver.destroy({ dir })
    expect(await readdir(root)).toEqual([])
  })

  it('leaves no shared memory after the server was killed', async () => {
    const driver = driverOf()
    const dir = join(root, manifest.id)
    await driver.restore(contextFor(), manifest, source(), { dir })
    const [, , , , , , memory] = (await readFile(join(dir, 'data', 'postmaster.pid'), 'utf8')).split('\n')
    const key = String(Number(memory?.trim().split(/\s+/)[0]) | 0)
    process.kill((await findRunningInstance(join(dir, 'data')))?.pid ?? Number.NaN, 'SIGKILL')
    await driver.destroy({ dir })
    const keys = (await readFile('/proc/sysvipc/shm', 'utf8')).split('\n').map((line) => line.trim().split(/\s+/)[0])
    expect(key).not.toBe('0')
    expect(keys).not.toContain(key)
  })

  it('rejects a time target, and neither overwrites nor deletes a directory with unrelated files', async () => {
    const driver = driverOf()
    await expect(
      driver.restore(contextFor(), manifest, source(), { dir: join(root, 'x'), to: { time: '2024-01-01T00:00:00Z' } }),
    ).rejects.toMatchObject({ code: 'TARGET_OUT_OF_RANGE' })
    const theirs = join(root, 'theirs')
    await run({ program: 'mkdir', args: [theirs] })
    await writeFile(join(theirs, 'thesis.tex'), 'years of work')
    await expect(driver.restore(contextFor(), manifest, source(), { dir: theirs })).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      object: theirs,
    })
    await expect(driver.destroy({ dir: theirs })).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
    expect(await readdir(theirs)).toEqual(['thesis.tex'])
    await rm(theirs, { recursive: true })
  })

  it('is not created if disk space is insufficient', async () => {
    const huge = structuredClone(manifest)
    Object.assign(huge.consistency['database'] as object, { bytes: 1e17 })
    await expect(driverOf().restore(contextFor(), huge, source(), { dir: join(root, 'x') })).rejects.toMatchObject({
      code: 'SPACE_SHORT',
    })
    expect(await readdir(root)).toEqual([])
  })
})

it('backup, verification and restore do not run functions, operators or views planted by the database owner', async () => {
  await createDatabase('trapped')
  await setTraps(cluster, 'trapped')
  const driver = driverOf({ tables: ['trapped'] }, cluster.connection('trapped'))
  expect((await driver.preflight(contextFor())).checks.filter(({ ok }) => !ok)).toEqual([])
  const whole = driverOf({}, cluster.connection('trapped'))
  const manifest = await takePoint(whole, repository, nextRequest())
  const dir = join(root, manifest.id)
  const { target } = await whole.restore(contextFor(), manifest, source(), { dir })
  const own = [{ name: 'a table without its schema', sql: 'select exists (select from trapped)' }]
  expect(failures(await whole.verify(contextFor(), manifest, target, { depth: 'full', checks: own }))).toEqual([])
  expect(await readTriggeredTraps(join(dir, 'data.log'))).toEqual([])
  await whole.destroy({ dir })

  const live = inPlaceOf(whole)
  const confirm = await live.fingerprint()
  await live.check(manifest, confirm)
  await live.stage(manifest)
  await live.commit(manifest, confirm)
  expect(await readTriggeredTraps(cluster.logFile)).toEqual([])
})

it.skipIf(!lookUpProgram('postgres-17'))(
  'timeouts set on the database do not apply to backup, restore or verification',
  async () => {
    const newer = await createCluster({ version: 17, dbname: 'hurried' })
    onTestFinished(() => newer.destroy())
    // The function of the index logs the timeouts of each session that builds or analyzes it.
    const timeouts = `current_setting('transaction_timeout') || ' ' || current_setting('idle_session_timeout')`
    await newer.query(
      `create function logged(n int) returns int language plpgsql immutable as $$ begin
       raise log 'timeouts of %: %', substring(upper(current_query()) from 'CREATE INDEX|ANALYZE'), ${timeouts}; return n; end $$;
     create table kept as select 1 as n; create index on kept (logged(n))`,
      'hurried',
    )
    // The startup packet overrides these three, so they never apply.
    for (const name of ['statement', 'idle_in_transaction_session', 'lock'])
      await newer.query(`alter database hurried set ${name}_timeout = '1ms'`)
    // These two apply until the first statement of a session resets them. They must not expire, so the test reads their
    // values.
    for (const name of ['transaction', 'idle_session'])
      await newer.query(`alter database hurried set ${name}_timeout = '1h'`)
    const { rows } = await withClient(newer.connection('hurried'), {}, (client) =>
      client.query(`select ${timeouts} as timeouts`),
    )
    expect(rows).toEqual([{ timeouts: '0 0' }])
    const env = await withClient(newer.connection('hurried'), {}, (client) =>
      longRunningEnvironment(client, newer.connection('hurried')),
    )
    const psql = await run({ program: join(newer.binDir, 'psql'), args: ['-XAtc', `select ${timeouts}`], env })
    expect(psql.stdout).toBe('0 0\n')

    const driver = driverOf({ binDir: newer.binDir }, newer.connection('hurried'))
    const manifest = await takePoint(driver, repository, nextRequest())
    const dir = join(root, manifest.id)
    onTestFinished(() => driver.destroy({ dir }))
    const { target } = await driver.restore(contextFor(), manifest, source(), { dir })
    const own = [
      { name: 'slow', sql: 'select pg_sleep(0.1) is not null' },
      { name: 'timeouts are off', sql: `select ${timeouts} = '0 0'` },
      {
        name: 'timeouts are restored',
        sql: `select 'idle_session_timeout=1h' = any(setconfig) from pg_db_role_setting`,
      },
    ]
    expect(failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: own }))).toEqual([])
    const logged = (await readFile(join(dir, 'data.log'), 'utf8')).match(/(?<=LOG: +timeouts of ).*/g)
    expect(new Set(logged)).toEqual(new Set(['CREATE INDEX: 0 0', 'ANALYZE: 0 0']))
  },
)
