/** Tests WAL in replica repositories: replication, retention, and fallback when the original archive is unavailable. */
import { mkdir, mkdtemp, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { createReplicationActivities } from '../../../../activities/replicas/replicate.ts'
import { createRetentionActivities } from '../../../../activities/retention/prune-and-hold-points.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { createFolderStore } from '../../../../src/repository/stores/folder/store.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import { listWalFiles } from '../../../../src/repository/wal/list.ts'
import { pushWal } from '../../../../src/repository/wal/push.ts'
import { deleteWalFiles } from '../../../../src/repository/wal/prune.ts'
import { inActivity } from '../../../support/activity.ts'
import { type ArchiveUnderTest, createArchive } from '../../../support/archive.ts'
import { addPoint, catalogOn, verifier } from '../../../support/catalog.ts'
import { type PagesLog, pagesServices } from '../../../support/pages.ts'
import { openWalArchive } from '../../../../src/config/select-readable-replica.ts'
import { formatPointId } from '../../../../src/core/points/ids.ts'

const OLD = formatPointId(new Date(Date.now() - 7_200_000), 'full')
const NEWEST = formatPointId(new Date(Date.now() - 3_600_000), 'full')
let under: ArchiveUnderTest
let dir: string
let services: Services
const store = (repository: string): Promise<Store> => createFolderStore(join(dir, repository))
const LOG: PagesLog = {
  archives: {
    'pages-1': { repository: 'logs' },
    'pages-2': { repository: 'logs', keepWithin: '30d' },
    here: { repository: 'dr', keepWithin: '0s' },
  },
  wal: { archive: 'pages-2', previousArchives: ['pages-1', 'here'] },
}
beforeEach(async () => {
  under = await createArchive()
  dir = await mkdtemp(join(tmpdir(), 'holdfast-log-copies-'))
  for (const repository of ['hot', 'logs', 'dr']) await mkdir(join(dir, repository))
  use(['dr'])
  for (const archive of ['pages-1', 'pages-2'])
    for (const name of ['1-10.wal', '11-20.wal', '21-30.wal'])
      await pushWal(under.on(await store('logs'), archive), await under.file(name, name))
})
afterEach(async () => {
  await under.destroy()
  await rm(dir, { recursive: true, force: true })
})
function use(replicas: unknown[]): void {
  services = pagesServices(dir, LOG, replicas)
}
const point = async (repository: string, id: string, index: number, archive = 'pages-2') =>
  addPoint(await store(repository), id, { source: 'pages', inventory: { wal: { archive }, snapshot: { index } } })
const replicateWalArchives = (to = 'dr') =>
  inActivity(() => createReplicationActivities(services).replicateWalArchives({ source: 'pages', to }))
const heldOf = async (repository: string, wanted: string) =>
  (await listWalFiles({ archive: 'pages-2', store: await store(repository) })).files.filter(
    ({ name }) => name === wanted,
  )
const removeFrom = async (repository: string, name: string) =>
  deleteWalFiles({ archive: 'pages-2', store: await store(repository), verifier }, await heldOf(repository, name))
async function damage(repository: string, name: string): Promise<void> {
  const [key = ''] = (await heldOf(repository, name)).flatMap(({ objects }) => objects)
  const bytes = await readFile(join(dir, repository, key))
  bytes[bytes.length >> 1] = (bytes[bytes.length >> 1] ?? 0) ^ 1
  await writeFile(join(dir, repository, key), bytes)
}
const inDr = async (archive = 'pages-2') =>
  (await listWalFiles({ archive, store: await store('dr') })).files.map(({ name }) => name)

describe('WAL replication', () => {
  it('is enabled for a source whose archive is in another repository, unless log is false', async () => {
    const targets = () => createReplicationActivities(services).listReplicaTargets({ source: 'pages' })
    expect(await targets()).toEqual({ targets: [{ to: 'dr', verify: 'read', wal: true }] })
    use([{ to: 'dr', wal: false }])
    expect(await targets()).toEqual({ targets: [{ to: 'dr', verify: 'read' }] })
  })

  it('starts at the oldest replicated recovery point and later copies only new segments', async () => {
    await point('hot', OLD, 5)
    expect(await replicateWalArchives()).toMatchObject([{ segments: 0 }, { segments: 0 }])
    await point('dr', NEWEST, 15)
    expect(await replicateWalArchives()).toMatchObject([
      { archive: 'pages-2', segments: 2, bytes: expect.any(Number) },
      { archive: 'pages-1', segments: 0 },
    ])
    expect(await inDr()).toEqual(['11-20.wal', '21-30.wal'])
    expect(await inDr('pages-1')).toEqual([])
    await pushWal(under.on(await store('logs'), 'pages-2'), await under.file('31-40.wal', 'new'))
    expect(await replicateWalArchives()).toMatchObject([{ segments: 1 }, { segments: 0 }])
    expect(await inDr()).toEqual(['11-20.wal', '21-30.wal', '31-40.wal'])
  })

  it('copies and retains WAL for a replica that was taken under a former source name', async () => {
    const former = {
      source: 'pages-of-old',
      driver: 'raft-cluster',
      inventory: { wal: { archive: 'pages-2' }, snapshot: { index: 15 } },
    }
    await addPoint(await store('dr'), OLD, former)
    await point('hot', NEWEST, 30)
    const plan = () =>
      inActivity(() =>
        createRetentionActivities(services).planWalPruning({
          source: 'pages',
          archive: 'pages-2',
          keep: '0s',
          prunedIds: [],
        }),
      )
    expect(await plan()).toMatchObject({ segments: 1, needed: { by: `${OLD} in dr, which lacks them,` } })
    expect(await replicateWalArchives()).toMatchObject([{ archive: 'pages-2', segments: 2 }, {}])
    expect(await plan()).toMatchObject({ segments: 3 })
  })

  it('replicates the segments after a gap, and reports the gap while an older recovery point needs the missing WAL', async () => {
    await removeFrom('logs', '11-20.wal')
    await point('dr', OLD, 5)
    const gap = `entries 11 to 20 of pages-2 are missing: later targets cannot be recovered from ${OLD}`
    expect(await replicateWalArchives()).toEqual([
      { archive: 'pages-2', segments: 2, bytes: expect.any(Number), problems: [gap] },
      { archive: 'pages-1', segments: 0, bytes: 0 },
    ])
    expect(await replicateWalArchives()).toMatchObject([{ segments: 0, problems: [gap] }, {}])
    await (await catalogOn(await store('dr'))).deletePoint('pages', OLD)
    await point('dr', NEWEST, 20)
    expect((await replicateWalArchives())[0]).not.toHaveProperty('problems')
  })

  it('reports a gap if the WAL starts after the oldest replica', async () => {
    await removeFrom('logs', '1-10.wal')
    await point('dr', OLD, 5)
    expect(await replicateWalArchives()).toMatchObject([
      { problems: [expect.stringContaining('entries 6 to 10 of pages-2')] },
      {},
    ])
  })

  it('skips and reports a segment that is corrupt in the original archive', async () => {
    await damage('logs', '11-20.wal')
    await point('dr', OLD, 5)
    expect(await replicateWalArchives()).toMatchObject([
      {
        segments: 2,
        problems: [
          expect.stringMatching(/^Cannot replicate 11-20\.wal of pages-2: .*\/11-20\.wal\//),
          expect.stringContaining('entries 11 to 20 of pages-2'),
        ],
      },
      {},
    ])
    expect(await inDr()).toEqual(['1-10.wal', '21-30.wal'])
  })

  it('takes corrupt or missing segments from another replica repository', async () => {
    await mkdir(join(dir, 'far'))
    use(['dr', 'far'])
    for (const repository of ['dr', 'far']) await point(repository, OLD, 5)
    await replicateWalArchives('far')
    await removeFrom('logs', '1-10.wal')
    await damage('logs', '21-30.wal')
    expect((await replicateWalArchives())[0]).toEqual({ archive: 'pages-2', segments: 3, bytes: expect.any(Number) })
    expect(await inDr()).toEqual(['1-10.wal', '11-20.wal', '21-30.wal'])
    // If that repository is unavailable too, the missing entries are reported.
    await removeFrom('dr', '1-10.wal')
    await rm(join(dir, 'far'), { recursive: true })
    expect(await replicateWalArchives()).toMatchObject([
      { segments: 0, problems: [expect.stringContaining('entries 6 to 10')] },
      {},
    ])
  })

  it('retains WAL in the replica repository for its own recovery points, using the keep setting of the archive', async () => {
    await point('hot', NEWEST, 30)
    await point('dr', OLD, 15)
    await replicateWalArchives()
    const retention = createRetentionActivities(services)
    expect(await retention.planRetention({ source: 'pages', repository: 'dr' })).toMatchObject({
      repository: 'dr',
      walRetention: [{ archive: 'pages-2', keep: '30d' }],
    })
    use([{ to: 'dr', wal: false }])
    expect(
      (await createRetentionActivities(services).planRetention({ source: 'pages', repository: 'dr' })).walRetention,
    ).toBeUndefined()
    const plan = (repository?: string) =>
      inActivity(() =>
        retention.planWalPruning({
          source: 'pages',
          archive: 'pages-2',
          keep: '0s',
          prunedIds: [],
          ...(repository && { repository }),
        }),
      )
    expect(await plan()).toMatchObject({ segments: 3, last: '21-30.wal' })
    expect(await plan('dr')).toMatchObject({ segments: 0, needed: { segments: 2, by: OLD } })
    await (await catalogOn(await store('dr'))).deletePoint('pages', OLD)
    await point('dr', NEWEST, 20)
    const { last = '' } = await plan('dr')
    expect(last).toBe('11-20.wal')
    await inActivity(() =>
      retention.deleteWal({ source: 'pages', archive: 'pages-2', keep: '0s', repository: 'dr', last }),
    )
    expect(await inDr()).toEqual(['21-30.wal'])
    expect((await listWalFiles({ archive: 'pages-2', store: await store('logs') })).files).toHaveLength(3)
  })

  it('keeps original WAL while a replica needs and lacks it, or the replica repository is unreachable', async () => {
    await point('hot', NEWEST, 30)
    const { planWalPruning, deleteWal } = createRetentionActivities(services)
    const request = { source: 'pages', archive: 'pages-2', keep: '0s' }
    const plan = () => inActivity(() => planWalPruning({ ...request, prunedIds: [] }))
    expect(await plan()).toMatchObject({ segments: 3 })
    await point('dr', OLD, 15)
    expect(await plan()).toMatchObject({
      segments: 1,
      last: '1-10.wal',
      needed: { segments: 2, by: `${OLD} in dr, which lacks them,` },
    })
    await expect(inActivity(() => deleteWal({ ...request, last: '21-30.wal' }))).rejects.toMatchObject({
      code: 'POINT_PROTECTED',
    })
    await rename(join(dir, 'dr'), join(dir, 'dr-away'))
    expect(await plan()).toMatchObject({
      segments: 0,
      unhealthy: true,
      skipReason: expect.stringContaining('whether the WAL is replicated'),
    })
    await rename(join(dir, 'dr-away'), join(dir, 'dr'))
    await replicateWalArchives()
    expect(await plan()).toMatchObject({ segments: 3, last: '21-30.wal' })
  })

  it('keeps WAL for replicas if the archive itself is in the replica repository', async () => {
    for (const name of ['1-10.wal', '11-20.wal', '21-30.wal'])
      await pushWal(under.on(await store('dr'), 'here'), await under.file(name, name))
    await point('hot', NEWEST, 30, 'here')
    const plan = (prunedIds: string[] = []) =>
      inActivity(() =>
        createRetentionActivities(services).planWalPruning({ source: 'pages', archive: 'here', keep: '0s', prunedIds }),
      )
    expect(await plan()).toMatchObject({ segments: 3 })
    for (const repository of ['hot', 'dr']) await point(repository, OLD, 10, 'here')
    expect(await plan()).toMatchObject({ segments: 1, needed: { segments: 2, by: OLD } })
    // In a dry run the original recovery point would be deleted, but its replica remains.
    expect(await plan([OLD])).toMatchObject({ segments: 1, needed: { segments: 2, by: OLD } })
    use([{ to: 'dr', wal: false }])
    expect(await plan([OLD])).toMatchObject({ segments: 3 })
    expect(
      (await createRetentionActivities(services).planRetention({ source: 'pages', repository: 'dr' })).walRetention,
    ).toBeUndefined()
  })

  it('offers every reachable repository as a location to read WAL from', async () => {
    await point('dr', OLD, 5)
    await replicateWalArchives()
    const places = async () =>
      (await (await openWalArchive(services.config, 'pages-2')).replicas?.())?.map(
        ({ replicaRepository }) => replicaRepository,
      )
    expect(await places()).toEqual([undefined, 'dr'])
    const opened = await openWalArchive(services.config, 'pages-2')
    await rename(join(dir, 'logs'), join(dir, 'gone'))
    expect((await opened.replicas?.())?.map(({ replicaRepository }) => replicaRepository)).toEqual(['dr'])
    use([{ to: 'dr', wal: false }])
    await rename(join(dir, 'gone'), join(dir, 'logs'))
    expect(await places()).toBeUndefined()
  })

  it('reads from the replica repository, and reports that, only if the original archive is missing or empty', async () => {
    await point('dr', OLD, 5)
    await replicateWalArchives()
    const where = async () => {
      const { store: opened, replicaRepository } = await openWalArchive(services.config, 'pages-2')
      return [(opened as Store).name, replicaRepository]
    }
    expect(await where()).toEqual([`folder:${join(dir, 'logs')}`, undefined])
    await rename(join(dir, 'logs'), join(dir, 'gone'))
    expect(await where()).toEqual([`folder:${join(dir, 'dr')}`, 'dr'])
    await mkdir(join(dir, 'logs'))
    expect(await where()).toEqual([`folder:${join(dir, 'dr')}`, 'dr'])
    await rename(join(dir, 'dr'), join(dir, 'dr-gone'))
    expect(await where()).toEqual([`folder:${join(dir, 'logs')}`, undefined])
    await rm(join(dir, 'logs'), { recursive: true })
    await expect(openWalArchive(services.config, 'pages-2')).rejects.toMatchObject({
      message: expect.stringContaining('logs'),
    })
  })
})
