/**
 * Asks every entrance for the same moment of a database, in each state of its history, and expects the same answer. The
 * rows build on each other.
 */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { Client as Agent } from '@modelcontextprotocol/client'
import { StdioClientTransport } from '@modelcontextprotocol/client/stdio'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import { formatLocalTime } from '../../src/core/format.ts'
import type { SourceOverview } from '../../src/monitoring/status/health.ts'
import { formatWindow } from '../../src/monitoring/status/source-history.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { openBrowser } from '../support/browser.ts'
import { holdfast } from '../support/cli.ts'
import {
  type ContinuousInstallation,
  openContinuous,
  SOURCE,
  startBucket,
  startReadOnlySwitch,
} from '../support/continuous.ts'

const WAIT = { timeout: 180_000, interval: 2_000 }
const POLL = { timeoutMs: WAIT.timeout, everyMs: WAIT.interval }
const TABLE = 'create table invoices (id int primary key, note text)'
const cleanup = createCleanup()
let site: ContinuousInstallation
let staging: Cluster
let bucket: Awaited<ReturnType<typeof startBucket>>
let access: Awaited<ReturnType<typeof startReadOnlySwitch>>
let readPage: (path: string) => Promise<string>
let agent: Agent
let copies = 0

/** A moment of a database, and what every entrance must say about it. */
interface Row {
  source: string
  time: string
  route: 'wal' | 'backup'
  /** True if the moment is in a recovery window. */
  isInWindow: boolean
  ids: number[]
  /** The warning that makes a restore degraded. */
  warning?: RegExp
}

const listIds = (cluster: Cluster, database: string) =>
  queryColumn(cluster.connection(database), 'select id from public.invoices order by id')
const readStatus = async (name: string): Promise<SourceOverview> =>
  JSON.parse((await site.cli('status', '--json')).stdout).sources.find(({ source }: SourceOverview) => source === name)
const readClock = async (cluster = site.cluster) =>
  String((await cluster.query(`select to_json(clock_timestamp()) #>> '{}' as now`))[0]?.['now'])

/** Commits a row, and returns a moment after it. */
async function insert(id: number, database = 'orders'): Promise<string> {
  await site.cluster.query(`insert into invoices values (${id})`, database)
  return readClock()
}

/** Commits a row in a segment of its own, waits until that is stored, and returns the keys of its objects. */
async function insertInOwnSegment(id: number): Promise<string[]> {
  await site.cluster.query('select pg_switch_wal()')
  await insert(id)
  const [row] = await site.cluster.query('select pg_walfile_name(pg_switch_wal()) as wal')
  await site.cluster.query('select pg_current_xact_id()')
  await site.catchUp()
  return (await bucket.listKeys()).filter((key) => key.includes(`/${row?.['wal']}/`))
}

async function connectAgent(): Promise<void> {
  const entry = fileURLToPath(new URL('../../workers/holdfast.ts', import.meta.url))
  const args = [entry, '--config', join(site.home, 'holdfast.yaml'), 'mcp']
  agent = new Agent({ name: 'test', version: '1' })
  await agent.connect(new StdioClientTransport({ command: process.execPath, args }))
}

function expectRestored({ warning }: Row, { code, stdout, stderr }: Awaited<ReturnType<typeof holdfast>>) {
  if (warning) expect(stdout + stderr).toMatch(warning)
  expect(code, stdout + stderr).toBe(warning ? 3 : 0)
}

const COLUMNS: Record<string, (row: Row) => Promise<void>> = {
  async restore(row) {
    const into = `copy_${++copies}`
    const result = await site.cli('restore', row.source, '--time', row.time, '--server', 'staging', '--into', into)
    // A run also warns if it cannot store its audit record.
    expectRestored({ ...row, warning: row.warning ?? (/audit/.test(result.stderr) ? /audit/ : undefined) }, result)
    expect(await listIds(staging, into)).toEqual(row.ids)
  },

  async preview({ source, time, route, warning }) {
    const { stdout, stderr } = await site.cli('restore', source, '--time', time, '--in-place', '--no-safety-backup')
    expect(stdout + stderr).toMatch(route === 'wal' ? /_recovered\w*, the state of/ : /_(initial|manual), taken/)
    if (warning) expect(stdout + stderr).toMatch(warning)
  },

  async status({ source, time, isInWindow }) {
    const { windows = [] } = (await readStatus(source)).history ?? {}
    const at = Date.parse(time)
    expect(windows.some(({ from, to }) => Date.parse(from) <= at && at <= Date.parse(to))).toBe(isInWindow)
    const lines = (await site.cli('status')).stdout
      .split('\n')
      .filter((line) => line.startsWith(`${source} can go back`))
    expect(lines).toHaveLength(Math.min(1, windows.length))
  },

  async page({ source }) {
    const { windows = [] } = (await readStatus(source)).history ?? {}
    const listed = (await readPage(`/sources/${source}/restore?time`)).match(/<li>[^<]+ to [^<]+<\/li>/g) ?? []
    const format = (time: string) => formatLocalTime(time, 'seconds')
    expect(listed).toEqual(windows.map(({ from, to }) => `<li>${formatWindow(from, to, format)}</li>`))
    await expect
      .poll(async () => (await readPage(`/sources/${source}`)).includes('It can go back to any second'), WAIT)
      .toBe(windows.length > 0)
  },

  async mcp({ source, time, route, isInWindow, warning }) {
    const result = await agent.callTool({ name: 'recovery.plan', arguments: { source, moment: time } })
    const plan = result.structuredContent as Record<string, unknown>
    expect(plan, JSON.stringify(result)).toMatchObject({ route, verified: route === 'backup' })
    expect([plan['lost_seconds'] === 0, 'warning' in plan]).toEqual([isInWindow, warning !== undefined])
  },

  async drill({ source }) {
    const { stdout, stderr } = await site.cli('drill', 'run', '--scope', 'restore', '--from', 'random-time', source)
    const { windows = [] } = (await readStatus(source)).history ?? {}
    if (windows.length === 0) return expect(stdout + stderr).toContain('it has no archived WAL')
    expect(stdout + stderr).toContain('1 of 1 source restored')
    const at = Date.parse(/a random moment, ([^;\s]+Z)/.exec(stdout + stderr)?.[1] ?? '')
    // The status rounds the start of a window up to a whole second.
    expect(windows.some(({ from, to }) => Date.parse(from) - 1000 <= at && at <= Date.parse(to))).toBe(true)
  },

  async offline(row) {
    const into = `copy_${++copies}`
    const destination = ['--server', staging.connection(), '--into', into]
    expectRestored(row, await site.cli('restore', row.source, '--offline', '--time', row.time, ...destination))
    expect(await listIds(staging, into)).toEqual(row.ids)
  },

  async recover({ source, time, ids, warning }) {
    const server = await createCluster()
    try {
      const options = [
        '--into',
        join(site.home, `recovered-${++copies}`),
        '--passphrase-file',
        join(site.home, 'phrase'),
      ]
      const target = ['--time', time, '--to', `${source}=${server.connection()}`]
      const { stdout, stderr } = await holdfast(['recover', join(site.home, 'kit.age'), ...options, ...target])
      expect(stdout, stderr).toContain(`${source}: restored`)
      if (warning) expect(stdout).toMatch(warning)
      expect(await listIds(server, source)).toEqual(ids)
    } finally {
      await server.destroy()
    }
  },
}

function describeRow(name: string, prepare: () => Promise<Row>, finish?: () => void): void {
  describe(name, { timeout: 400_000 }, () => {
    let row: Row
    beforeAll(async () => {
      row = await prepare()
      return finish
    }, 400_000)
    it.each(Object.keys(COLUMNS))('%s', (column) => COLUMNS[column]?.(row))
  })
}

beforeAll(async () => {
  bucket = await startBucket(cleanup, { isLocked: false })
  access = await startReadOnlySwitch(cleanup, bucket.settings.endpoint)
  site = await openContinuous()
  cleanup.add(site.close)
  staging = await createCluster({ dbname: 'ledger' })
  cleanup.add(() => staging.destroy())
  await staging.query(`${TABLE}; insert into invoices values (1)`, 'ledger')
  await site.cluster.query('create database billing')
  await site.cluster.query(TABLE, 'billing')
  await site.install((config) => {
    const dumps = config.sources['all-databases']
    config.repositories.hot = { ...bucket.settings, endpoint: access.endpoint }
    config.servers = { staging: { connection: staging.connection() } }
    // The two sources name the same server differently.
    dumps.connection = dumps.connection.replace('127.0.0.1', 'localhost')
    const { allDatabases: _, walSource: _link, restore: _login, ...settings } = dumps
    config.sources.ledger = { ...settings, connection: staging.connection('ledger'), ignoreDatabases: ['*'] }
  })
  await writeFile(join(site.home, 'phrase'), 'a long passphrase for the test\n')
  await site.cli('keys', 'export', join(site.home, 'kit.age'), '--passphrase-file', join(site.home, 'phrase'))

  const browser = await openBrowser()
  cleanup.add(() => browser.close())
  const { request } = await browser.newPage()
  const link = new URL(/http\S+/.exec((await site.cli('sign-in')).stdout)?.[0] ?? '')
  await request.post(new URL('/sign-in/link', link).href, { form: Object.fromEntries(link.searchParams) })
  readPage = async (path) => (await request.get(new URL(path, link).href)).text()

  await connectAgent()
  cleanup.add(() => agent.close())
}, 600_000)
afterAll(() => cleanup.end(), 180_000)

describeRow('dumps only', async () => {
  await staging.query('insert into invoices values (2)', 'ledger')
  return { source: 'ledger', time: await readClock(staging), route: 'backup', isInWindow: false, ids: [1] }
})

describeRow('with WAL', async () => {
  const time = await insert(1)
  await insert(2)
  await site.catchUp()
  return { source: 'orders', time, route: 'wal', isInWindow: true, ids: [1] }
})

describeRow(
  'a read-only repository',
  async () => {
    const time = await insert(3)
    await insert(4)
    await site.catchUp()
    access.setReadOnly(true)
    return { source: 'orders', time, route: 'wal', isInWindow: true, ids: [1, 2, 3] }
  },
  () => access.setReadOnly(false),
)

describeRow('a dropped database', async () => {
  await insert(7, 'billing')
  await site.cluster.query('drop database billing with (force)')
  const time = await readClock()
  await insert(5)
  await site.catchUp()
  await until(async () => (await readStatus('billing')).dropped, { ...POLL, label: 'the drop to be noticed' })
  // A running MCP server reads the inventory of a bucket only four times an hour.
  await agent.close()
  await connectAgent()
  return { source: 'billing', time, route: 'wal', isInWindow: false, ids: [7], warning: /had been dropped/ }
})

describeRow('damaged WAL', async () => {
  const keys = await insertInOwnSegment(6)
  const time = await insert(7)
  await insertInOwnSegment(8)
  await bucket.overwrite(keys.find((key) => !key.endsWith('.json')) ?? '')
  expect((await site.cli('repository', 'check', 'hot')).code).not.toBe(0)
  return { source: 'orders', time, route: 'wal', isInWindow: false, ids: [1, 2, 3, 4, 5], warning: /has a gap after/ }
})

describeRow('a gap', async () => {
  await site.cli('backup', SOURCE, '--kind', 'full')
  await insert(9)
  const keys = await insertInOwnSegment(10)
  const time = await insert(11)
  await insertInOwnSegment(12)
  for (const key of keys) await bucket.hide(key)
  const ids = [1, 2, 3, 4, 5, 6, 7, 8, 9]
  return { source: 'orders', time, route: 'wal', isInWindow: false, ids, warning: /has a gap after/ }
})

describeRow('a new cluster at the old address', async () => {
  await site.cli('backup', SOURCE, '--kind', 'full')
  await site.cli('backup', 'orders')
  const time = await insert(13)
  await insert(14)
  await site.catchUp()
  await site.cluster.destroy()

  const replacement = await createCluster({
    port: site.cluster.port,
    dbname: 'orders',
    settings: { max_slot_wal_keep_size: '1GB' },
  })
  cleanup.add(() => replacement.destroy())
  await replacement.query('create role backup login superuser')
  await replacement.query(TABLE, 'orders')
  await site.cli('backup', 'orders')
  const countClusters = async () =>
    new Set((await readStatus('orders')).history?.windows.map(({ systemId }) => systemId)).size
  await until(async () => (await countClusters()) === 2, { ...POLL, label: 'a window of the new cluster' })
  return {
    source: 'orders',
    time,
    route: 'wal',
    isInWindow: true,
    ids: Array.from({ length: 13 }, (_, index) => index + 1),
  }
})

it('shows both histories of a database in a new cluster, and chooses neither', { timeout: 400_000 }, async () => {
  const options = ['--into', join(site.home, 'undecided'), '--passphrase-file', join(site.home, 'phrase')]
  const results = [
    await site.cli('restore', 'orders', '--in-place'),
    await site.cli('restore', 'orders', '--offline', '--into', join(site.home, 'unpacked')),
    await holdfast(['recover', join(site.home, 'kit.age'), ...options, '--to', `orders=${staging.connection()}`]),
  ]
  for (const { stdout, stderr } of results)
    expect(stdout + stderr).toMatch(/two histories.*for the earlier cluster: .*--time .*for the new cluster/s)
  expect((await site.cli('status')).stdout).toContain('(then a new cluster)')
})
