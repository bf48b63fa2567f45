/** Tests `repository check` and its repair, with the real activities on in-memory repositories. */
import { Readable } from 'node:stream'
import { afterAll, beforeAll, describe, expect, it, vi } from 'vitest'
import { createRepositoryCheckActivities } from '../../activities/verify/check-repository.ts'
import { CHECK_PARTS, type RepositoryCheck } from '../../src/contract/repository-check.ts'
import { errors } from '../../src/core/errors.ts'
import { isDamaged } from '../../src/core/points/verification-failures.ts'
import { createDamageFinder } from '../../src/monitoring/status/repository-damage.ts'
import { createCatalog } from '../../src/repository/catalog/catalog.ts'
import { auditRecordKey, DAMAGED_ROOT, manifestKey, pointPrefix } from '../../src/repository/catalog/layout.ts'
import { isForeignKey } from '../../src/repository/foreign-files.ts'
import { readObject, type Store } from '../../src/repository/stores/store.ts'
import { pushWal } from '../../src/repository/wal/push.ts'
import { replicateWal } from '../../src/repository/wal/replicate.ts'
import { requireRoleForInput } from '../../src/web/roles.ts'
import { type ArchiveUnderTest, createArchive } from '../support/archive.ts'
import { addPoint, buildTestVerificationRecord, keysIn, rewriteRecord, signer, verifier } from '../support/catalog.ts'
import { createDeltaSource, source } from '../support/delta-source.ts'
import { createMemoryStore } from '../support/memory-store.ts'
import { nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
let archive: ArchiveUnderTest
beforeAll(async () => {
  ;[stage, archive] = await Promise.all([openStage(), createArchive()])
})
afterAll(() => Promise.all([stage?.close(), archive?.destroy()]))

type Site = Awaited<ReturnType<typeof openSite>>

/** Creates a full backup and three deltas with their replicas. The last delta builds on the middle one. */
async function openSite() {
  const stores = { hot: createMemoryStore(), dr: createMemoryStore() }
  const orders = createDeltaSource({ identity: archive.identity, ...stores })
  const backUp = (at: number) => orders.backUp('scheduled', 10, 'workflow', at)
  const points = [await backUp(0), await backUp(100_000), await backUp(400_000), await backUp(800_000)] as const
  await orders.replicate()
  for (const [id, settings] of Object.entries(orders.config.repositories)) settings.id = id
  const catalogOf = (name: string) =>
    createCatalog({ store: stores[name as 'hot'], signer, verifier, repositoryId: name })
  const services = { ...orders.services, catalog: async (name: string) => catalogOf(name) }

  /** Returns the result for `hot`. `outcome` is the error code if the run fails. */
  async function check(input: object = {}) {
    const options = { taskQueue: 'holdfast', workflowId: crypto.randomUUID(), args: [{ repository: 'hot', ...input }] }
    const result = await stage.client.workflow.execute('checkRepository', options).catch(({ cause }) => {
      if (cause.type !== 'INTEGRITY') throw cause
      return { ...cause.details[0], ...cause.details[0].details, outcome: cause.type }
    })
    const found: RepositoryCheck = result.repositories[0]
    return {
      ...found,
      outcome: result.outcome,
      next: result.next,
      damage: found.damaged.flatMap(({ damage }) => damage),
    }
  }
  const listPoints = () => catalogOf('hot').listPoints(source)
  const readStatus = async () =>
    createDamageFinder(services, orders.config)(new Map([['hot', await listPoints()]]), [], new Map())
  const repair = () => check({ repair: true })
  return {
    ...orders,
    ...stores,
    services,
    catalogOf,
    points,
    full: points[0],
    middle: points[2],
    check,
    repair,
    listPoints,
    readStatus,
  }
}

const onSite = (test: (site: Site) => Promise<void>) => async () => {
  const site = await openSite()
  await stage.play(sourceFakes(createRepositoryCheckActivities(site.services)), () => test(site))
}

/** Changes one byte, and returns the new content. */
async function corrupt(store: Store, key: string): Promise<Buffer> {
  const bytes = await readObject(store, key)
  bytes.writeUInt8(bytes.readUInt8(bytes.length >> 1) ^ 1, bytes.length >> 1)
  await store.put(key, bytes, { ifAbsent: false })
  return bytes
}
const qualify = ({ id }: { id: string }) => `${source}/${id}`
const spyOnDataReads = (store: Store) => {
  const get = vi.spyOn(store, 'get')
  return () => get.mock.calls.flatMap(([key]) => (key.includes('/data/') ? key : [])).sort()
}

describe('a check', () => {
  it.each([
    ['all', 1],
    ['part', CHECK_PARTS],
  ])('with --read %s reads each object once in %i runs, also of a retired source', (read, runs) =>
    onSite(async ({ hot, check }) => {
      await addPoint(hot, '20250101_000000_manual', { source: 'retired' })
      const objects = (await keysIn(hot)).filter((key) => key.includes('/data/'))
      await hot.put('holdfast/v1/orders/Thumbs.db', Buffer.from('foreign'), { ifAbsent: true })
      const listReads = spyOnDataReads(hot)
      for (let run = 0; run < runs; run++) expect(await check({ read })).toMatchObject({ outcome: 'success' })
      expect(listReads()).toEqual(objects)
    })(),
  )

  it(
    'names the affected recovery points, which the status and later checks keep showing',
    onSite(async ({ hot, middle, points, check, backUp, verify, readStatus }) => {
      await corrupt(hot, middle.key)
      const affected = points.slice(2).map(qualify)
      const expected = { outcome: 'INTEGRITY', damage: [{ key: middle.key, points: affected }] }
      expect(await check()).toMatchObject(expected)
      await verify((await backUp()).id, 'read')
      expect(await check({ read: 'none' })).toMatchObject(expected)
      expect(await readStatus()).toMatchObject([{ points: affected }])
    }),
  )

  it(
    'takes neither a concurrent deletion nor the record of a newer version for damage',
    onSite(async ({ hot, points, check, catalogOf }) => {
      const { get } = hot
      hot.get = async (key, options) => {
        if (key === points[3].key) await catalogOf('hot').deletePoint(source, points[3].id)
        return get(key, options)
      }
      expect(await check()).toMatchObject({ outcome: 'success' })
      await rewriteRecord(hot, manifestKey(source, points[1].id), { features: ['future'] })
      expect(await check({ repair: true })).toMatchObject({ outcome: 'degraded', newer: 1, damage: [], repaired: [] })
    }),
  )

  it(
    'counts archived objects without reading them',
    onSite(async ({ hot, full, check }) => {
      const { list } = hot
      hot.list = async function* (prefix) {
        for await (const info of list(prefix)) yield info.key === full.key ? { ...info, storageClass: 'GLACIER' } : info
      }
      const listReads = spyOnDataReads(hot)
      expect(await check()).toMatchObject({ outcome: 'success', archived: 1 })
      expect(listReads()).not.toContain(full.key)
    }),
  )

  it(
    'only warns of damage that no recovery needs',
    onSite(async ({ hot, dr, full, check, repair, catalogOf, readStatus }) => {
      for (const runId of ['a', 'b', 'c']) {
        const record = {
          at: full.createdAt,
          workflow: 'backup',
          workflowId: runId,
          runId,
          outcome: 'success',
          report: {},
        }
        await catalogOf('dr').copyAuditRecord(
          hot,
          'host_hot',
          await catalogOf('hot').appendAuditRecord('host_hot', record),
        )
      }
      await hot.delete(auditRecordKey('host_hot', 2))
      for (const key of [auditRecordKey('host_hot', 1), full.chunkIndex?.key ?? '']) await corrupt(hot, key)
      expect(await check()).toMatchObject({ outcome: 'degraded', damage: [{}, {}, { isMissing: true }] })
      expect(await readStatus()).toBeUndefined()
      expect(await repair()).toMatchObject({ outcome: 'success', repairedCount: 3 })
      expect(await keysIn(hot, 'holdfast/audit/')).toEqual(await keysIn(dr, 'holdfast/audit/'))
    }),
  )

  it(
    'records the damage of the other sources if one cannot be read',
    onSite(async ({ hot, full, check, readStatus }) => {
      const { id } = await addPoint(hot, '20250101_000000_manual', { source: 'retired' })
      await corrupt(hot, manifestKey('retired', id))
      const { get } = hot
      hot.get = (key, options) =>
        key === manifestKey(source, full.id)
          ? Promise.reject(nonRetryableFailure('STORE_DENIED', 'denied'))
          : get(key, options)
      await expect(check()).rejects.toMatchObject({ cause: { type: 'STORE_DENIED' } })
      hot.get = get
      expect(await readStatus()).toMatchObject([{ points: [`retired/${id}`] }])
    }),
  )
})

describe('a repair', () => {
  it(
    'saves the damaged bytes, and makes every recovery point as good as it was',
    onSite(async (site) => {
      const { hot, full, middle, points, catalogOf, listPoints } = site
      const { manifest, digest } = await catalogOf('hot').readManifest(source, full.id)
      await catalogOf('hot').appendVerification(buildTestVerificationRecord(manifest, digest))
      const before = await listPoints()
      const damaged = await corrupt(hot, full.key)
      await hot.delete(middle.key)
      for (const key of [manifestKey(source, points[1].id), points[1].key]) await corrupt(hot, key)

      const { outcome, repaired } = await site.repair()
      expect([outcome, repaired.length]).toEqual(['success', 4])
      const savedAs = repaired.find(({ key }) => key === full.key)?.savedAs ?? ''
      expect(damaged.equals(await readObject(hot, savedAs))).toBe(true)
      expect((await keysIn(hot)).filter(isForeignKey)).toEqual([])
      for (const point of points) expect(await site.isRestorable(point)).toBe(true)
      expect(await listPoints()).toEqual(before)
      expect(await site.repair()).toMatchObject({ outcome: 'success', repaired: [] })
    }),
  )

  it(
    'brings back a whole lost base, unless a repository has or may have signed its deletion',
    onSite(async ({ hot, dr, middle, repair, catalogOf, isRestorable }) => {
      const lose = async () =>
        Promise.all((await keysIn(hot, pointPrefix(source, middle.id))).map((key) => hot.delete(key)))
      await lose()
      expect(await repair()).toMatchObject({ outcome: 'success' })
      expect(await isRestorable(middle)).toBe(true)

      await lose()
      dr.checkId = () => Promise.reject(errors.storeUnreachable('no answer'))
      expect((await repair()).damage).toMatchObject([
        { key: middle.key, isRepairable: true },
        { refusal: expect.stringContaining('unknown whether dr'), isRepairable: true },
      ])
      dr.checkId = undefined
      await catalogOf('dr').signDeletion(source, [`${middle.id}/manifest.json`])
      expect((await repair()).damage).toMatchObject([{ refusal: 'dr has a signed record of its deletion' }])
      expect(await catalogOf('hot').hasManifest(source, middle.id)).toBe(false)
    }),
  )

  it(
    'changes nothing if the copy is damaged or belongs to another key',
    onSite(async ({ hot, dr, full, points, repair, readStatus }) => {
      const manifest = manifestKey(source, points[1].id)
      for (const key of [full.key, manifest]) await corrupt(hot, key)
      await corrupt(dr, full.key)
      dr.overwrite(manifest, await readObject(dr, manifestKey(source, full.id)))
      const remove = vi.spyOn(hot, 'delete')
      const refused = { refusal: expect.stringContaining('no intact copy') }
      expect(await repair()).toMatchObject({ outcome: 'INTEGRITY', damage: [refused, refused] })
      expect([remove.mock.calls, await keysIn(hot, DAMAGED_ROOT)]).toEqual([[], []])
      expect(await readStatus()).toMatchObject([{ isBeyondRepair: true }])
    }),
  )

  it.each(['does not answer', 'is not mounted'])('does not call a copy lost if the replica %s', (state) =>
    onSite(async ({ hot, dr, full, middle, repair }) => {
      for (const { key } of [full, middle]) await corrupt(hot, key)
      const healthy = { ...dr, checkId: undefined }
      const isSilent = state === 'does not answer'
      const fail = vi.fn(() => Promise.reject(errors[isSilent ? 'storeUnreachable' : 'notFound']('no answer')))
      const checkId = () => Promise.reject(errors.repositoryMismatch('dr has no repository ID'))
      Object.assign(dr, { get: fail, checkId, head: isSilent ? fail : async () => undefined })

      const unknown = { refusal: expect.stringContaining('it is unknown'), isRepairable: true }
      expect(await repair()).toMatchObject({ damage: [unknown, unknown], next: expect.stringContaining('--repair') })
      expect(fail).toHaveBeenCalledTimes(isSilent ? 1 : 0)
      Object.assign(dr, healthy)
      expect(await repair()).toMatchObject({ outcome: 'success', repairedCount: 2 })
    })(),
  )

  it(
    'reports a locked object, and keeps only its recovery points marked',
    onSite(async ({ hot, middle, points, repair, listPoints }) => {
      for (const { key } of [points[1], middle]) await corrupt(hot, key)
      hot.locked.add(middle.key)
      const damage = [{ key: middle.key, refusal: expect.stringMatching(/object lock.*replica/) }]
      expect(await repair()).toMatchObject({ damage, repairedCount: 1 })
      expect((await listPoints()).map(isDamaged)).toEqual([false, false, true, true])
    }),
  )

  it(
    'keeps the damaged object if its bytes cannot be saved',
    onSite(async ({ hot, middle, repair }) => {
      const damaged = await corrupt(hot, middle.key)
      const { put } = hot
      hot.put = (key, ...rest) =>
        key.startsWith(DAMAGED_ROOT) ? Promise.reject(errors.spaceShort('the disk is full')) : put(key, ...rest)
      expect((await repair()).damage).toMatchObject([{ refusal: expect.stringContaining('the disk is full') }])
      expect(await readObject(hot, middle.key)).toEqual(damaged)
    }),
  )

  it(
    'replaces the data and the record of WAL segments, and fills a gap',
    onSite(async ({ hot, dr, check, readStatus }) => {
      const names = [1, 2, 3, 4].map((number) => `00000001000000000000000${number}`)
      for (const name of names) await pushWal(archive.on(hot), await archive.file(name))
      await replicateWal(archive.on(hot), dr, names, {})
      const keys = await keysIn(hot, 'holdfast/wal/')
      for (const key of [keys[0], keys[7]]) await corrupt(hot, key ?? '')
      for (const key of keys.slice(2, 4)) await hot.delete(key)

      expect(await check()).toMatchObject({ outcome: 'INTEGRITY' })
      expect(await readStatus()).toMatchObject([{ keys: [keys[0], keys[7], keys[3]] }])
      // An interrupted repair leaves a record missing, here without a gap.
      await hot.delete(keys[7] ?? '')
      expect(await check({ repair: true, read: 'none' })).toMatchObject({ outcome: 'success', repairedCount: 4 })
      for (const key of keys) expect(await readObject(hot, key)).toEqual(await readObject(dr, key))
      expect(await readStatus()).toBeUndefined()
    }),
  )

  it(
    'keeps an object that only seemed damaged',
    onSite(async ({ hot, middle, repair }) => {
      const { get } = hot
      const remove = vi.spyOn(hot, 'delete')
      // The check, the first pass of the repair and its own two reads get wrong bytes.
      let wrongReads = 4
      hot.get = async (key, options) =>
        key === middle.key && wrongReads-- > 0 ? Readable.from([Buffer.from('wrong')]) : get(key, options)
      expect(await repair()).toMatchObject({ outcome: 'success' })
      expect([remove.mock.calls.length, (await keysIn(hot, DAMAGED_ROOT)).length]).toEqual([0, 1])
    }),
  )

  it('needs an admin', () => {
    const start = (repair: boolean) =>
      requireRoleForInput({ name: 'ana', role: 'approver', by: 'declared' }, 'checkRepository', { repair })
    expect(() => start(true)).toThrow('admin')
    start(false)
  })
})
