/** Tests how this version treats a repository in which a newer version has written. */
import { readFile } from 'node:fs/promises'
import { beforeEach, describe, expect, it } from 'vitest'
import { KNOWN_FEATURES } from '../../../../src/core/records/record-features.ts'
import { planDelta } from '../../../../src/core/points/delta-policy.ts'
import { type Catalog, createCatalog } from '../../../../src/repository/catalog/catalog.ts'
import { findInventory } from '../../../../src/repository/catalog/database-inventory.ts'
import { auditRecordKey, manifestKey } from '../../../../src/repository/catalog/layout.ts'
import { createCatalogCache } from '../../../../src/repository/catalog/memory-cache.ts'
import { selectIncrementalBase } from '../../../../src/repository/catalog/select-backup-base.ts'
import { encodeRepositoryId, guardWrites, REPOSITORY_ID_KEY } from '../../../../src/repository/stores/repository-id.ts'
import { readObject } from '../../../../src/repository/stores/store.ts'
import {
  addPoint,
  buildTestVerificationRecord,
  cachingCatalogOn,
  catalogOn,
  keysIn,
  putArtifact,
  rewriteRecord,
  SIGNING,
  signer,
  stranger,
  verifier,
} from '../../../support/catalog.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'

const OLD = '20260101_000000_manual'
const NEW = '20260102_000000_manual'
const NEW_KEY = manifestKey('orders', NEW)
const NEWER = { features: ['erasure-coding'] }
const UPGRADE = { code: 'UPGRADE_REQUIRED', next: expect.stringContaining('upgrade Holdfast') }
const HOLD = {
  format: 'holdfast/v1',
  type: 'hold',
  source: 'orders',
  id: NEW,
  actor: 'ana',
  reason: 'audit',
  at: '2026-01-03T00:00:00Z',
} as const

let store: MemoryStore
let catalog: Catalog
beforeEach(async () => {
  store = createMemoryStore()
  catalog = cachingCatalogOn(store)
  for (const id of [OLD, NEW]) await addPoint(store, id)
})

describe('a new record', () => {
  it('lists the features that a reader needs', async () => {
    const id = '20260103_000000_manual'
    const { artifacts: bases } = (await catalog.readManifest('orders', NEW)).manifest
    await addPoint(store, id, {
      parents: [NEW],
      artifacts: [{ ...(await putArtifact(store, 'orders', id)), bases, inner: 'gpg' }],
    })
    await catalog.addHold({ ...HOLD, held: false, acceptsGap: true })

    expect((await catalog.readManifest('orders', id)).manifest.features).toEqual(['deltas', 'gpg'])
    expect((await catalog.readManifest('orders', NEW)).manifest.features).toBeUndefined()
    expect(await catalog.listHolds('orders', NEW)).toMatchObject([{ features: ['hold-notes'] }])
  })

  it('has only features that the specification names', async () => {
    const text = await readFile(new URL('../../../../docs/format.md', import.meta.url), 'utf8')
    const named = Array.from(text.matchAll(/^\| (?:manifest|verification|hold) \| `([\w-]+)` \|/gm), ([, name]) => name)
    expect(named.sort()).toEqual(KNOWN_FEATURES.toSorted())
  })
})

describe.each([
  ['an unknown feature', NEWER, 'needs the feature "erasure-coding"'],
  ['another format', { format: 'holdfast/v2', artifacts: {} }, 'has the format "holdfast/v2"'],
  ['an unknown value', { kind: 'continuous' }, 'kind: the value "continuous" is unknown'],
  ['an unknown driver', { driver: 'mongodb' }, 'needs the driver "mongodb"'],
])('a manifest with %s', (_, changes, reason) => {
  beforeEach(() => rewriteRecord(store, NEW_KEY, { ...changes, holdfastVersion: '9.1.0' }))

  it('asks for an upgrade, and does not hide the other recovery points', async () => {
    const error = await catalog.readManifest('orders', NEW).catch((thrown: Error) => thrown)
    expect(error).toMatchObject({ ...UPGRADE, message: expect.stringContaining(reason) })
    expect(error).toMatchObject({ message: expect.stringContaining('version 9.1.0 wrote it') })
    expect(await catalog.scan()).toMatchObject({
      points: [{ id: OLD }],
      problems: [{ key: NEW_KEY, code: 'UPGRADE_REQUIRED' }],
    })
  })

  it('stops every deletion in its source, and none in other sources', async () => {
    await addPoint(store, OLD, { source: 'users' })
    await putArtifact(store, 'orders', '20251231_000000_manual')
    const before = await keysIn(store, 'holdfast/v1/orders/')

    for (const id of [OLD, NEW]) await expect(catalogOn(store).deletePoint('orders', id)).rejects.toMatchObject(UPGRADE)
    await catalog.removeLeftovers('orders', new Date(Date.now() + 1000))
    await expect(catalog.requireComplete('orders')).rejects.toMatchObject(UPGRADE)
    expect(await keysIn(store, 'holdfast/v1/orders/')).toEqual(before)
    expect((await catalog.deletePoint('users', OLD)).deleted).toHaveLength(2)
  })

  it('is not reported as missing', async () => {
    const witness = { read: async () => ({ [`${NEW}/manifest.json`]: '1' }), change: async () => {} }
    const watched = createCatalog({ store, verifier, witness, cache: createCatalogCache() })
    expect(await watched.findMissingRecords('orders', () => true)).toEqual([])
  })
})

describe('a record that only claims to be newer', () => {
  it('is untrusted without a valid signature', async () => {
    await rewriteRecord(store, NEW_KEY, NEWER, stranger)
    await expect(catalog.readManifest('orders', NEW)).rejects.toMatchObject({ code: 'SIGNATURE_INVALID' })
  })

  it.each([{ id: OLD }, { type: 'hold' }])('is damage if it belongs under another key: %o', async (changes) => {
    await rewriteRecord(store, NEW_KEY, { ...NEWER, ...changes })
    await expect(catalog.readManifest('orders', NEW)).rejects.toMatchObject({ code: 'INTEGRITY' })
  })
})

describe('a recovery point with a newer verification record', () => {
  it('can be restored, but is neither verified nor a base', async () => {
    const id = '20260103_000000_manual'
    await addPoint(store, id, { chunkIndex: await putArtifact(store, 'orders', id, 'chunk-index') })
    const { manifest, digest } = await catalog.readManifest('orders', id)
    await catalog.appendVerification(buildTestVerificationRecord(manifest, digest))
    const settings = { enabled: true, fullEvery: '7d', maxSize: '50%' }
    const plan = async () =>
      planDelta(await catalog.listPoints('orders'), settings, SIGNING.keyId, Date.parse(manifest.createdAt))
    expect(await plan()).toMatchObject({ chain: [{ id, verified: true }] })

    const key = await catalog.appendVerification(
      buildTestVerificationRecord(manifest, digest, { completedAt: '2026-01-04T00:00:00Z' }),
    )
    await rewriteRecord(store, key, NEWER)
    const points = await catalog.listPoints('orders')
    expect(points.at(-1)).toMatchObject({ id, verified: false })
    expect(await plan()).toEqual({ warning: expect.stringContaining('Upgrade Holdfast') })
    expect(selectIncrementalBase(points)).toBeUndefined()
  })
})

describe('other newer records', () => {
  it('a hold keeps its recovery point', async () => {
    await rewriteRecord(store, await catalog.addHold({ ...HOLD, held: false }), NEWER)
    await expect(catalog.deletePoint('orders', NEW)).rejects.toMatchObject(UPGRADE)
  })

  it.each([NEWER, { format: 'holdfast/v2', at: 17 }])('a hold also keeps the replica: %o', async (changes) => {
    const replica = createMemoryStore()
    await catalog.replicatePoint(replica, 'orders', NEW)
    await rewriteRecord(store, await catalog.addHold({ ...HOLD, held: true }), changes)
    await catalog.replicateAnnotations(replica, 'orders')
    await expect(catalogOn(replica).deletePoint('orders', NEW)).rejects.toMatchObject(UPGRADE)
  })

  it.each([
    ['full', signer, 1],
    ['read', signer, 0],
    ['sample', signer, 0],
    ['full', stranger, 0],
  ])('a verification is replicated only if it is a trusted test restore: case %#', async (depth, author, copies) => {
    const replica = createMemoryStore()
    const { manifest, digest } = await catalog.readManifest('orders', NEW)
    const key = await catalog.appendVerification(buildTestVerificationRecord(manifest, digest))
    await rewriteRecord(store, key, { ...NEWER, depth }, author)
    await catalog.replicatePoint(replica, 'orders', NEW)
    expect(await keysIn(replica, key)).toHaveLength(copies)
  })

  it('an index is ignored without a problem', async () => {
    await catalog.rebuildIndex()
    const [key = ''] = await keysIn(store, 'holdfast/v1/index/')
    await rewriteRecord(store, key, NEWER)
    expect(await catalogOn(store).scan()).toMatchObject({ points: [{ id: OLD }, { id: NEW }], problems: [] })
  })

  it('an inventory of databases is not replaced by the one before it', async () => {
    await catalog.appendInventory('main', [], await catalog.appendInventory('main', [], undefined))
    await rewriteRecord(store, (await keysIn(store, 'holdfast/databases/')).at(-1) ?? '', NEWER)
    await expect(findInventory({ store, verifier }, 'main')).rejects.toMatchObject(UPGRADE)
  })

  it('a takeover still takes effect', async () => {
    await catalog.recordTakeover({ number: 2, createdAt: HOLD.at, address: 'west:7233', actor: 'ana' })
    await rewriteRecord(store, (await keysIn(store, 'holdfast/takeovers/'))[0] ?? '', NEWER)
    expect(await catalog.findTakeover()).toMatchObject({ number: 2 })
  })

  it('an audit record does not break its chain, which continues', async () => {
    const append = (runId: string) =>
      catalogOn(store).appendAuditRecord('here', {
        at: HOLD.at,
        workflow: 'backup',
        workflowId: 'b',
        runId,
        outcome: 'ok',
        report: {},
      })
    await append('1')
    await rewriteRecord(store, auditRecordKey('here', 1), NEWER)
    await append('2')
    expect((await catalog.verifyAuditLog('here')).problems).toMatchObject([
      { key: auditRecordKey('here', 1), needsUpgrade: true },
    ])
  })
})

describe('a repository with a higher version for writers', () => {
  it('accepts no writes or deletions, and can still be read', async () => {
    const marker = JSON.parse(String(encodeRepositoryId('abc')))
    expect(marker).toMatchObject({ writerVersion: 1 })
    await store.put(REPOSITORY_ID_KEY, Buffer.from(JSON.stringify({ ...marker, writerVersion: 2 })), { ifAbsent: true })
    const guarded = guardWrites(store, { name: 'hot', id: 'abc', canBeUnmounted: false })

    await expect(guarded.put('holdfast/x', Buffer.from('x'), { ifAbsent: true })).rejects.toMatchObject(UPGRADE)
    await expect(guarded.delete(NEW_KEY)).rejects.toMatchObject(UPGRADE)
    expect(await createCatalog({ store: guarded, signer, verifier }).listPoints()).toHaveLength(2)
    expect(await readObject(guarded, NEW_KEY)).toBeDefined()
  })
})
