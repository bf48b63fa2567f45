/**
 * Tests that audit records reach every repository. In-memory stores replace S3, so that a test can silence them without
 * waiting.
 */
import { randomUUID } from 'node:crypto'
import { expect, it, vi } from 'vitest'
import { createAuditActivities } from '../../../../activities/runtime/audit-log.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import type { Config } from '../../../../src/config/schema.ts'
import { errors } from '../../../../src/core/errors.ts'
import { verifyAuditLogs } from '../../../../src/monitoring/reports/audit-integrity.ts'
import { listRecoveryRecords } from '../../../../src/monitoring/status/audit-records.ts'
import { findRecordedRun } from '../../../../src/monitoring/reports/find-run.ts'
import { appendToAuditLogs, catchUpAuditLogs } from '../../../../src/repository/catalog/audit-replication.ts'
import { auditLogPrefix, auditRecordKey } from '../../../../src/repository/catalog/layout.ts'
import { inActivity } from '../../../support/activity.ts'
import { catalogOn, keysIn } from '../../../support/catalog.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'

type Name = 'main' | 'dr'

function createRegions() {
  const stores = { main: createMemoryStore(), dr: createMemoryStore() }
  const config = {
    repositories: { main: { id: randomUUID() }, dr: { id: randomUUID() } },
    sources: {},
    failoverGroups: {},
  } as unknown as Config
  /** A repository is opened only after its entry has resolved. */
  const faults: Partial<Record<Name, () => Promise<unknown>>> = {}
  const store = vi.fn(async (name: string) => {
    await faults[name as Name]?.()
    return stores[name as Name]
  })
  const services = { store, catalog: async (name: string) => catalogOn(await store(name)) }
  const append = (runId: string) => {
    const record = {
      at: new Date().toISOString(),
      workflow: 'failover',
      workflowId: 'failover/shop',
      runId,
      outcome: 'success',
      report: {},
    }
    return appendToAuditLogs(services, config, record, { preferred: 'main' })
  }
  const catchUp = () => catchUpAuditLogs(services, config)
  return { stores, config, faults, services, append, catchUp, verify: () => verifyAuditLogs(services, config) }
}
const unreachable = () => Promise.reject(errors.storeUnreachable('no answer'))

it('does not wait for a silent repository, and copies the record when it returns', async () => {
  const { stores, config, faults, services, append, catchUp, verify } = createRegions()
  await append('before')
  await catchUp()
  const returned = Promise.withResolvers<void>()
  faults.main = () => returned.promise
  await append('during')
  returned.resolve()
  await catchUp()
  expect(await keysIn(stores.main, '')).toEqual(await keysIn(stores.dr, ''))
  const chain = { records: 1, copies: { main: 1, dr: 1 } }
  expect(await verify()).toMatchObject({ ok: true, chains: [chain, chain] })
  expect((await listRecoveryRecords(services, config)).keys).toHaveLength(2)
  faults.dr = unreachable
  expect((await findRecordedRun(services, config, 'during')).run.repository).toBe('main')
})

it('gives no number to two records if the repositories are reachable in turns', async () => {
  const { faults, append, catchUp, verify } = createRegions()
  for (const [index, lost] of (['dr', 'main', 'dr', 'main'] as const).entries()) {
    faults[lost] = unreachable
    await append(`run-${index}`)
    await catchUp()
    faults[lost] = undefined
  }
  await catchUp()
  const chain = { records: 2, copies: { main: 2, dr: 2 } }
  expect(await verify()).toMatchObject({ ok: true, chains: [chain, chain] })
})

it('continues a chain after its copies if its repository was emptied, and refills that repository', async () => {
  const { stores, append, catchUp, verify } = createRegions()
  await append('first')
  await catchUp()
  stores.main = createMemoryStore()
  expect(await append('second')).toMatchObject({ number: 2 })
  vi.useFakeTimers({ toFake: ['Date'], now: Date.now() + 2 * 3_600_000 })
  await catchUp().finally(() => vi.useRealTimers())
  expect(await verify()).toMatchObject({ ok: true, chains: [{ copies: { main: 2, dr: 2 } }] })
})

it('sends no request while no copy is missing', async () => {
  const { services, append, catchUp } = createRegions()
  await catchUp()
  await append('copied at once')
  services.store.mockClear()
  await catchUp()
  expect(services.store).not.toHaveBeenCalled()
})

it('does not spread a forged record, and reports from the valid copy of an altered one', async () => {
  const { stores, config, services, append, catchUp } = createRegions()
  const { writer } = await append('altered')
  for (const number of [1, 2])
    await stores.main.put(auditRecordKey(writer, number), Buffer.from('{}'), { ifAbsent: false })
  await catchUp()
  expect(await keysIn(stores.dr, auditLogPrefix(writer))).toHaveLength(1)
  expect((await findRecordedRun(services, config, 'altered')).run.repository).toBe('dr')
})

it('retries a deferred record after any error, and stores it once under its original run and time', async () => {
  const { config, faults, services } = createRegions()
  const { writeAuditRecord } = createAuditActivities({ ...services, config } as unknown as Services)
  const deferred = { workflowId: 'failover/shop', runId: 'late', at: '2026-01-02T03:04:05.000Z' }
  const write = () =>
    inActivity(() => writeAuditRecord({ workflow: 'failover', outcome: 'success', report: {}, deferred }))
  faults.main = faults.dr = () => Promise.reject(errors.storeDenied('read-only'))
  await expect(write()).rejects.toMatchObject({ retryable: true })
  faults.main = undefined
  expect(await write()).toEqual(await write())
  expect((await findRecordedRun(services, config, 'late')).run).toMatchObject(deferred)
})
