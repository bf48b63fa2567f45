import { beforeEach, describe, expect, it } from 'vitest'
import { canonicalBytes } from '../../../../src/repository/catalog/signing.ts'
import { type Catalog, createCatalog } from '../../../../src/repository/catalog/catalog.ts'
import type { NewAuditRecord } from '../../../../src/repository/catalog/audit-log.ts'
import { auditLogPrefix, auditRecordKey } from '../../../../src/repository/catalog/layout.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { createRetryingStore } from '../../../../src/repository/stores/retrying.ts'
import { readObject } from '../../../../src/repository/stores/store.ts'
import { catalogOn, signer, stranger, verifier } from '../../../support/catalog.ts'
import { createFaultyStore } from '../../../support/faulty.ts'

const WRITER = 'worker-1'
const key = (number: number) => auditRecordKey(WRITER, number)
const audit = (run: number, outcome = 'ok'): NewAuditRecord => ({
  at: '2026-01-02T03:04:05Z',
  workflow: 'failover',
  workflowId: 'failover-orders',
  runId: `run-${run}`,
  outcome,
  report: { steps: [run], nothing: undefined },
})

let store: MemoryStore
let catalog: Catalog
beforeEach(() => {
  store = createMemoryStore()
  catalog = catalogOn(store)
})
const write = async (count: number) => {
  for (let run = 1; run <= count; run++) await catalog.appendAuditRecord(WRITER, audit(run))
}
const json = async (number: number) =>
  JSON.parse(String(await readObject(store, key(number)))) as Record<string, unknown>
const problems = async () => (await catalog.verifyAuditLog(WRITER)).problems

describe('the audit log chain', () => {
  it('verifies without problems if it is unmodified', async () => {
    await write(12)
    expect(await catalog.verifyAuditLog(WRITER)).toMatchObject({ records: 12, problems: [], last: 12 })
    expect(await catalog.verifyAuditLog('nobody')).toMatchObject({ records: 0, problems: [] })
  })

  it('continues a long chain in a new folder, and lists only its newest folders', async () => {
    const prefixes: string[] = []
    const witness = { read: async () => ({ [WRITER]: `29998 ${'0'.repeat(64)}` }), change: async () => {} }
    const list = (prefix: string) => {
      prefixes.push(prefix)
      return store.list(prefix)
    }
    const open = () => createCatalog({ store: { ...store, list }, signer, verifier, witness })
    for (const run of [1, 2, 3]) await open().appendAuditRecord(WRITER, audit(run))
    expect(key(30_000)).toBe(`${auditLogPrefix(WRITER)}00000003/000000030000.json`)
    expect(await catalog.verifyAuditLog(WRITER, undefined, 29_999)).toMatchObject({
      records: 3,
      problems: [],
      last: 30_001,
    })
    expect(new Set(prefixes.map((prefix) => prefix.slice(auditLogPrefix(WRITER).length)))).toEqual(
      new Set(['00000002/', '00000003/', '00000004/']),
    )
  })

  it('stores a repeated record of the same run only once', async () => {
    await write(3)
    expect(await catalog.appendAuditRecord(WRITER, { ...audit(2), at: '2027-01-01T00:00:00Z' })).toBe(2)
    expect(await catalog.appendAuditRecord(WRITER, audit(2, 'failed'))).toBe(4)
    expect(await problems()).toEqual([])
  })

  it('stays consistent with lost responses and concurrent writers', async () => {
    const faulty = createFaultyStore(store)
    faulty.failNext('put', 'lost reply', 2)
    const patient = catalogOn(createRetryingStore(faulty, { firstPauseMs: 1 }))
    const numbers = await Promise.all(
      Array.from({ length: 6 }, (_, run) => patient.appendAuditRecord(WRITER, audit(run))),
    )
    expect(numbers.sort()).toEqual([1, 2, 3, 4, 5, 6])
    expect(await catalog.verifyAuditLog(WRITER)).toMatchObject({ records: 6, problems: [] })
  })

  it('detects an edited record', async () => {
    await write(4)
    store.overwrite(key(2), canonicalBytes({ ...(await json(2)), outcome: 'failed' }))
    expect(await problems()).toMatchObject([
      { key: key(2), problem: expect.stringContaining('changed after it was signed') },
      { key: key(3), problem: expect.stringContaining('is not chained to record') },
    ])
  })

  it('detects a record signed with an untrusted key, and a record rewritten with the trusted key', async () => {
    await write(4)
    const second = await json(2)
    store.overwrite(key(2), canonicalBytes(stranger.sign(second)))
    expect((await problems()).map((problem) => problem.key)).toContain(key(2))
    store.overwrite(key(2), canonicalBytes(signer.sign({ ...second, outcome: 'failed' })))
    expect(await problems()).toMatchObject([
      { key: key(3), problem: expect.stringContaining('is not chained to record') },
    ])
  })

  it('detects a gap, a missing first record and a record stored under the wrong number', async () => {
    await write(5)
    await store.delete(key(3))
    expect(await problems()).toMatchObject([{ key: key(4), problem: expect.stringContaining('record 3 is missing') }])
    await store.delete(key(1))
    expect((await problems())[0]).toMatchObject({
      key: key(2),
      problem: expect.stringContaining('record 1 is missing'),
    })
    store.overwrite(key(3), await readObject(store, key(5)))
    expect((await problems()).map((problem) => problem.key)).toContain(key(3))
  })

  it('indexes the records of recoveries once, and not those of backups', async () => {
    await catalog.appendAuditRecord(WRITER, { ...audit(1), workflow: 'backup' })
    for (const _ of [1, 2]) await catalog.appendAuditRecord(WRITER, audit(2))
    expect(await catalog.listIndexedAuditKeys()).toMatchObject([
      { workflow: 'failover', writer: WRITER, number: 2, runId: 'run-2' },
    ])
    expect(await catalog.listIndexedAuditKeys('drill')).toEqual([])
  })

  it('can be appended to after an untrusted record, which is still reported', async () => {
    await write(2)
    store.overwrite(key(2), canonicalBytes({ ...(await json(2)), outcome: 'failed' }))
    expect(await catalog.appendAuditRecord(WRITER, audit(3))).toBe(3)
    expect(await problems()).toMatchObject([{ key: key(2) }])
  })
})
