import { beforeEach, describe, expect, it } from 'vitest'
import { createCatalog } from '../../../../src/repository/catalog/catalog.ts'
import { manifestKey } from '../../../../src/repository/catalog/layout.ts'
import { createSigner, createVerifier, generateSigningKey } from '../../../../src/repository/catalog/signing.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { addPoint, buildTestVerificationRecord } from '../../../support/catalog.ts'

const OLD = { keyId: 'key-2026', ...generateSigningKey() }
const NEW = { keyId: 'key-2027', ...generateSigningKey() }
const BEFORE = '20260102_030405_scheduled'
const AFTER = '20270102_030405_scheduled'
const WRITER = 'worker-1'
const AUDIT_RECORD = {
  at: '2026-01-02T03:04:05Z',
  workflow: 'backup',
  workflowId: 'backup/orders',
  outcome: 'ok',
  report: {},
}

type Key = typeof OLD
const publicKeys = (...keys: Key[]) =>
  createVerifier(Object.fromEntries(keys.map(({ keyId, publicKey }) => [keyId, publicKey])))
let store: MemoryStore
const worker = (signing: Key, ...trusted: Key[]) =>
  createCatalog({ store, signer: createSigner(signing), verifier: publicKeys(...trusted) })

/**
 * Creates a verified recovery point with the old key, rotates the key, and creates another recovery point with the new
 * key.
 */
beforeEach(async () => {
  store = createMemoryStore()
  const former = worker(OLD, OLD)
  await addPoint(store, BEFORE, {}, former)
  const { manifest, digest } = await former.readManifest('orders', BEFORE)
  await former.appendVerification(buildTestVerificationRecord(manifest, digest))
  await former.appendAuditRecord(WRITER, { ...AUDIT_RECORD, runId: 'before' })
  await former.rebuildIndex()
  const present = worker(NEW, OLD, NEW)
  await addPoint(store, AFTER, {}, present)
  await present.appendAuditRecord(WRITER, { ...AUDIT_RECORD, runId: 'after' })
})

describe('after a rotation of the signing key', () => {
  it('a worker that signs with the new key still trusts records signed with the old key', async () => {
    const present = worker(NEW, OLD, NEW)
    const { points, problems } = await present.scan()
    expect([points.map(({ id, verified, signers }) => ({ id, verified, signers })), problems]).toEqual([
      [
        { id: BEFORE, verified: true, signers: ['key-2026'] },
        { id: AFTER, verified: false, signers: ['key-2027'] },
      ],
      [],
    ])
    expect((await present.readManifest('orders', BEFORE)).manifest.signature?.keyId).toBe('key-2026')
    expect(await present.verifyAuditLog(WRITER)).toMatchObject({ records: 2, problems: [] })
  })

  it('a verification signed with the new key applies to an old recovery point, and both signers are listed', async () => {
    const present = worker(NEW, OLD, NEW)
    const { manifest, digest } = await present.readManifest('orders', BEFORE)
    await present.appendVerification(
      buildTestVerificationRecord(manifest, digest, { completedAt: '2027-01-02T03:04:05.678Z' }),
    )
    expect((await present.scan()).points[0]).toMatchObject({ verified: true, signers: ['key-2026', 'key-2027'] })
  })

  it('a worker without the new public key omits and reports recovery points signed with it', async () => {
    const { points, problems } = await worker(OLD, OLD).scan()
    expect(points.map(({ id }) => id)).toEqual([BEFORE])
    expect(problems).toMatchObject([{ key: manifestKey('orders', AFTER), code: 'SIGNATURE_INVALID' }])
  })

  it('removing the old public key invalidates its recovery points, even if a trusted index lists them', async () => {
    await worker(NEW, OLD, NEW).rebuildIndex()
    const { points, problems } = await worker(NEW, NEW).scan()
    expect(points.map(({ id }) => id)).toEqual([AFTER])
    expect(problems).toMatchObject([{ key: manifestKey('orders', BEFORE), code: 'SIGNATURE_INVALID' }])
    await expect(worker(NEW, NEW).readManifest('orders', BEFORE)).rejects.toMatchObject({ code: 'SIGNATURE_INVALID' })
  })
})
