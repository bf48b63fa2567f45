/**
 * Tests the cached listings. The store is a stand-in for S3 with pages of four objects, so that sources span several
 * pages.
 */
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { formatPointId } from '../../../../src/core/points/ids.ts'
import { type Catalog, createCatalog } from '../../../../src/repository/catalog/catalog.ts'
import { indexPrefix, manifestKey, sourcePrefix } from '../../../../src/repository/catalog/layout.ts'
import { createCatalogCache } from '../../../../src/repository/catalog/memory-cache.ts'
import { listObjects } from '../../../../src/repository/stores/store.ts'
import { addPoint, catalogOn, keysIn, signer, verifier } from '../../../support/catalog.ts'
import { createFaultyStore, type FaultyStore } from '../../../support/faulty.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'

const PAGE_SIZE = 4
/** The repository starts with 18 objects. */
const PASS_MINUTES = 5
const idOf = (number: number) => formatPointId(new Date(Date.UTC(2025, 0, 1, number)), 'scheduled')

let store: MemoryStore
let counted: FaultyStore
let catalog: Catalog
beforeEach(async () => {
  vi.useFakeTimers({ toFake: ['Date'], now: Date.UTC(2026, 0, 1) })
  store = createMemoryStore()
  counted = createFaultyStore(store)
  const listPage = async (prefix: string, startAfter = '') => {
    const rest = (await listObjects(counted, prefix)).filter(({ key }) => key > startAfter)
    return { objects: rest.slice(0, PAGE_SIZE), isLast: rest.length <= PAGE_SIZE }
  }
  catalog = createCatalog({ store: { ...counted, listPage }, signer, verifier, cache: createCatalogCache() })
  for (const source of ['a', 'a-b', 'c'])
    for (const number of [1, 2, 3]) await addPoint(store, idOf(number), { source })
  await poll()
})
afterEach(() => void vi.useRealTimers())

const poll = (changedAt: Record<string, string> = {}) => catalog.poll(new Map(Object.entries(changedAt)))
const countRequests = () => Object.values(counted.calls).reduce((sum, count) => sum + count)
async function pollFor(minutes: number) {
  for (let step = 0; step < minutes * 2; step++) {
    vi.setSystemTime(Date.now() + 30_000)
    await Promise.all([poll(), poll()])
  }
  return poll()
}

it('makes one request per minute, however often it is called, and never returns a partial listing', async () => {
  const [before, expected] = [countRequests(), await catalogOn(store).scan()]
  for (let minute = 0; minute < 70; minute++) expect(await pollFor(1)).toEqual(expected)
  expect(countRequests() - before).toBe(70)
})

it('reads a repository that fits on one page only every five minutes', async () => {
  for (const key of (await keysIn(store, '')).slice(PAGE_SIZE)) await store.delete(key)
  await pollFor(PASS_MINUTES)
  const before = countRequests()
  await store.delete(manifestKey('a-b', idOf(1)))
  expect(await pollFor(PASS_MINUTES)).toEqual(await catalogOn(store).scan())
  await pollFor(3 * PASS_MINUTES)
  expect(countRequests() - before).toBe(4)
})

it('lists a source at once if a change is announced, but only once per change', async () => {
  await addPoint(store, idOf(4), { source: 'c' })
  expect((await poll({ c: '2026-01-01T00:00:01Z' })).points).toHaveLength(10)
  const before = countRequests()
  await poll({ c: '2026-01-01T00:00:01Z' })
  expect(countRequests()).toBe(before)
})

it.each([0, 1, 2, 3, 4])(
  'notices unannounced changes within two passes, if they happen in minute %i of a pass',
  async (minute) => {
    await pollFor(minute)
    await store.delete(manifestKey('a', idOf(1)))
    for (const key of await keysIn(store, sourcePrefix('a-b'))) await store.delete(key)
    store.overwrite(manifestKey('c', idOf(2)), Buffer.from('{}'))
    await addPoint(store, idOf(1), { source: 'b' })
    const listing = await pollFor(2 * PASS_MINUTES)
    expect(listing).toEqual(await catalogOn(store).scan())
    expect([listing.points.length, listing.problems.length]).toEqual([5, 1])
  },
)

it('does not replace a new listing of a source with the pages that were read before it', async () => {
  await pollFor(1)
  await catalog.deletePoint('a-b', idOf(1))
  await addPoint(store, idOf(0), { source: 'a-b' })
  const expected = await poll({ 'a-b': '2026-01-01T00:01:00Z' })
  expect(await pollFor(1)).toEqual(expected)
})

it('reports a failed request, and repeats it on the next call', async () => {
  vi.setSystemTime(Date.now() + 60_000)
  counted.failNext('list', 'busy', 2)
  for (let call = 0; call < 2; call++) await expect(poll()).rejects.toMatchObject({ code: 'STORE_UNREACHABLE' })
  expect((await poll()).points).toHaveLength(9)
})

it('updates the stored index within an hour', async () => {
  for (let number = 4; number < 16; number++) await addPoint(store, idOf(number), { source: 'c' })
  await pollFor(60)
  expect(await keysIn(store, indexPrefix)).toHaveLength(1)
})

it('does not delete a recovery point that another process has held or built on since the last listing', async () => {
  const hold = {
    format: 'holdfast/v1',
    type: 'hold',
    held: true,
    actor: 'ann',
    reason: 'x',
    at: '2026-01-01T00:00:00Z',
  } as const
  await catalogOn(store).addHold({ ...hold, source: 'a', id: idOf(1) })
  await addPoint(store, idOf(4), { source: 'a', parents: [idOf(2)] })
  for (const number of [1, 2])
    await expect(catalog.deletePoint('a', idOf(number))).rejects.toMatchObject({ code: 'POINT_PROTECTED' })
  expect(counted.calls.delete).toBe(0)
})

it('a backup reuses only a recent listing that was made after its reservation', async () => {
  const id = await catalogOn(store).reserveId('a', 'manual', new Date())
  await addPoint(store, idOf(4), { source: 'a' })
  expect(await catalog.listEarlierPoints('a', id)).toHaveLength(4)
  const before = countRequests()
  await catalog.listEarlierPoints('a', id)
  expect(countRequests()).toBe(before)
})

it('continues the audit chain after records of another process, and recognizes them as duplicates', async () => {
  const audit = (run: number) => ({
    at: '2026-01-01T00:00:00Z',
    workflow: 'backup',
    workflowId: 'w',
    runId: `${run}`,
    outcome: 'ok',
    report: 1,
  })
  await catalog.appendAuditRecord('host', audit(1))
  for (let run = 2; run <= 20; run++) await catalogOn(store).appendAuditRecord('host', audit(run))
  expect(await catalog.appendAuditRecord('host', audit(20))).toBe(20)
  expect(await catalog.appendAuditRecord('host', audit(21))).toBe(21)
  expect(await catalog.appendAuditRecord('host', audit(21))).toBe(21)
  expect(await catalog.verifyAuditLog('host')).toMatchObject({ records: 21, problems: [] })
})
