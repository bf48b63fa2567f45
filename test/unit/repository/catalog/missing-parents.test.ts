/** A backup whose parent is missing from a repository: in listings, restores, the status, retention and replication. */
import { expect, it } from 'vitest'
import { selectPointsToReplicate } from '../../../../src/core/retention/replication-policy.ts'
import { planRetention } from '../../../../src/core/retention/retention-policy.ts'
import { createOverviewCollector } from '../../../../src/monitoring/status/collect.ts'
import { pointPrefix } from '../../../../src/repository/catalog/layout.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import { chooseRecoveryPoint, locateRecoveryPoint } from '../../../../src/restore/choose-point.ts'
import { addPoint, buildTestVerificationRecord, catalogOn, keysIn } from '../../../support/catalog.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { configOf } from '../../../support/notifications.ts'

const [OLD, FULL, FIRST, SECOND, NEW] = [
  '20260101_120000_manual',
  '20260102_120000_manual',
  '20260103_120000_manual',
  '20260104_120000_manual',
  '20260105_120000_manual',
] as const
/** An incremental backup may name only its direct parent. */
const PARENTS: Record<string, string[]> = { [FIRST]: [FULL], [SECOND]: [FIRST] }
const NOW = new Date('2026-02-01T12:00:00Z')

/** Creates a repository with verified recovery points, and then removes the objects of the `lost` ones. */
async function createRepository(ids: string[], lost: string[] = []): Promise<Store> {
  const store = createMemoryStore()
  const catalog = catalogOn(store)
  for (const id of ids) {
    const manifest = await addPoint(store, id, { driver: 'files', parents: PARENTS[id] ?? [] })
    const { digest } = await catalog.readManifest('orders', id)
    if (id !== OLD) await catalog.appendVerification(buildTestVerificationRecord(manifest, digest))
  }
  for (const id of lost) for (const key of await keysIn(store, pointPrefix('orders', id))) await store.delete(key)
  return store
}

const CHAIN = [FULL, FIRST, SECOND]

function open(stores: Record<string, Store>) {
  const names = Object.keys(stores)
  const store = async (name: string) => stores[name] ?? createMemoryStore()
  const catalog = async (name: string) => catalogOn(await store(name))
  const repositories = { source: 'orders', own: 'hot', names, store, catalog, openWal: async () => undefined }
  const config = configOf(
    '{}',
    `{ orders: { driver: files, root: /etc, repository: hot, replicas: [${names.slice(1)}] } }`,
  )
  const collect = createOverviewCollector({ config, services: { catalog, repositoryDriver: async () => ({}) } })
  return { repositories, status: async () => (await collect()).sources[0] }
}

it('does not count a backup as recoverable if its parent, or the parent of that, is missing', async () => {
  const { repositories, status } = open({ hot: await createRepository(CHAIN, [FULL]) })
  const source = await status()
  expect(source).toMatchObject({ health: 'failing', newestVerified: undefined, oldestAt: undefined })
  expect([source?.lossSeconds, source?.defaultLossSeconds]).toEqual([undefined, undefined])
  expect(source?.reasons[0]).toMatchObject({ code: 'baseMissing', command: 'holdfast backup orders --verify full' })
  await expect(chooseRecoveryPoint(repositories, {})).rejects.toThrow(`${SECOND} needs ${FULL}, which is missing`)
  expect((await chooseRecoveryPoint(repositories, { recoveryPoint: FIRST })).warnings).toMatchObject([
    { message: expect.stringContaining(`it needs ${FULL}, which is missing`) },
  ])
})

it('restores an older complete backup, also for a time, and retention keeps it', async () => {
  const hot = await createRepository([OLD, ...CHAIN], [FULL])
  const { repositories, status } = open({ hot })
  for (const criteria of [{}, { notAfter: '2026-01-03T18:00:00Z' }])
    expect(await chooseRecoveryPoint(repositories, criteria)).toMatchObject({ id: OLD })
  expect(await status()).toMatchObject({ newest: OLD, health: 'failing' })
  const { keep } = planRetention(await catalogOn(hot).listPoints(), { keepLast: 1 }, NOW, { healthy: true })
  expect(keep.map(({ id }) => id)).toContain(OLD)
})

it('ends the alarm after a new full backup, and does not verify an incomplete chain at random', async () => {
  const { repositories, status } = open({ hot: await createRepository([...CHAIN, NEW], [FULL]) })
  expect(await status()).toMatchObject({ newestVerified: NEW, oldestAt: '2026-01-05T12:00:00.000Z' })
  expect((await status())?.reasons.map(({ code }) => code)).not.toContain('baseMissing')
  for (let round = 0; round < 20; round++)
    expect(await locateRecoveryPoint(repositories, { recoveryPoint: 'random' })).toMatchObject({ id: NEW })
})

it('uses a replica that has the whole chain', async () => {
  const { repositories, status } = open({
    hot: await createRepository(CHAIN, [FULL]),
    dr: await createRepository(CHAIN),
  })
  for (const recoveryPoint of ['latest', SECOND])
    expect(await chooseRecoveryPoint(repositories, { recoveryPoint })).toMatchObject({ id: SECOND, repository: 'dr' })
  const source = await status()
  expect(source?.newestVerified).toBe(SECOND)
  expect(source?.reasons).toContainEqual(expect.objectContaining({ code: 'chainIncomplete', health: 'degraded' }))
})

it.each([[[]], [[OLD]]])('uses the parent in a replica that lacks the newest backup (older: %j)', async (older) => {
  const hot = await createRepository([...older, ...CHAIN], [FULL, FIRST])
  const { repositories } = open({ hot, dr: await createRepository([FULL, FIRST]) })
  expect(await chooseRecoveryPoint(repositories, {})).toMatchObject({ id: FIRST, repository: 'dr' })
})

it('replicates the parent that a replica has lost, and no backup whose own parent is missing', async () => {
  const [whole, broken] = [await createRepository(CHAIN), await createRepository(CHAIN, [FULL])]
  const select = async (from: Store, to: Store) => {
    const [primary, replica] = [await catalogOn(from).listPoints(), await catalogOn(to).listPoints()]
    return selectPointsToReplicate(primary, replica, { rules: { keepLast: 1 }, newest: 1, maxPoints: 9 }, NOW)
  }
  expect((await select(whole, broken)).points).toEqual([{ id: FULL }])
  expect((await open({ hot: whole, dr: broken }).status())?.reasons).toContainEqual(
    expect.objectContaining({ code: 'chainIncomplete', command: 'holdfast point replicate orders --to dr' }),
  )
  const { points, skipped } = await select(broken, createMemoryStore())
  expect(points).toEqual([])
  expect(skipped[0]).toEqual({ id: SECOND, reason: expect.stringContaining(`it needs ${FULL}`) })
})
