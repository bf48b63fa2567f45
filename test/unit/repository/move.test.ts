/** Tests the copy and the handover of `repository move` between stores in memory. */
import { randomUUID } from 'node:crypto'
import { beforeEach, expect, it } from 'vitest'
import { moveRepository, type MoveSteps } from '../../../src/repository/move.ts'
import { encodeRepositoryId, guardWrites, REPOSITORY_ID_KEY } from '../../../src/repository/stores/repository-id.ts'
import { readObject, type Store } from '../../../src/repository/stores/store.ts'
import { addPoint, catalogOn, keysIn } from '../../support/catalog.ts'
import { createMemoryStore, type MemoryStore } from '../../support/memory-store.ts'

const id = randomUUID()
const [FIRST, SECOND] = ['20260101_000000_manual', '20260102_000000_manual']
const MANIFEST = `holdfast/v1/orders/${FIRST}/manifest.json`

let from: MemoryStore
let to: MemoryStore
let steps: MoveSteps

const mark = async (store: Store, movedTo?: string) =>
  void (await store.put(REPOSITORY_ID_KEY, encodeRepositoryId(id, movedTo), { ifAbsent: false }))
const asWorker = (store: Store) => guardWrites(store, { name: 'hot', id, canBeUnmounted: true })
const audit = (store: Store, runId: string) =>
  catalogOn(asWorker(store)).appendAuditRecord('host', {
    at: new Date().toISOString(),
    workflow: 'backup',
    workflowId: 'backup',
    runId,
    outcome: 'success',
    report: {},
  })
const readAll = async (store: Store) => {
  const keys = (await keysIn(store, 'holdfast/')).filter((key) => !key.startsWith('holdfast/v1/index/'))
  return Promise.all(keys.map(async (key) => [key, (await readObject(store, key)).toString('base64')]))
}

beforeEach(async () => {
  from = createMemoryStore()
  to = createMemoryStore()
  steps = {
    awaitIdle: async () => {},
    closeSource: () => mark(from, 'new'),
    reopenSource: () => mark(from),
    openDestination: () => mark(to),
  }
  await mark(from)
  await addPoint(from, FIRST)
  await from.put('holdfast/wal/v1/shop/other/a/wal.json', Buffer.from('{}'), { ifAbsent: true })
  await audit(from, 'one')
})

it('includes writes and deletions up to the handover, and continues the audit chain only in the new store', async () => {
  const closeSource = async () => {
    await addPoint(from, SECOND)
    await catalogOn(from).deletePoint('orders', FIRST)
    await audit(from, 'two')
    await expect(audit(to, 'early')).rejects.toMatchObject({ code: 'REPOSITORY_MISMATCH' })
    await steps.closeSource()
  }
  await moveRepository(from, to, id, { ...steps, closeSource })
  expect(await readAll(to)).toEqual(await readAll(from))
  expect(await to.head(MANIFEST)).toBeUndefined()
  await expect(audit(from, 'late')).rejects.toThrow('it has moved to new')
  expect(await audit(to, 'late')).toBe(3)
})

it('keeps the old store in use after a failure at any write, and finishes when it is repeated', async () => {
  const { length } = await readAll(from)
  for (let failAt = 0; failAt <= length; failAt++) {
    to = createMemoryStore()
    await mark(from)
    let writes = 0
    const failing: Store = {
      ...to,
      put: (...args) => (writes++ >= failAt ? Promise.reject(new Error('cut')) : to.put(...args)),
    }
    await expect(moveRepository(from, failing, id, steps)).rejects.toThrow('cut')
    await asWorker(from).checkId?.()
    await moveRepository(from, to, id, steps)
    expect(await readAll(to)).toEqual(await readAll(from))
  }
})

it('opens the old store again if a late copy is damaged, and replaces that copy when it is repeated', async () => {
  const closeSource = () => audit(from, 'two').then(steps.closeSource)
  const damaging: Store = {
    ...to,
    put: (key, body, options) => to.put(key, key.endsWith('02.json') ? (body.toReversed() as Buffer) : body, options),
  }
  await expect(moveRepository(from, damaging, id, { ...steps, closeSource })).rejects.toMatchObject({
    code: 'INTEGRITY',
  })
  expect(await to.head(REPOSITORY_ID_KEY)).toBeUndefined()
  await audit(from, 'three')
  await moveRepository(from, to, id, steps)
  expect(await readAll(to)).toEqual(await readAll(from))
})

it('keeps the data of a pruned recovery point whose copied manifest is locked', async () => {
  to.locked.add(MANIFEST)
  const closeSource = () => catalogOn(from).deletePoint('orders', FIRST).then(steps.closeSource)
  const { leftovers } = await moveRepository(from, to, id, { ...steps, closeSource })
  expect(leftovers).toEqual([expect.stringContaining('/data/'), MANIFEST])
  expect((await keysIn(to, 'holdfast/v1/orders/')).sort()).toEqual(leftovers)
})

it.each([
  [REPOSITORY_ID_KEY, randomUUID()],
  [REPOSITORY_ID_KEY, id],
  ['holdfast-move.json', randomUUID()],
  [MANIFEST, id],
])('refuses a destination that has %s, and changes nothing in it', async (key, found) => {
  await to.put(key, encodeRepositoryId(found), { ifAbsent: true })
  await expect(moveRepository(from, to, id, steps)).rejects.toThrow('it already holds')
  expect(await keysIn(to)).toEqual([key])
})

it('names the recovery points in an archive storage class, and copies nothing', async () => {
  async function* list(prefix: string) {
    for await (const object of from.list(prefix))
      yield object.key.includes('/data/') ? { ...object, storageClass: 'GLACIER' } : object
  }
  await expect(moveRepository({ ...from, list }, to, id, steps)).rejects.toThrow(`orders ${FIRST} must be retrieved`)
  expect(await keysIn(to)).toEqual([])
})
