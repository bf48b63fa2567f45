/** Tests that the requests of one backup do not grow with the number of backups that run at the same time. */
import { beforeEach, expect, it } from 'vitest'
import type { Services } from '../../../../activities/runtime/services.ts'
import type { NewAuditRecord } from '../../../../src/repository/catalog/audit-log.ts'
import { CATALOG_ROOT, manifestKey } from '../../../../src/repository/catalog/layout.ts'
import { addPoint, cachingCatalogOn } from '../../../support/catalog.ts'
import { createFaultyStore } from '../../../support/faulty.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { checkQuota } from '../../../../activities/backup/preflight.ts'

const RUNS = 60
const POINT = '20260101_120000_manual'
const audit = (run: number, at = '2026-01-02T03:04:05Z'): NewAuditRecord => ({
  at,
  workflow: 'backup',
  workflowId: `backup/${run}`,
  runId: `run-${run}`,
  outcome: 'success',
  report: {},
})

let store: MemoryStore
beforeEach(() => {
  store = createMemoryStore()
})

it('appends concurrent audit records with one write each', async () => {
  const counted = createFaultyStore(store)
  const catalog = cachingCatalogOn(counted)
  await Promise.all(Array.from({ length: RUNS }, (_, run) => catalog.appendAuditRecord('worker', audit(run))))
  expect(counted.calls).toMatchObject({ put: RUNS, get: 0 })
  expect(await catalog.verifyAuditLog('worker')).toMatchObject({ records: RUNS, problems: [] })
})

it('stores no second audit record if many other runs have ended before the retry', async () => {
  const catalog = cachingCatalogOn(store)
  for (let run = 1; run <= RUNS; run++) await catalog.appendAuditRecord('worker', audit(run))
  const retried = audit(1, '2026-01-02T03:05:00Z')
  expect(await catalog.appendAuditRecord('worker', retried), 'in the same worker').toBe(1)
  expect(await cachingCatalogOn(store).appendAuditRecord('worker', retried, true), 'after a restart').toBe(1)
})

it('stops searching for the audit record of an earlier attempt at records that are too old', async () => {
  const catalog = cachingCatalogOn(store)
  for (let run = 1; run <= RUNS; run++) await catalog.appendAuditRecord('worker', audit(run))
  const counted = createFaultyStore(store)
  expect(await cachingCatalogOn(counted).appendAuditRecord('worker', audit(0, '2026-01-03T00:00:00Z'), true)).toBe(
    RUNS + 1,
  )
  expect(counted.calls.get).toBeLessThan(RUNS / 2)
})

it('lists the repository once for the size limit of many backups, and again before it refuses one', async () => {
  const sources = Array.from({ length: 10 }, (_, at) => `source-${at}`)
  let fullListings = 0
  const list: MemoryStore['list'] = (prefix) => {
    if (prefix === CATALOG_ROOT) fullListings++
    return store.list(prefix)
  }
  const catalog = cachingCatalogOn({ ...store, list })
  const config = {
    repositories: { hot: { limit: { max: '5MB' } } },
    sources: Object.fromEntries(sources.map((source) => [source, { repository: 'hot' }])),
  }
  const check = (source: string) =>
    checkQuota({ config, catalog: async () => catalog } as unknown as Services, {
      source,
      kind: 'manual',
      estimateBytes: 2e6,
    })
  await Promise.all(sources.map(check))
  expect(fullListings).toBe(1)

  await addPoint(store, POINT, { source: 'source-0', storedBytes: 4e6 })
  await expect(check('source-0')).rejects.toMatchObject({ code: 'REPOSITORY_FULL' })
  await store.delete(manifestKey('source-0', POINT))
  expect(await check('source-1')).toBeUndefined()
})
