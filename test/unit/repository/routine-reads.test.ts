/** Tests that routine work reads what is new. An in-memory store with pages of 1,000 objects replaces S3. */
import { randomUUID } from 'node:crypto'
import { mkdtemp, readdir, rm, utimes, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { beforeEach, describe, expect, it, vi } from 'vitest'
import { createInventoryTimer } from '../../../src/config/discovery/load-inventories.ts'
import type { Config } from '../../../src/config/schema.ts'
import { segmentName } from '../../../src/core/wal/lsns.ts'
import { catchUpAuditLogs } from '../../../src/repository/catalog/audit-replication.ts'
import { auditRecordKey } from '../../../src/repository/catalog/layout.ts'
import { readCached, writeCached } from '../../../src/repository/disk-cache.ts'
import { listObjects } from '../../../src/repository/stores/store.ts'
import { readImmutableObject } from '../../../src/repository/stream/object-cache.ts'
import { listArchiveObjects } from '../../../src/repository/wal/cached-listing.ts'
import { cachingCatalogOn, putArtifact } from '../../support/catalog.ts'
import { startTestsAt } from '../../support/clock.ts'
import { createMemoryStore } from '../../support/memory-store.ts'
import { createRetryingStore } from '../../../src/repository/stores/retrying.ts'

const HOUR_MS = 3_600_000
let home: string
startTestsAt()
beforeEach(async () => {
  home = await mkdtemp(join(tmpdir(), 'hf-cache-'))
  vi.stubEnv('HOLDFAST_CACHE', home)
  return () => {
    vi.unstubAllEnvs()
    return rm(home, { recursive: true })
  }
})
const advance = (hours: number) => vi.setSystemTime(Date.now() + hours * HOUR_MS)
const listCacheFiles = async () => (await readdir(join(home, 'objects'))).map((name) => join(home, 'objects', name))
const damageCache = async () => Promise.all((await listCacheFiles()).map((file) => writeFile(file, 'damaged')))

function createBucket() {
  const memory = createMemoryStore()
  const listPage = vi.fn(async (prefix: string, after = '') => {
    const all = (await listObjects(memory, prefix)).filter(({ key }) => key > after)
    return { objects: all.slice(0, 1000), isLast: all.length <= 1000 }
  })
  const fill = (from: number, to: number, getKey: (number: number) => string) => {
    for (let number = from; number <= to; number++) memory.overwrite(getKey(number), Buffer.alloc(1))
  }
  const spies = { list: vi.fn(memory.list), head: vi.fn(memory.head), get: vi.fn(memory.get), listPage }
  return { ...memory, ...spies, memory, fill, peer: { key: randomUUID(), probe: async () => true } }
}

describe('the audit log', () => {
  it('lists the newest records of each chain with two pages for each long one', async () => {
    const store = createBucket()
    for (const [writer, length] of Object.entries({ a: 12_345, b: 1, c: 4_000 }))
      store.fill(1, length, (number) => auditRecordKey(writer, number))
    const catalog = cachingCatalogOn(store)
    const list = async () => (await catalog.listAuditKeys(2)).map(({ writer, number }) => writer + number)
    expect(await list()).toEqual(['c4000', 'c3999', 'b1', 'a12345', 'a12344'])
    expect([store.list.mock.calls.length, store.listPage.mock.calls.length]).toEqual([0, 3])

    // The remembered end of a chain may be gone.
    for (let number = 2_001; number <= 4_000; number++) await store.delete(auditRecordKey('c', number))
    expect((await list()).slice(0, 2)).toEqual(['c2000', 'c1999'])
  })

  it('compares the ends of the chains each hour, and everything each week or if a repository is far behind', async () => {
    const stores = { hot: createBucket(), dr: createBucket() }
    const store = async (name: string) => stores[name as 'hot']
    const services = { store, catalog: async (name: string) => cachingCatalogOn(await store(name)) }
    const config = { repositories: { hot: { id: randomUUID() }, dr: { id: randomUUID() } } } as unknown as Config
    const writer = cachingCatalogOn(stores.hot.memory)
    const append = async (count: number) => {
      for (let at = 0; at < count; at++) {
        const run = { workflow: 'backup', workflowId: 'w', runId: randomUUID(), outcome: 'success', report: {} }
        await writer.appendAuditRecord('a', { ...run, at: new Date().toISOString() })
      }
    }
    const catchUp = async (hours: number) => {
      advance(hours)
      await catchUpAuditLogs(services, config)
      return { copies: (await listObjects(stores.dr.memory, '')).length, fullPasses: stores.dr.list.mock.calls.length }
    }
    await catchUp(0)
    await append(510)
    expect(await catchUp(2)).toEqual({ copies: 510, fullPasses: 2 })
    await stores.dr.delete(auditRecordKey('a', 2))
    await append(5)
    expect(await catchUp(2)).toEqual({ copies: 514, fullPasses: 2 })
    expect(await catchUp(7 * 24)).toEqual({ copies: 515, fullPasses: 3 })
  })
})

describe('a WAL archive', () => {
  const getKey = (number: number, timeline = 1) =>
    `wal/7/0000000${timeline}/${segmentName({ timeline, number })}/wal.json`
  async function openArchive() {
    const store = createBucket()
    store.fill(1, 6_000, getKey)
    await listArchiveObjects(store, 'wal/')
    const isCurrent = async (canUseCache = true) =>
      JSON.stringify(await listArchiveObjects(store, 'wal/', canUseCache)) ===
      JSON.stringify(await listObjects(store.memory, 'wal/'))
    return { store, isCurrent }
  }

  it('shows pruned segments, new segments and a new timeline with two requests', async () => {
    const { store, isCurrent } = await openArchive()
    for (let number = 1; number <= 1_500; number++) await store.delete(getKey(number))
    await store.delete(getKey(5_990))
    store.fill(6_001, 6_100, getKey)
    store.fill(6_100, 6_110, (number) => getKey(number, 2))
    expect(await isCurrent()).toBe(true)
    expect([store.list.mock.calls.length, store.listPage.mock.calls.length]).toEqual([1, 2])
  })

  it('shows an older gap after a day, after a complete listing, and if the cache is damaged', async () => {
    const { store, isCurrent } = await openArchive()
    for (const [at, event] of [() => advance(25), () => isCurrent(false), damageCache].entries()) {
      await store.delete(getKey(3_000 + at))
      expect(await isCurrent()).toBe(false)
      await event()
      expect(await isCurrent()).toBe(true)
    }
  })
})

describe('the cache', () => {
  it('saves a download only if its digest is right, and the store still has the object', async () => {
    const store = createBucket()
    const object = await putArtifact(store, 'orders', '20250101_000000_manual', 'index', Buffer.from('content'))
    const read = async () => [
      String(await readImmutableObject(createRetryingStore(store), object)),
      store.get.mock.calls.length,
    ]
    await read()
    expect(await read()).toEqual(['content', 1])
    await damageCache()
    expect(await read()).toEqual(['content', 2])
    await store.delete(object.key)
    await expect(read()).rejects.toMatchObject({ code: 'INTEGRITY' })
  })

  it('evicts the least recently used entries, and skips an entry above its limit', async () => {
    const write = (name: string, bytes = 40) => writeCached(name, Buffer.alloc(bytes), 100)
    for (const name of ['used', 'unused']) await write(name)
    for (const file of await listCacheFiles()) await utimes(file, 0, 0)
    await readCached('used')
    await write('new')
    await write('large', 101)
    expect((await Promise.all(['used', 'unused', 'new', 'large'].map(readCached))).map(Boolean)).toEqual([
      true,
      false,
      true,
      false,
    ])
  })

  it('uses the temporary folder if the home directory is unusable', async () => {
    vi.stubEnv('HOLDFAST_CACHE', '/dev/null')
    vi.stubEnv('TMPDIR', home)
    await writeCached('name', Buffer.from('content'))
    expect(String(await readCached('name'))).toBe('content')
  })
})

it('reads the inventory of databases from a bucket rarely, unless a drop awaits its acceptance', () => {
  const configure = (type: string, droppedAt?: string) => {
    const server = { settings: { repository: 'hot' }, inventory: { databases: [{ droppedAt }] } }
    return { repositories: { hot: { type } }, serverSources: new Map([['all', server]]) } as unknown as Config
  }
  const isDue = createInventoryTimer()
  const configs = [configure('s3'), configure('s3'), configure('folder'), configure('s3', 'today')]
  expect(configs.map(isDue)).toEqual([true, false, true, true])
  advance(1)
  expect(isDue(configure('s3'))).toBe(true)
})
