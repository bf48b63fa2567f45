/** Tests how verification results block the pruning of a source's recovery points. */
import { beforeEach, describe, expect, it } from 'vitest'
import { createRetentionActivities } from '../../../../activities/retention/prune-and-hold-points.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { logicalSource } from '../../../../src/config/schema.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { addPoint, catalogOn, buildTestVerificationRecord } from '../../../support/catalog.ts'
import type { VerificationRecord } from '../../../../src/core/records/verification-record.ts'

const OLD = '20250101_120000_manual'
const BROKEN = '20250102_120000_manual'
const NEWEST = '20250103_120000_manual'
const orders = logicalSource.parse({
  driver: 'postgres-logical',
  connection: '${env:UNUSED}',
  repository: 'hot',
  retention: { keepLast: 1, daily: 0, weekly: 0, monthly: 0, yearly: 0 },
})

let store: MemoryStore
beforeEach(async () => {
  store = createMemoryStore()
  for (const id of [OLD, BROKEN, NEWEST]) await addPoint(store, id)
})
async function recordVerification(
  minute: number,
  id: string,
  depth: VerificationRecord['depth'],
  ok = true,
): Promise<void> {
  const catalog = catalogOn(store)
  const { manifest, digest } = await catalog.readManifest('orders', id)
  const completedAt = new Date(Date.UTC(2026, 0, 2, 3, minute)).toISOString()
  await catalog.appendVerification(buildTestVerificationRecord(manifest, digest, { depth, ok, completedAt }))
}
async function deleted(): Promise<string[]> {
  const services = {
    config: { sources: { orders }, repositories: {} },
    catalog: async () => catalogOn(store),
  } as unknown as Services
  return (await createRetentionActivities(services).planRetention({ source: 'orders' })).delete.map(({ id }) => id)
}

describe('after a failed verification, retention deletes nothing', () => {
  it('until a verification of at least that depth passes for any recovery point', async () => {
    expect(await deleted()).toEqual([BROKEN, OLD])
    await recordVerification(1, BROKEN, 'restore', false)
    expect(await deleted()).toEqual([])
    await recordVerification(2, NEWEST, 'full')
    expect(await deleted()).toEqual([BROKEN, OLD])
  })

  it('even if shallower verifications pass for the same or other recovery points', async () => {
    await recordVerification(1, BROKEN, 'full', false)
    await recordVerification(2, BROKEN, 'read')
    expect(await deleted()).toEqual([])
    await recordVerification(3, NEWEST, 'read')
    await recordVerification(4, NEWEST, 'restore')
    expect(await deleted()).toEqual([])
  })

  it('even if a deeper verification passed earlier', async () => {
    await recordVerification(1, NEWEST, 'full')
    await recordVerification(2, BROKEN, 'list', false)
    expect(await deleted()).toEqual([])
  })
})
