/** Tests that the role of a route follows from its effect, and what a search of the WAL needs and leaves behind. */
import { mkdir, mkdtemp, readdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { basename, join } from 'node:path'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { openSamplePage, type SamplePage } from '../../../scripts/sample-page.ts'
import type { Role } from '../../../src/contract/queues-and-roles.ts'
import { readObject } from '../../../src/repository/stores/store.ts'
import { catalogOn, keysIn } from '../../support/catalog.ts'
import { createMemoryStore } from '../../support/memory-store.ts'
import { nameProcessTempDir } from '../../../src/util/filesystem/process-temp-dir.ts'

const HISTORY = '/sources/shop/tables?table=orders'
let page: SamplePage
let scratchDir: string
let store: ReturnType<typeof createMemoryStore>

beforeEach(async () => {
  scratchDir = await mkdtemp(join(tmpdir(), 'holdfast-effects-'))
  store = createMemoryStore()
  const config = `
repositories: { hot: { type: folder, path: /backups } }
archives: { main: { repository: hot } }
sources:
  shop: { driver: postgres-logical, repository: hot, connection: dbname=shop, walSource: server, scratchDir: ${scratchDir} }
  server: { driver: postgres-physical, repository: hot, connection: dbname=shop, engine: basebackup, wal: { archive: main, stream: true } }`
  page = await openSamplePage(() => ({}), { config, catalog: async () => catalogOn(store) })
})
afterEach(async () => {
  await page.close()
  await rm(scratchDir, { recursive: true, force: true })
})

async function request(role: Role, method: 'GET' | 'POST', url: string, more: object = {}) {
  const headers = { authorization: `Bearer ${await page.token(`${role}-${method}`.toLowerCase(), role)}`, ...more }
  return page.server.inject({ method, url, headers })
}

async function listSearches(): Promise<unknown[]> {
  const records = await Promise.all((await keysIn(store)).map(async (key) => String(await readObject(store, key))))
  return records.filter((text) => text.includes('searchWal'))
}

/** Creates what a killed search leaves. The next search removes it from the directory in which it works. */
async function leaveSearchDir(): Promise<string> {
  // No process ID is that large on Linux.
  const name = basename(nameProcessTempDir('search')).replace(`-${process.pid}-`, '-9999999-')
  await mkdir(join(scratchDir, name))
  return name
}

it('does not start with a route that declares no effect', async () => {
  page.server.get('/new', async () => 'text')
  await expect(page.server.ready()).rejects.toThrow('GET /new must declare its effect')
})

it('does not start with a POST route that claims to only read', async () => {
  page.server.post('/new', { config: { effect: 'reads' } }, async () => 'text')
  await expect(page.server.ready()).rejects.toThrow('POST /new must declare its effect')
})

it('searches the WAL neither for a viewer, nor for another site, nor on a GET', async () => {
  const left = await leaveSearchDir()
  expect((await request('viewer', 'POST', HISTORY)).statusCode).toBe(403)
  expect((await request('admin', 'POST', HISTORY, { 'sec-fetch-site': 'cross-site' })).statusCode).toBe(403)
  expect((await request('operator', 'GET', HISTORY)).body).toContain('Search the WAL')
  expect([await listSearches(), await readdir(scratchDir)]).toEqual([[], [left]])
})

it('audits the search of an operator, and runs it in the scratch directory', async () => {
  await leaveSearchDir()
  await request('operator', 'POST', HISTORY)
  expect(await listSearches()).toEqual([expect.stringContaining('operator-post')])
  expect(await readdir(scratchDir)).toEqual([])
})

it('does not search the WAL for the agent of a viewer', async () => {
  const params = { name: 'table.history', arguments: { source: 'shop', table: 'orders' } }
  const call = { jsonrpc: '2.0', id: 1, method: 'tools/call', params }
  const address = await page.server.listen({ host: '127.0.0.1', port: 0 })
  const headers = {
    authorization: `Bearer ${await page.token('viewer', 'viewer')}`,
    accept: 'application/json, text/event-stream',
    'content-type': 'application/json',
  }
  const response = await fetch(`${address}/mcp`, { method: 'POST', headers, body: JSON.stringify(call) })
  expect(await response.text()).toContain('PERMISSION_DENIED')
})

it('opens no session on a live server for a viewer', async () => {
  expect((await request('viewer', 'GET', '/sources/shop/kept-databases')).statusCode).toBe(403)
})
