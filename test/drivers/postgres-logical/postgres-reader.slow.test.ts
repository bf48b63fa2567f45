/** Tests that Holdfast's own reader of large tables stores the bytes of pg_dump, and fails like pg_dump. */
import { open, rm } from 'node:fs/promises'
import { join } from 'node:path'
import pg from 'pg'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { compareReader } from '../../../scripts/applications/compare-reader.ts'
import { createCertificate } from '../../../scripts/toolbox/certificate.ts'
import { createAccessibleTempDir, createCluster, OS_USER, postgresBin } from '../../../scripts/toolbox/postgres.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { LogicalSourceConfig } from '../../../src/postgres/dump-config.ts'
import type { ArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor, nextRequest, takePoint } from '../../conformance/driver.ts'
import { backUpAndCompare } from '../../support/differential-dump.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  openLogicalCases,
  repository,
  sessions,
} from '../../support/logical-cases.ts'
import { expectSameBytes } from '../../support/reader-shapes.ts'
import { closeSession, connect } from '../../support/session.ts'

// This server has TLS, over which the reader's socket allocates its buffers. The other servers have none.
let certificateDir: string
beforeAll(async () => {
  certificateDir = await createAccessibleTempDir('holdfast-certificate-')
  const { certFile, keyFile } = await createCertificate(certificateDir, ['DNS:localhost'])
  if (OS_USER) await run({ program: 'chown', args: [OS_USER, keyFile] })
  await openLogicalCases({ settings: { ssl: 'on', ssl_cert_file: certFile, ssl_key_file: keyFile } })
})
afterAll(() => closeLogicalCases().then(() => rm(certificateDir, { recursive: true })))

describe('the reader stores the bytes of pg_dump', () => {
  it.each([14, 18] as const)('on PostgreSQL %i', async (version) => {
    const server = await createCluster({ version })
    onTestFinished(() => server.destroy())
    await expectSameBytes(server)
  })

  it('if pg_dump is newer than the server, and knows more keywords', async () => {
    const server = await createCluster()
    onTestFinished(() => server.destroy())
    await expectSameBytes(server, postgresBin(18))
  })

  it.each(['LATIN1', 'EUC_JP', 'SQL_ASCII'])('in a database with the encoding %s', async (encoding) => {
    const database = encoding.toLowerCase()
    const text = String.raw`convert_from('\xa4a2', '${encoding}')`
    await cluster.query(`create database ${database} template template0 encoding '${encoding}' locale 'C'`)
    await cluster.query(
      `create table plain as select ${text} as note;
       do $$ begin execute format('create table named as select 1 as %I', ${text}); end $$`,
      database,
    )
    expect(await compareReader({ ...cluster, connection: cluster.connection(database), isThreaded: false })).toEqual({
      readTables: 1,
      readWhole: { 'public.named': expect.stringMatching(/not (ASCII|UTF-8)/) },
      differences: [],
    })
  })
})

let serial = 0
/** The text of `orders` is 40 MB, which is more than all buffers hold. */
async function startCase(config: Partial<LogicalSourceConfig> = {}) {
  const database = `case_${++serial}`
  await createDatabase(
    database,
    `create table orders (id int primary key, note text);
     insert into orders select n, repeat(md5(n::text), 40) from generate_series(1, 32000) n`,
  )
  const driver = driverOf({ parts: ['database'], ...config }, `${cluster.connection(database)} sslmode=require`, {
    minParallelBytes: 100_000,
  })
  return { database, driver, query: (sql: string) => cluster.query(sql, database) }
}

/** Stalls the upload of the reader's first rows until `meanwhile` has ended. */
function stallUpload(driver: Source, meanwhile: () => Promise<unknown>): Source {
  let stall: Promise<unknown> | undefined
  const wrap = (sink: ArtifactSink): ArtifactSink => ({
    ...sink,
    openChunked(part) {
      const writer = sink.openChunked(part)
      const drain = writer.drain.bind(writer)
      const stalled = () => {
        stall ??= waitFor(`${READER} and wait_event = 'ClientWrite'`).then(meanwhile)
        return stall.then(drain)
      }
      return part.part === 'database/data' ? writer : Object.assign(writer, { drain: stalled })
    },
  })
  return { ...driver, backup: (context, request, sink) => driver.backup(context, request, wrap(sink)) }
}

const READER = `from pg_stat_activity where query like 'copy (select%' and state = 'active'`
const waitFor = (from: string) =>
  until(async () => (await cluster.query(`select ${from}`)).length > 0, { timeoutMs: 60_000, label: from })

it('makes the server read each row of a large table once in a full backup', async () => {
  const { driver, query } = await startCase()
  const previous = await takePoint(driver, repository, nextRequest())
  const countReads = async () => {
    await expect.poll(sessions).toEqual([])
    const [row] = await query(`select (seq_tup_read + idx_tup_fetch)::int as rows from pg_stat_user_tables`)
    return Number(row?.['rows'])
  }
  const before = await countReads()
  const { consistency } = await takePoint(driver, repository, { ...nextRequest(), previous })
  expect([(await countReads()) - before, consistency.pages]).toEqual([32_000, undefined])
})

describe('while the upload is stalled, the reader', () => {
  it('gives way to a statement that needs an index, and completes the table with COPY', async () => {
    const { driver, database } = await startCase()
    const rebuilder = await connect(cluster.connection(database))
    onTestFinished(() => closeSession(rebuilder))
    const stalled = stallUpload(driver, () => rebuilder.query('reindex index orders_pkey'))
    const { consistency, content } = await takePoint(stalled, repository, nextRequest())
    expect(consistency.pages?.readWhole).toEqual({ 'public.orders': 'another session needed one of its indexes' })

    const withPgDump = driverOf({ parts: ['database'], skipPages: false }, cluster.connection(database))
    expect(content).toEqual((await takePoint(withPgDump, repository, nextRequest())).content)
  })

  it('closes its session when the backup is cancelled', async () => {
    const { driver } = await startCase()
    const cancelled = new AbortController()
    const stalled = stallUpload(driver, async () => {
      cancelled.abort()
      await until(async () => (await sessions()).length === 0, { timeoutMs: 60_000, label: 'the sessions to end' })
    })
    const backup = takePoint(stalled, repository, nextRequest(), { ...contextFor(), signal: cancelled.signal })
    await expect(backup).rejects.toMatchObject({ code: 'CANCELLED' })
  })

  it('fails the attempt if the server ends its session', async () => {
    const { driver } = await startCase()
    const stalled = stallUpload(driver, () => cluster.query(`select pg_terminate_backend(pid) ${READER}`))
    await expect(takePoint(stalled, repository, nextRequest())).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
      retryable: true,
      object: 'public.orders',
    })
    await expect.poll(sessions).toEqual([])
  })
})

it('names a damaged table, and does not retry', async () => {
  const { driver, query } = await startCase()
  const [{ path } = {}] = await query(`select pg_relation_filepath('orders') as path`)
  await cluster.stop()
  const file = await open(join(cluster.dataDir, String(path)), 'r+')
  await file.write(Buffer.alloc(24, 0xff), 0, 24, 3000 * 8192).finally(() => file.close())
  await cluster.start()
  await expect(takePoint(driver, repository, nextRequest())).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
    object: 'public.orders',
    message: expect.stringContaining('the stored data is damaged'),
  })
})

it('leaves all tables to pg_dump in the third attempt of a full backup', async () => {
  await createDatabase('retried', 'create table t as select generate_series(1, 20000)')
  const backUp = async (attempt: number) => (await backUpAndCompare(cluster, 'retried', { attempt })).pages
  expect([await backUp(2), await backUp(3)]).toEqual([
    {},
    { readWhole: { 'all tables': 'two earlier attempts failed' } },
  ])
})

it('leaves all tables to pg_dump if its column list lacks a column', async () => {
  await createDatabase('forgetful', 'create table t as select n, md5(n::text) as note from generate_series(1, 2000) n')
  const original = pg.Client.prototype.query as (...args: unknown[]) => unknown
  const spy = vi.spyOn(pg.Client.prototype, 'query').mockImplementation(function (
    this: pg.Client,
    text: unknown,
    ...rest: unknown[]
  ) {
    const faulty = typeof text === 'string' ? text.replace(`and attgenerated = '' order`, `and attnum < 2 order`) : text
    return original.call(this, faulty, ...rest)
  } as never)
  onTestFinished(() => spy.mockRestore())
  expect(await backUpAndCompare(cluster, 'forgetful')).toMatchObject({
    differences: [],
    pages: { readWhole: { 'all tables': expect.stringContaining('the columns to read from public.t are (n)') } },
  })
})
