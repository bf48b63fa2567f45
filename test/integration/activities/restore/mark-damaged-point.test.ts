/**
 * Tests that damage to a shared object is recorded on every recovery point that uses it, and that retention keeps an
 * alternative.
 */
import { mkdir, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, vi } from 'vitest'
import { markPointIfDamaged } from '../../../../activities/restore/mark-damaged-point.ts'
import type { AttemptContext } from '../../../../activities/runtime/heartbeat-context.ts'
import { createFolderStore } from '../../../../src/repository/stores/folder/store.ts'
import { readObject } from '../../../../src/repository/stores/store.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'
import { startTestsAt } from '../../../support/clock.ts'
import { createDeltaSource, source } from '../../../support/delta-source.ts'

let dir: string
let identity: Identity
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-damage-'))
  identity = await makeIdentity(dir)
})
afterAll(() => rm(dir, { recursive: true, force: true }))
startTestsAt()

/** Opens a source with an older full backup, a base and two deltas, in folder repositories. */
async function open() {
  const root = await mkdtemp(join(dir, 'source-'))
  const openFolder = (name: string) => mkdir(join(root, name)).then(() => createFolderStore(join(root, name)))
  const settings = { retention: { keepLast: 3 } }
  const orders = createDeltaSource({ identity, settings, hot: await openFolder('hot'), dr: await openFolder('dr') })
  const { hot, backUp, catalogOf, services, activities, isRestorable } = orders
  const [older, base, first, second] = [await backUp('full'), await backUp('full'), await backUp(), await backUp()]
  return {
    ...{ ...orders, older, base, first, second },
    async corrupt({ key }: { key: string }) {
      const bytes = await readObject(hot, key)
      bytes.writeUInt8(255 - (bytes.at(-1) ?? 0), bytes.length - 1)
      await hot.put(key, bytes, { ifAbsent: false })
    },
    async failRestore(manifest: typeof base) {
      const error = await isRestorable(manifest).catch((error: unknown) => error)
      return markPointIfDamaged(services, { workflowId: 'w', runId: 'r' } as AttemptContext, error, {
        manifest,
        isPlain: true,
      })
    },
    listFailed: async () =>
      (await catalogOf('hot').listPoints(source)).flatMap(({ id, verification }) =>
        verification?.ok === false ? id : [],
      ),
    resolveDefault: () => activities.resolvePoint({ source, recoveryPoint: 'latest', usable: true }),
  }
}
type Fixture = Awaited<ReturnType<typeof open>>

it.each<[string, (fixture: Fixture) => Promise<unknown>]>([
  ['a verification', ({ verify, second }) => verify(second.id, 'read')],
  ['a restore', ({ failRestore, second }) => failRestore(second)],
  ['a replication', ({ replicate }) => expect(replicate()).rejects.toMatchObject({ code: 'INTEGRITY' })],
])('if %s finds a damaged base, all its deltas stay failed, also after one is deleted', async (_, findDamage) => {
  const fixture = await open()
  const { older, base, first, second, verify, corrupt, listFailed, resolveDefault, catalogOf, backUp } = fixture
  expect(await verify(first.id, 'read')).toMatchObject({ ok: true })
  await corrupt(base)
  await findDamage(fixture)
  await catalogOf('hot').deletePoint(source, second.id)
  expect(await listFailed()).toEqual([base.id, first.id])
  expect(await resolveDefault()).toMatchObject({ id: older.id })
  expect((await backUp()).parents).toEqual([])
})

it('a missing object of a base marks the base and its deltas', async () => {
  const { hot, base, first, second, verify, listFailed } = await open()
  await hot.delete(base.key)
  await verify(first.id, 'list')
  expect(await listFailed()).toEqual([base.id, first.id, second.id])
})

it('damage to a delta marks no other recovery point', async () => {
  const { first, corrupt, verify, listFailed } = await open()
  await corrupt(first)
  await verify(first.id, 'read')
  expect(await listFailed()).toEqual([first.id])
})

it('retention keeps a recovery point of the previous base until the new base has been read', async () => {
  const { older, second, verify, prune } = await open()
  await verify(second.id, 'list')
  expect(await prune()).toContain(older.id)
  await verify(second.id, 'read')
  expect(await prune()).not.toContain(older.id)
})

it('retention keeps the only intact recovery point after its verification has cleared the failure', async () => {
  const { older, base, second, corrupt, verify, prune } = await open()
  await corrupt(base)
  await verify(second.id, 'read')
  vi.setSystemTime(Date.now() + 1000)
  await verify(older.id, 'read')
  expect(await prune()).toContain(older.id)
})

it('a restore prefers the intact replica of a damaged recovery point to older data', async () => {
  const { base, second, replicate, corrupt, verify, resolveDefault, activities } = await open()
  await replicate()
  await corrupt(base)
  await verify(base.id, 'read')
  expect(await resolveDefault()).toMatchObject({ id: second.id, repository: 'dr' })
  // A verification still checks the source's own repository.
  expect(await activities.resolvePoint({ source, recoveryPoint: 'latest' })).not.toHaveProperty('repository')
})

it('a failed restore advises only a recovery point that is not known to be damaged', async () => {
  const { older, base, second, corrupt, failRestore } = await open()
  await corrupt(base)
  expect(await failRestore(second)).toMatchObject({
    next: expect.stringContaining(`holdfast restore ${source} ${older.id}`),
  })
  await corrupt(older)
  expect(await failRestore(older)).toMatchObject({ next: expect.stringContaining('No intact recovery point') })
})
