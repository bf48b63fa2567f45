import { beforeEach, describe, expect, it } from 'vitest'
import { blake3Hex } from '../../../../src/repository/catalog/signing.ts'
import type { Catalog } from '../../../../src/repository/catalog/catalog.ts'
import { readGeneration, writeGeneration } from '../../../../src/repository/catalog/index-cache.ts'
import { holdsPrefix, manifestKey, verificationsPrefix } from '../../../../src/repository/catalog/layout.ts'
import type { Hold, Manifest } from '../../../../src/core/records/schemas.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { readObject } from '../../../../src/repository/stores/store.ts'
import {
  addPoint,
  catalogOn,
  keysIn,
  buildTestVerificationRecord,
  signer,
  stranger,
  verifier,
} from '../../../support/catalog.ts'
import type { VerificationRecord } from '../../../../src/core/records/verification-record.ts'

const ID = '20251018_214530_manual'
const OTHER = '20251019_214530_manual'
let store: MemoryStore
let catalog: Catalog
let manifest: Manifest
let digest: string

beforeEach(async () => {
  store = createMemoryStore()
  catalog = catalogOn(store)
  manifest = await addPoint(store, ID)
  digest = (await catalog.readManifest('orders', ID)).digest
})
const at = (minute: number) => new Date(Date.UTC(2026, 0, 2, 3, minute)).toISOString()
const recordVerification = (minute: number, depth: VerificationRecord['depth'], ok = true) =>
  catalog.appendVerification(buildTestVerificationRecord(manifest, digest, { depth, ok, completedAt: at(minute) }))
const shown = async () => (await catalog.scan('orders')).points.find(({ id }) => id === ID)
const hold = (minute: number, held: boolean): Hold => ({
  format: 'holdfast/v1',
  type: 'hold',
  source: 'orders',
  id: ID,
  held,
  actor: 'ann',
  reason: 'audit',
  at: at(minute),
})

describe('verification records', () => {
  it('mark a recovery point as verified only at restore depth or deeper', async () => {
    expect(await shown()).toMatchObject({ verified: false })
    await recordVerification(1, 'list')
    await recordVerification(2, 'read')
    expect(await shown()).toMatchObject({ verified: false, verification: { depth: 'read', ok: true } })
    await recordVerification(3, 'restore')
    expect(await shown()).toMatchObject({ verified: true, verification: { depth: 'restore', at: at(3) } })
    await recordVerification(4, 'list')
    expect(await shown()).toMatchObject({ verified: true, verification: { depth: 'restore', at: at(3) } })
  })

  it('that failed invalidate earlier passes until a new restore verification passes', async () => {
    await recordVerification(1, 'full')
    await recordVerification(2, 'list', false)
    expect(await shown()).toMatchObject({ verified: false, verification: { depth: 'list', ok: false } })
    await recordVerification(3, 'list')
    expect(await shown()).toMatchObject({ verified: false, verification: { depth: 'list', ok: true } })
    await recordVerification(4, 'restore')
    expect(await shown()).toMatchObject({ verified: true, verification: { depth: 'restore', ok: true } })
  })

  it('that failed are superseded only by a pass of at least the same depth', async () => {
    await recordVerification(1, 'full', false)
    for (const [minute, depth] of [
      [2, 'list'],
      [3, 'read'],
      [4, 'restore'],
    ] as const) {
      await recordVerification(minute, depth)
      expect(await shown()).toMatchObject({ verified: false, verification: { depth: 'full', ok: false, at: at(1) } })
    }
    await recordVerification(5, 'full')
    expect(await shown()).toMatchObject({ verified: true, verification: { depth: 'full', ok: true, at: at(5) } })
    await recordVerification(6, 'read', false)
    await recordVerification(7, 'full')
    expect(await shown()).toMatchObject({ verified: true, verification: { depth: 'full', at: at(7) } })
  })

  it('that failed at two depths apply until both are superseded', async () => {
    await recordVerification(1, 'full', false)
    await recordVerification(2, 'list', false)
    expect(await shown()).toMatchObject({ verified: false, verification: { depth: 'full', ok: false, at: at(2) } })
    await recordVerification(3, 'read')
    expect(await shown()).toMatchObject({ verified: false, verification: { depth: 'full', ok: false, at: at(1) } })
  })

  it('are ignored if they contain no checks', async () => {
    const empty = (minute: number, depth: VerificationRecord['depth']) =>
      catalog.appendVerification(
        buildTestVerificationRecord(manifest, digest, { depth, checks: [], completedAt: at(minute) }),
      )
    await empty(1, 'full')
    expect((await shown())?.verification).toBeUndefined()
    await recordVerification(2, 'read', false)
    await empty(3, 'full')
    expect(await shown()).toMatchObject({ verified: false, verification: { depth: 'read', ok: false } })
  })

  it('are evaluated again if an older Holdfast version stored a different result in the index', async () => {
    await recordVerification(1, 'full', false)
    const { number } = await readGeneration({ store, verifier })
    const [point] = (await catalog.scan()).points
    if (!point) throw new Error('no point')
    const objects: string[] = []
    for (const prefix of [manifestKey('orders', ID), verificationsPrefix('orders', ID)])
      for await (const { key, size } of store.list(prefix)) objects.push(`${key} ${size}`)
    const modified = (await store.head(manifestKey('orders', ID)))?.modified.getTime()
    const fingerprint = blake3Hex(Buffer.from([...objects, modified].join('\n'))).slice(0, 32)
    const summary = { ...point, verified: true, verification: { depth: 'read', ok: true, at: at(1) } as const }
    await writeGeneration({ store, signer, verifier }, number + 1, [{ fingerprint, summary }])
    expect(await shown()).toMatchObject({ verified: false, verification: { depth: 'full', ok: false } })
  })

  it('are both kept if they differ but share a timestamp, and duplicates are stored once', async () => {
    await recordVerification(1, 'list')
    await recordVerification(1, 'full')
    await recordVerification(1, 'list')
    expect(await keysIn(store, verificationsPrefix('orders', ID))).toHaveLength(2)
    expect((await catalog.listVerifications('orders', ID)).map(({ depth }) => depth).sort()).toEqual(['full', 'list'])
  })

  it('are ignored and reported if the manifest, recovery point, timestamp or signer does not match', async () => {
    await addPoint(store, OTHER)
    const otherDigest = (await catalog.readManifest('orders', OTHER)).digest
    await catalog.appendVerification(buildTestVerificationRecord({ ...manifest, id: OTHER }, otherDigest))
    const [moved = ''] = await keysIn(store, verificationsPrefix('orders', OTHER))
    const plant = async (name: string, bytes: Buffer) =>
      store.put(`${verificationsPrefix('orders', ID)}${name}`, bytes, { ifAbsent: true })

    await catalog.appendVerification(buildTestVerificationRecord(manifest, otherDigest, { completedAt: at(1) }))
    await plant('20260102T030405678Z.json', await readObject(store, moved))
    await catalogOn(store, stranger).appendVerification(
      buildTestVerificationRecord(manifest, digest, { completedAt: at(2) }),
    )
    await plant(
      '20990101T000000000Z.json',
      await readObject(store, `${verificationsPrefix('orders', ID)}20260102T030100000Z.json`),
    )

    const { points, problems } = await catalog.scan('orders')
    expect(points.find(({ id }) => id === ID)).toMatchObject({ verified: false })
    expect(problems.map(({ code }) => code).sort()).toEqual([
      'INTEGRITY',
      'INTEGRITY',
      'INTEGRITY',
      'SIGNATURE_INVALID',
    ])
    expect(
      problems.every(({ key, message }) => key.startsWith(verificationsPrefix('orders', ID)) && message.includes(key)),
    ).toBe(true)
    await expect(catalog.listVerifications('orders', ID)).rejects.toMatchObject({
      object: expect.stringContaining('/verifications/'),
    })
  })

  it('cannot be added to a recovery point that does not exist', async () => {
    await store.delete(manifestKey('orders', ID))
    await expect(recordVerification(1, 'full')).rejects.toMatchObject({ code: 'NOT_FOUND', object: ID })
  })
})

describe('holds', () => {
  it('apply until released, and the newest record decides', async () => {
    expect(await shown()).toMatchObject({ held: false })
    await catalog.addHold(hold(1, true))
    expect(await shown()).toMatchObject({ held: true })
    await catalog.addHold(hold(2, false))
    expect(await shown()).toMatchObject({ held: false })
    await catalog.addHold(hold(3, true))
    expect(await shown()).toMatchObject({ held: true })
    expect(await catalog.listHolds('orders', ID)).toMatchObject([
      { held: true },
      { held: false },
      { held: true, actor: 'ann' },
    ])
  })

  it('are ignored and reported if they belong to another recovery point', async () => {
    await addPoint(store, OTHER)
    const key = await catalog.addHold({ ...hold(1, true), id: OTHER })
    const moved = key.replace(OTHER, ID)
    await store.put(moved, await readObject(store, key), { ifAbsent: true })
    expect(await shown()).toMatchObject({ held: false })
    expect((await catalog.scan()).problems).toMatchObject([{ key: moved, code: 'INTEGRITY' }])
  })

  it('are not released by a replayed old release or by an untrusted signer', async () => {
    await catalog.addHold(hold(1, false))
    await catalog.addHold(hold(2, true))
    const [release = ''] = await keysIn(store, holdsPrefix('orders', ID))
    await store.put(`${holdsPrefix('orders', ID)}20990101T000000000Z.json`, await readObject(store, release), {
      ifAbsent: true,
    })
    await catalogOn(store, stranger).addHold(hold(3, false))
    expect(await shown()).toMatchObject({ held: true })
    expect((await catalog.scan()).problems).toHaveLength(2)
  })
})
