/** Tests the history of a database whose server archives with `holdfast wal push`. The tests build on each other. */
import { cp, readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import {
  type Cluster,
  createAccessibleTempDir,
  createCluster,
  createPostgresDir,
} from '../../scripts/toolbox/postgres.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { holdfast } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { ARCHIVE, switchWalAndAwaitArchive } from '../support/wal-shipping.ts'

const cleanup = createCleanup()
let root: string
let live: Cluster
let staging: Cluster
let stack: SourceStack

const cli = (...args: string[]) => holdfast(['--config', stack.configFile, ...args])
const listIds = (database: string) =>
  queryColumn(staging.connection(database), 'select id from public.invoices order by id')

/** Commits a row, and returns a moment after it. */
async function insert(id: number): Promise<string> {
  await live.query(`insert into invoices values (${id})`, 'orders')
  return String((await live.query(`select to_json(clock_timestamp()) #>> '{}' as now`))[0]?.['now'])
}

/** The server only copies its WAL to a folder, so that the test decides when it is uploaded. */
async function pushWal(): Promise<void> {
  for (const name of (await readdir(join(root, 'spool'))).filter((name) => name !== 'partial').sort()) {
    expect(await cli('wal', 'push', ARCHIVE, join(root, 'spool', name))).toMatchObject({ code: 0 })
    await rm(join(root, 'spool', name))
  }
}

async function runWhilePushing(...args: string[]): Promise<void> {
  let hasEnded = false
  const result = cli(...args).finally(() => {
    hasEnded = true
  })
  await until(() => pushWal().then(() => hasEnded), { timeoutMs: 300_000, everyMs: 200, label: args.join(' ') })
  const { code, stdout, stderr } = await result
  expect(code, stdout + stderr).toBe(0)
}

async function restoreFromUrl(folder: string, into: string, time: string) {
  const { encryption, signing } = parse(await readFile(stack.configFile, 'utf8'))
  const { code, stdout, stderr } = await holdfast([
    ...['restore', 'orders', '--offline', '--repository', `folder:${join(root, folder)}`, '--time', time],
    ...['--identity', encryption.identityFile, '--public-key', `test=${signing.publicKeys.test}`],
    ...['--server', staging.connection(), '--into', into],
  ])
  return { code, text: stdout + stderr, ids: await listIds(into).catch(() => undefined) }
}

beforeAll(async () => {
  root = await createAccessibleTempDir('hf-pushed-')
  cleanup.add(() => rm(root, { recursive: true, force: true }))
  const spool = await createPostgresDir(join(root, 'spool'), 0o755)
  const copy = `cp %p ${spool}/partial && mv ${spool}/partial ${spool}/%f`
  // The comment tells the preflight check which archive the WAL goes to.
  const settings = { archive_mode: 'on', archive_command: `${copy} # holdfast wal push ${ARCHIVE} %p` }
  live = await createCluster({ dbname: 'orders', settings, initdb: ['--wal-segsize=1'] })
  cleanup.add(() => live.destroy())
  staging = await createCluster()
  cleanup.add(() => staging.destroy())
  await live.query('create table invoices (id int primary key)', 'orders')

  const open = (driver: string, config: object) => async () =>
    ({
      driver,
      config: { ...config, connection: live.connection('orders') },
      close: async () => {},
    }) as unknown as SampleSource
  stack = await openSourceStack(
    {
      server: open('postgres-physical', { engine: 'basebackup', wal: { archive: ARCHIVE }, startFast: true }),
      orders: open('postgres-logical', { walSource: 'server' }),
    },
    {
      home: root,
      sections: {
        archives: { [ARCHIVE]: { repository: 'hot' } },
        servers: { staging: { connection: staging.connection() } },
      },
    },
  )
  cleanup.add(stack.close)
  await runWhilePushing('backup', 'server')
  await runWhilePushing('backup', 'orders')
}, 600_000)
afterAll(() => cleanup.end(), 180_000)

describe('a database with pushed WAL', { timeout: 400_000 }, () => {
  it('is restored to a moment in the open segment', async () => {
    const time = await insert(1)
    await insert(2)
    await runWhilePushing('restore', 'orders', '--time', time, '--server', 'staging', '--into', 'moment')
    expect(await listIds('moment')).toEqual([1])
  })

  it('is not taken to be complete up to a late upload, with only the URL of the repository', async () => {
    await insert(3)
    await switchWalAndAwaitArchive(live)
    const time = await insert(4)
    await pushWal()
    const text = expect.stringContaining('The WAL of server leads only to')
    expect(await restoreFromUrl('hot', 'late', time)).toEqual({ code: 3, text, ids: [1, 2, 3] })
  })

  it('gets a warning if the repository at the URL has only its dumps', async () => {
    await cp(join(root, 'hot'), join(root, 'dumps'), { recursive: true, filter: (path) => !path.endsWith('/server') })
    const text = expect.stringContaining('The WAL of server is not used: this repository has none of its base backups')
    expect(await restoreFromUrl('dumps', 'dumped', await insert(5))).toEqual({ code: 3, text, ids: [] })
  })

  it('is not replayed for a restore in place while its server is down', async () => {
    const listPoints = async () => new Set((await cli('point', 'list', 'orders')).stdout.match(/\S+_recovered/g))
    const before = await listPoints()
    await live.stop()
    const { stderr } = await cli('restore', 'orders', '--in-place')
    expect(stderr).toMatch(/SOURCE_UNREACHABLE.*If the server is lost/s)
    expect(await listPoints()).toEqual(before)
  })
})
