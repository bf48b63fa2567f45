/** Tests that a real worker fails backups whose source or repository stops responding, but not slow, healthy steps. */
import { afterAll, afterEach, beforeAll, expect, test, vi } from 'vitest'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import { type RedisServer, startRedis } from '../../scripts/toolbox/redis.ts'
import { type S3Server, startS3 } from '../../scripts/toolbox/s3.ts'
import { withClient } from '../../src/postgres/connection/client.ts'
import { withServer } from '../../src/drivers/redis/client.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { type StallingProxy, startStallingProxy } from '../support/stalling-proxy.ts'
import { awaitFailureDetails } from '../support/workflows/source.ts'

/** Long enough that a healthy step on a busy machine does not look stalled. */
const STALL_SECONDS = 10
/** Long enough for the watchdog to end the step, if it saw no progress. */
const SLOW_SECONDS = 15

let cluster: Cluster
let redis: RedisServer
let toPostgres: StallingProxy
let toRedis: StallingProxy
let s3: S3Server
let toS3: StallingProxy
let stack: SourceStack

const sample =
  (driver: string, config: object, env = {}) =>
  async () => ({
    driver,
    config: { stallTimeout: `${STALL_SECONDS}s`, ...config },
    env,
    contents: async () => '',
    change: async () => {},
    destroy: async () => {},
    leftovers: async () => [],
    close: async () => {},
  })

beforeAll(async () => {
  cluster = await createCluster({ dbname: 'shop' })
  await cluster.query('create table orders as select generate_series(1, 1000) as id', 'shop')
  await cluster.query('create database slow')
  await cluster.query('create database large')
  await cluster.query(`create table orders as select repeat('x', 1000) from generate_series(1, 70000)`, 'large')
  redis = await startRedis({ args: ['--repl-diskless-sync', 'no'] })
  toPostgres = await startStallingProxy({ host: cluster.address, port: cluster.port })
  toRedis = await startStallingProxy({ host: '127.0.0.1', port: redis.port })
  s3 = await startS3({ tls: false })
  await s3.createBucket('far')
  // This process creates the repository, and the worker uses it.
  const keys = { KEY: s3.accessKeyId, SECRET: s3.secretAccessKey }
  for (const [name, value] of Object.entries(keys)) vi.stubEnv(name, value)
  toS3 = await startStallingProxy({ host: '127.0.0.1', port: s3.port })
  const far = {
    type: 's3',
    bucket: 'far',
    endpoint: `http://127.0.0.1:${toS3.port}`,
    accessKeyId: '${env:KEY}',
    secretAccessKey: '${env:SECRET}',
  }
  const connection = `host=127.0.0.1 port=${toPostgres.port} user=${cluster.user} dbname=shop connect_timeout=8`
  stack = await openSourceStack(
    {
      shop: sample('postgres-logical', { connection }),
      large: sample('postgres-logical', { connection: `${connection} dbname=large` }),
      slow: sample('postgres-logical', { connection: cluster.connection('slow') }),
      cache: sample('redis', { url: `redis://127.0.0.1:${toRedis.port}` }),
      remote: sample('postgres-logical', { connection: cluster.connection('shop'), repository: 'far' }, keys),
      patient: sample(
        'postgres-logical',
        { connection: cluster.connection('shop'), repository: 'far', stallTimeout: '15m' },
        keys,
      ),
    },
    { repositories: { far } },
  )
})
afterEach(() => {
  toPostgres.recover()
  toRedis.recover()
  toS3.recover()
})
afterAll(async () => {
  await stack?.close()
  await Promise.all([toPostgres?.stop(), toRedis?.stop(), toS3?.stop(), s3?.stop(), redis?.stop(), cluster?.destroy()])
})

const backup = (source: string, more = {}) => stack.run('backup', { source, ...more })
const locks = () => cluster.query(`select from pg_locks where relation = 'orders'::regclass`, 'shop')

test('a dump whose connection stalls fails, and releases its table locks and its source', async () => {
  toPostgres.stallAt(/COPY public\.orders/)
  expect(await awaitFailureDetails(backup('shop'))).toMatchObject({
    code: 'STALLED',
    message: expect.stringMatching(/dump of shop .* pg_dump/),
  })
  await until(async () => (await locks()).length === 0, { timeoutMs: 30_000, label: 'the locks to be released' })
  toPostgres.recover()
  expect(await backup('shop')).toMatchObject({ outcome: 'success' })
})

test('a dump fails, and releases its table locks, if the connection of a thread that reads a table stalls', async () => {
  toPostgres.stallAt(/copy \(select/)
  expect(await awaitFailureDetails(backup('large'))).toMatchObject({
    code: 'STALLED',
    message: expect.stringContaining('the reader of the large tables'),
  })
  const listLocks = () => cluster.query(`select from pg_locks where relation = 'orders'::regclass`, 'large')
  await until(async () => (await listLocks()).length === 0, { timeoutMs: 30_000, label: 'the locks to be released' })
})

test('if the whole server is cut off, the error gives the statement that releases the locks', async () => {
  toPostgres.stallAt(/COPY public\.orders/, { everything: true })
  const { code, message } = (await awaitFailureDetails(backup('shop'))) as { code: string; message: string }
  expect(code, message).toBe('STALLED')
  expect(await locks()).not.toEqual([])
  for (const [statement] of message.matchAll(/select pg_terminate_backend.*?%'/g)) await cluster.query(statement)
  await until(async () => (await locks()).length === 0, { timeoutMs: 30_000, label: 'the locks to be released' })
})

test('a backup whose repository stalls an upload fails', async () => {
  toS3.stallAt(/^PUT \S*\/data\//)
  expect(await awaitFailureDetails(backup('remote'))).toMatchObject({
    code: 'STALLED',
    message: expect.stringContaining('the repository to'),
  })
  expect(await locks()).toEqual([])
  toS3.recover()
  expect(await backup('remote')).toMatchObject({ outcome: 'success' })
})

test('a backup whose repository goes silent fails, without waiting for its clean-up', async () => {
  toS3.stallAt(/^PUT \S*\/data\//, { everything: true })
  expect(await awaitFailureDetails(backup('patient'))).toMatchObject({
    code: 'STORE_UNREACHABLE',
    message: expect.stringContaining('does not answer'),
  })
  expect(await locks()).toEqual([])
})

test('a restore that builds an index without output or CPU time is not stopped', async () => {
  await withClient(cluster.connection('slow'), {}, (client) =>
    client.query(`create table public.t as select 1 as id;
      create function public.slow(int) returns int immutable language plpgsql as 'begin return $1; end';
      create index on public.t (public.slow(id));
      create or replace function public.slow(int) returns int immutable language plpgsql
        as 'begin perform pg_sleep(${SLOW_SECONDS}) where current_query() like ''%CREATE INDEX%''; return $1; end'`),
  )
  expect(await backup('slow', { verify: 'restore' })).toMatchObject({ warnings: [], verification: { ok: true } })
})

test('a Redis backup whose transfer stalls fails', async () => {
  toRedis.stallAt(/SYNC/)
  expect(await awaitFailureDetails(backup('cache'))).toMatchObject({ code: 'STALLED' })
})

test('a Redis backup that waits for a slow save is not stopped', async () => {
  await withServer({ host: '127.0.0.1', port: redis.port }, async (client) => {
    await client.set('key', 'value')
    await client.config('SET', 'rdb-key-save-delay', SLOW_SECONDS * 1_000_000)
  })
  expect(await backup('cache')).toMatchObject({ source: 'cache', id: expect.any(String) })
})
