/** Tests the choice between a full backup and a backup that builds on an earlier one. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it, vi } from 'vitest'
import { planDelta, willBeBase } from '../../../../src/core/points/delta-policy.ts'
import type { Manifest } from '../../../../src/core/records/schemas.ts'
import { warningsOf } from '../../../support/warnings.ts'
import { manifestKey } from '../../../../src/repository/catalog/layout.ts'
import { readObject, type Store } from '../../../../src/repository/stores/store.ts'
import { inActivity } from '../../../support/activity.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'
import { buildTestVerificationRecord, keysIn } from '../../../support/catalog.ts'
import { createDeltaSource, source } from '../../../support/delta-source.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { point } from '../../../support/retention.ts'

let dir: string
let identity: Identity
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-base-'))
  identity = await makeIdentity(dir)
})
afterAll(() => rm(dir, { recursive: true, force: true }))
beforeEach(() => void vi.useFakeTimers({ toFake: ['Date'] }))
afterEach(() => void vi.useRealTimers())

const HOUR_MS = 3_600_000

/** Opens a source whose backups are `hours` apart. */
function open(options: Partial<Parameters<typeof createDeltaSource>[0]> = {}, hours = 1) {
  const orders = createDeltaSource({ identity, ...options })
  const backUp: typeof orders.backUp = (...args) => {
    vi.setSystemTime(Date.now() + hours * HOUR_MS)
    return orders.backUp(...args)
  }
  const failVerification = async (manifest: Manifest) => {
    const catalog = orders.catalogOf('hot')
    const { digest } = await catalog.readManifest(source, manifest.id)
    await catalog.appendVerification(buildTestVerificationRecord(manifest, digest, { ok: false }))
  }
  return { ...orders, backUp, failVerification }
}
type Orders = ReturnType<typeof open>
type Point = Awaited<ReturnType<Orders['backUp']>>

const archivedStore = (memory = createMemoryStore()): Store => ({
  ...memory,
  head: (key) => memory.head(key).then((found) => found && { ...found, storageClass: 'DEEP_ARCHIVE' }),
})

it('the backup activity does not repeat the preflight that the workflow has already run', async () => {
  const { backUp, state } = open()
  await backUp()
  expect(state.preflights).toBe(0)
})

describe('a delta', () => {
  it('of the full backup stores little, and is taken without a private key', async () => {
    const { backUp, config, isRestorable } = open()
    config.encryption.identityFile = undefined
    const [full, , second] = [await backUp(), await backUp(), await backUp()]
    expect(second).toMatchObject({ parents: [full.id], warnings: [] })
    expect(second.storedBytes).toBeLessThan(full.storedBytes / 20)
    config.encryption.identityFile = identity.file
    expect(await isRestorable(second)).toBe(true)
  })

  it('builds on the backup whose number is its own without the lowest set bit, also on another worker', async () => {
    const { backUp, config, isRestorable } = open()
    config.encryption.identityFile = undefined
    const points: Point[] = []
    for (let number = 0; number <= 9; number++) points.push(await backUp('scheduled', 10, undefined, number * 100_000))
    const numbers = points.map(({ parents }) => parents.map((id) => points.findIndex((point) => point.id === id)))
    expect(numbers).toEqual([[], [0], [0], [0, 2], [0], [0, 4], [0, 4], [0, 4, 6], [0], [0, 8]])
    expect(points[9]?.storedBytes).toBeLessThan((points[8]?.storedBytes ?? 0) / 3)
    config.encryption.identityFile = identity.file
    for (const point of points) expect(await isRestorable(point)).toBe(true)
  })

  it('of the kind differential builds only on the full backup, and the next deltas build on it', async () => {
    const { backUp } = open({ flags: { increments: 'requested-deltas' } })
    const [full] = [await backUp('full'), await backUp('incremental'), await backUp('incremental')]
    const differential = await backUp('differential')
    const later = [await backUp('incremental'), await backUp('incremental'), await backUp('differential')]
    expect([differential, ...later].map(({ parents }) => parents.join())).toEqual(
      [[full], [full, differential], [full, differential], [full]].map((chain) => chain.map(({ id }) => id).join()),
    )
  })

  it('is followed by a full backup if the deltas of its chain are large together', async () => {
    const { backUp } = open()
    const points: Point[] = []
    for (let number = 0; number <= 7; number++) points.push(await backUp('scheduled', 350_000))
    expect(points.map(({ parents }) => parents.length)).toEqual([0, 1, 1, 2, 1, 2, 2, 0])
    expect(points[7]?.note).toContain('deltas.maxSize')
  })

  it('is followed by a full backup after the interval, even if the schedule is a minute early', async () => {
    const { backUp } = open({ settings: { deltas: { fullEvery: '2d' } } }, 24 - 1 / 120)
    const points = [await backUp(), await backUp(), await backUp(), await backUp()]
    expect(points.map(({ parents }) => parents)).toEqual([[], [points[0]?.id], [], [points[2]?.id]])
    expect(points[2]).toMatchObject({ warnings: [], note: expect.stringContaining('deltas.fullEvery') })
  })

  it('is followed by a full backup if it is no longer small', async () => {
    const { backUp } = open()
    const [full, small, large] = [
      await backUp(),
      await backUp('scheduled', 450_000),
      await backUp('scheduled', 650_000),
    ]
    expect([small.parents, large.parents]).toEqual([[full.id], [full.id]])
    expect(await backUp()).toMatchObject({ parents: [], warnings: [], note: expect.stringContaining('deltas.maxSize') })
  })

  it('that shares nothing with its base is followed by a new base', async () => {
    const { backUp, state } = open()
    await backUp()
    await backUp('scheduled', state.data.length)
    const full = await backUp()
    expect((await backUp()).parents).toEqual([full.id])
  })

  it('is not taken if deltas are disabled', async () => {
    const { backUp, config } = open()
    await backUp()
    Object.assign(config.sources[source]?.deltas ?? {}, { enabled: false })
    const next = await backUp()
    expect([next.parents, next.chunkIndex]).toEqual([[], undefined])
  })

  it.each(['pre_restore', 'pre_migration'] as const)(
    'is neither taken for a backup of kind %s nor built on it',
    async (kind) => {
      const { backUp } = open()
      const [full, safety, next] = [await backUp(), await backUp(kind), await backUp()]
      expect([safety.parents, safety.chunkIndex, next.parents]).toEqual([[], undefined, [full.id]])
    },
  )

  it('builds on a backup of kind full, which never is a delta', async () => {
    const { backUp } = open()
    await backUp()
    const full = await backUp('full')
    expect([full.parents, (await backUp()).parents]).toEqual([[], [full.id]])
  })

  it('of a driver with incremental backups builds on an incremental backup that became a full one', async () => {
    const { backUp } = open({ flags: { increments: 'requested-deltas' } })
    const [first, second, scheduled] = [
      await backUp('incremental'),
      await backUp('incremental'),
      await backUp('scheduled'),
    ]
    expect([first.parents, second.parents, scheduled.parents]).toEqual([[], [first.id], []])
  })

  it('is not built on a base with other recipients, or in an archive storage class', async () => {
    const [rekeyed, archived] = [open(), open({ hot: archivedStore() })]
    for (const { backUp } of [rekeyed, archived]) await backUp()
    rekeyed.config.encryption.recipients = [(await makeIdentity(dir, 'other')).recipient]
    for (const { backUp } of [rekeyed, archived]) expect(await backUp()).toMatchObject({ parents: [], warnings: [] })
  })

  it('builds on the last full backup of its own signing key if workers with two keys alternate', async () => {
    const { backUp, state } = open()
    const points: Point[] = []
    for (const key of ['first', 'second', 'first', 'second'] as const) {
      state.signingKey = key
      points.push(await backUp())
    }
    expect(points.map(({ parents }) => parents)).toEqual([[], [], [points[0]?.id], [points[1]?.id]])
    expect(points.map(warningsOf)).toEqual([[], [expect.stringContaining('another signing key')], [], []])
  })

  it('is taken by a worker whose signing key differs from that of the worker that publishes', async () => {
    const { backUp, state } = open({ settings: { deltas: { fullEvery: '2h' } } })
    state.uploadKey = 'first'
    const points = [await backUp()]
    state.signingKey = 'second'
    points.push(await backUp(), await backUp(), await backUp())
    expect(points.map(({ parents }) => parents)).toEqual([[], [points[0]?.id], [], [points[2]?.id]])
    expect(points.flatMap(({ warnings }) => warnings)).toEqual([])
  })

  it('is replaced by a full backup on a worker without a private signing key', async () => {
    const { backUp, state, isRestorable } = open()
    await backUp()
    state.uploadKey = 'none'
    const next = await backUp()
    expect(next).toMatchObject({ parents: [], warnings: [], note: expect.stringContaining('signing.privateKeyFile') })
    expect(await isRestorable(next)).toBe(true)
  })

  it('is not published if the deletion of its base has begun', async () => {
    const { backUp, state, hot } = open()
    const full = await backUp()
    state.beforePublish = () => hot.delete(manifestKey(source, full.id))
    await expect(backUp()).rejects.toMatchObject({
      code: 'INTEGRITY',
      message: expect.stringContaining(`its base ${full.id} was deleted`),
    })
    expect((await keysIn(hot)).filter((key) => key.endsWith('manifest.json'))).toEqual([])
  })

  it('counts against the quota with the size of the last delta, and a full backup with that of the last full backup', async () => {
    const { backUp, activities } = open({ repository: { limit: { max: '2MB' } } })
    const preflight = () => inActivity(() => activities.preflight({ source, kind: 'scheduled' }))
    await backUp()
    await preflight()
    await backUp()
    vi.setSystemTime(Date.now() + 7 * 24 * HOUR_MS)
    await expect(preflight()).rejects.toMatchObject({ code: 'REPOSITORY_FULL' })
  })
})

const corrupt = async (store: Store, key = '') =>
  store.put(key, (await readObject(store, key)).reverse(), { ifAbsent: false })

it.each<[string, (orders: Orders, full: Point, delta: Point) => Promise<unknown>]>([
  ['an object of the base is missing', ({ hot }, full) => hot.delete(full.key)],
  ['an object of the base is corrupt', ({ hot }, full) => corrupt(hot, full.key)],
  ['the manifest of the base is missing', ({ hot }, full) => hot.delete(manifestKey(source, full.id))],
  ['the index is missing', ({ hot }, full) => hot.delete(full.chunkIndex?.key ?? '')],
  ['the index is corrupt', ({ hot }, full) => corrupt(hot, full.chunkIndex?.key)],
  ['the base failed verification', ({ failVerification }, full) => failVerification(full)],
  ['a delta failed verification', ({ failVerification }, _, delta) => failVerification(delta)],
])('one full backup with a warning is taken if %s', async (_, damage) => {
  const orders = open()
  const [full, delta] = [await orders.backUp(), await orders.backUp()]
  await damage(orders, full, delta)
  const next = await orders.backUp()
  expect(next).toMatchObject({ parents: [], warnings: [{ message: expect.stringContaining(full.id) }] })
  expect(await orders.backUp()).toMatchObject({ parents: [next.id], warnings: [] })
})

describe.each([true, false])('in a store where checksums are %s', (hasChecksums) => {
  async function openChain() {
    const memory = createMemoryStore()
    const downloads: string[] = []
    const hot: Store = {
      ...memory,
      head: (key) =>
        memory.head(key).then((found) => found && { ...found, ...(!hasChecksums && { crc32: undefined }) }),
      get(key, options) {
        downloads.push(key)
        return memory.get(key, options)
      },
    }
    const orders = open({ hot })
    const points: Point[] = []
    for (let number = 0; number <= 6; number++)
      points.push(await orders.backUp('scheduled', 10, undefined, number * 100_000))
    return { ...orders, downloads, points, at: (number: number) => points[number] as Point }
  }

  it('a backup downloads no data of the full backup, and that of its chain only for lack of a checksum', async () => {
    const { backUp, downloads, points, at } = await openChain()
    downloads.length = 0
    await backUp()
    const read = points.filter(({ key }) => downloads.includes(key))
    expect(read).toEqual(hasChecksums ? [] : [at(4), at(6)])
  })

  it.each<[string, (store: Store, key: string) => Promise<unknown>]>([
    ['corrupt', corrupt],
    ['missing', (store, key) => store.delete(key)],
  ])('no backup builds on a %s delta, and only the recovery points that use it are marked', async (_, damage) => {
    const { backUp, hot, catalogOf, isRestorable, at } = await openChain()
    await damage(hot, at(4).key)
    const next = await backUp()
    expect(next).toMatchObject({
      parents: [],
      warnings: [{ message: expect.stringContaining(`${at(4).id} is damaged`) }],
    })
    const failed = (await catalogOf('hot').listPoints(source)).filter(({ verification }) => verification?.ok === false)
    expect(failed.map(({ id }) => id)).toEqual([4, 5, 6].map((number) => at(number).id))
    for (const point of [at(0), at(1), at(2), at(3), next]) expect(await isRestorable(point)).toBe(true)
  })

  it('damage to a delta outside the chain does not affect the next backup', async () => {
    const { backUp, hot, at } = await openChain()
    for (const number of [2, 5]) await corrupt(hot, at(number).key)
    expect(await backUp()).toMatchObject({ parents: [0, 4, 6].map((number) => at(number).id), warnings: [] })
  })
})

it('a delta depends on at most ten recovery points, however many deltas a full backup has', () => {
  const settings = { enabled: true, fullEvery: '7d', maxSize: '50%' }
  const now = Date.now()
  const describePoint = (number: number) => ({
    id: String(number),
    createdAt: new Date(now - 5000 + number).toISOString(),
  })
  let chain = [point(0, { ...describePoint(0), indexKeyId: 'key', storedBytes: 100 })]
  let longest = 0
  for (let number = 1; number <= 4200; number++) {
    const { chain: links = [], number: deltaNumber = 0 } = planDelta(chain, settings, 'key', now)
    const indexKeyId = willBeBase(deltaNumber) ? 'key' : undefined
    chain = [
      ...links,
      point(0, {
        ...describePoint(number),
        parents: links.map(({ id }) => id),
        deltaNumber,
        indexKeyId,
        storedBytes: 1,
      }),
    ]
    longest = Math.max(longest, links.length)
    expect(deltaNumber).toBe(number)
  }
  expect(longest).toBe(10)
})

describe("an engine's own incremental backup stores everything again", () => {
  const flags = { increments: 'native' } as const

  it('with a warning if an object of its base is missing', async () => {
    const { hot, backUp } = open({ flags })
    const { key } = await backUp('incremental')
    await hot.delete(key)
    const next = await backUp('incremental')
    expect(next).toMatchObject({ parents: [], warnings: [{ message: expect.stringContaining(key) }] })
    expect(await backUp('incremental')).toMatchObject({ parents: [next.id], warnings: [] })
  })

  it('if its base was encrypted for other recipients', async () => {
    const { backUp, config } = open({ flags })
    await backUp('incremental')
    config.encryption.recipients = [(await makeIdentity(dir, 'replacement')).recipient]
    const next = await backUp('incremental')
    expect(next).toMatchObject({ parents: [], warnings: [], note: expect.stringContaining('other recipients') })
    expect((await backUp('incremental')).parents).toEqual([next.id])
  })

  it.each([0, 1, 2])('if recovery point %i of three that share objects failed verification', async (index) => {
    const { backUp, failVerification } = open({ flags })
    const chain = [await backUp('incremental'), await backUp('incremental'), await backUp('incremental')]
    await failVerification(chain[index] as Manifest)
    const next = await backUp('incremental')
    expect([next.parents, (await backUp('incremental')).parents]).toEqual([[], [next.id]])
  })
})
