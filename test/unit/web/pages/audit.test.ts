/**
 * Tests the page of the audit log with real catalogs. An in-memory store replaces S3, so that a test can count reads
 * and alter records.
 */
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { openSamplePage, type SamplePage } from '../../../../scripts/sample-page.ts'
import { errors } from '../../../../src/core/errors.ts'
import { auditRecordKey } from '../../../../src/repository/catalog/layout.ts'
import { readObject, type Store } from '../../../../src/repository/stores/store.ts'
import { catalogOn } from '../../../support/catalog.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'

const RECORDS = 60
let store: Store
let page: SamplePage
beforeEach(async () => {
  store = createMemoryStore()
  for (let number = 1; number <= RECORDS; number++) {
    const report = {
      source: 'orders',
      requestedBy: `<user-${number}>`,
      target: number === RECORDS ? 'in-place' : 'new-instance',
    }
    const run = { workflow: 'restore', workflowId: 'restore/orders', runId: `${number}`, outcome: 'success' }
    await catalogOn(store).appendAuditRecord('host', { ...run, at: new Date().toISOString(), report })
  }
  page = await openSamplePage(() => ({}), {
    config: 'repositories: { hot: { type: folder, path: /hot }, dr: { type: folder, path: /dr } }',
    catalog: async (name) =>
      name === 'hot' ? catalogOn(store) : Promise.reject(errors.storeUnreachable('dr timed out')),
  })
})
afterEach(() => page.close())

const get = async (url: string) => (await page.server.inject({ url, headers: { host: 'localhost' } })).body
const listUsers = (body: string) => [...body.matchAll(/&#60;user-(\d+)/g)].map(([, number]) => Number(number))
const keyOf = (number: number) => auditRecordKey('host', number)

it('pages newest first, and reads only the displayed records and their predecessors', async () => {
  const reads = vi.spyOn(store, 'get')
  const first = listUsers(await get('/audit'))
  expect(new Set(reads.mock.calls.map(([key]) => key)).size).toBe(first.length + 1)
  const all = [...first, ...listUsers(await get('/audit?page=2')), ...listUsers(await get('/audit?page=3'))]
  expect(all).toEqual(Array.from({ length: RECORDS }, (_, at) => RECORDS - at))
})

it('distinguishes a restore in place from a restore to a new instance', async () => {
  expect((await get('/audit')).match(/In-place restore/g)).toHaveLength(1)
})

it('flags altered and missing records and an unreachable repository, and hides altered content', async () => {
  const altered = (await readObject(store, keyOf(58))).toString().replace('user-58', 'user-99')
  await store.put(keyOf(58), Buffer.from(altered), { ifAbsent: false })
  await store.delete(keyOf(55))
  const body = await get('/audit')
  const states = [...body.matchAll(/>(Valid|Invalid|Chain broken)</g)].map(([, state]) => state)
  expect(states.slice(0, 6)).toEqual(['Valid', 'Chain broken', 'Invalid', 'Valid', 'Chain broken', 'Valid'])
  expect(body).toContain('record 55 is missing')
  expect(listUsers(body).slice(0, 5)).toEqual([60, 59, 57, 56, 54])
  expect(body).toContain('dr timed out')
})

it('names the recovery point of a deletion, and tells a hold from its release', async () => {
  const append = (workflow: string, report: object) =>
    catalogOn(store).appendAuditRecord('host', {
      workflow,
      workflowId: 'w',
      runId: JSON.stringify(report),
      outcome: 'success',
      at: new Date().toISOString(),
      report,
    })
  await append('holdRecoveryPoint', { recoveryPoint: 'first', held: true })
  await append('holdRecoveryPoint', { recoveryPoint: 'first', held: false })
  await append('deleteRecoveryPoint', { recoveryPoint: 'first', held: [], reason: 'too large' })
  expect(await get('/audit')).toMatch(/first · too large.*first · released.*first · held/s)
})
