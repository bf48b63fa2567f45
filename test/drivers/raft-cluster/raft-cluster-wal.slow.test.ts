import { cp, mkdir, mkdtemp, readdir, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { createReplicationActivities } from '../../../activities/replicas/replicate.ts'
import { createPitrActivities } from '../../../activities/restore/point-in-time.ts'
import { createRestoreActivities } from '../../../activities/restore/restore.ts'
import { initFolderRepository } from '../../../scripts/toolbox/repositories.ts'
import { configSchema } from '../../../src/config/schema.ts'
import type { PitrTarget } from '../../../src/contract/inputs.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { driver as raftDriver } from '../../../src/drivers/raft-cluster/driver.ts'
import { buildSegmentChain } from '../../../src/drivers/raft-cluster/wal.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { createFolderStore } from '../../../src/repository/stores/folder/store.ts'
import { createMemoryStore, type MemoryStore } from '../../support/memory-store.ts'
import { readObject } from '../../../src/repository/stores/store.ts'
import { type ArchivedWalFile, listWalFiles } from '../../../src/repository/wal/list.ts'
import { replicateWal } from '../../../src/repository/wal/replicate.ts'
import { pushWal } from '../../../src/repository/wal/push.ts'
import { deleteWalFiles } from '../../../src/repository/wal/prune.ts'
import { createServices } from '../../../workers/services.ts'
import {
  contextFor,
  nextRequest,
  openRepository,
  openTestSource,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { inActivity } from '../../support/activity.ts'
import { catalogOn, signer, SIGNING, verifier } from '../../support/catalog.ts'
import { type ClusterSource, fill, openClusterSource, put } from '../../support/raft-cluster.ts'

type InPlace = NonNullable<Source['inPlace']>
let repository: Repository
let root: string
let archive: string
let source: ClusterSource
let driver: Source
let manifest: Manifest
/** The recovery target: the time of the last entry to restore, and the cluster contents at that time. */
let wanted: { time: string; contents: string }
const artifacts = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
const scratch = () => join(root, 'scratch')
const archivedThrough = async (index: number) =>
  until(async () => (await source.cluster.metric('neumann_wal_archived_index', await source.leader())) >= index, {
    timeoutMs: 60_000,
    label: `entry ${index} to be archived`,
  })

// One cluster writes the archive for all tests. Each test starts with a copy of that archive.
beforeAll(async () => {
  repository = await openRepository()
  root = await mkdtemp(join(tmpdir(), 'holdfast-wal-'))
  archive = join(root, 'archive')
  await mkdir(archive)
  source = await openClusterSource({
    wal: { segment_bytes: 1000, archive_timeout: 1, archive_command: `cp %p ${archive}/%f` },
  })
  await fill(source.cluster)
  driver = source.driver({ wal: { dir: archive } })
  manifest = await takePoint(driver, repository, nextRequest())
  await fill(source.cluster, 'later')
  const { time } = await put(await source.leader(), 'orders/1', 'the last one wanted')
  wanted = { time, contents: await source.contents() }
  const { index } = await put(await source.leader(), 'orders/1', 'a mistake')
  await archivedThrough(index)
  await cp(archive, join(root, 'original'), { recursive: true, preserveTimestamps: true })
})
beforeEach(async () => {
  await driver.destroy({ dir: scratch() })
  await rm(archive, { recursive: true })
  await cp(join(root, 'original'), archive, { recursive: true, preserveTimestamps: true })
})
afterAll(async () => {
  await source?.remove()
  for (const folder of [root, repository?.dir]) if (folder) await rm(folder, { recursive: true, force: true })
})

describe('point-in-time recovery', { timeout: 240_000 }, () => {
  it('restores the preceding recovery point to a scratch node and stops at the target time', async () => {
    const to = { time: wanted.time }
    expect(await driver.pointInTime?.plan(to, [manifest])).toMatchObject({ pointId: manifest.id })
    const { target, stoppedAt } = await driver.restore(contextFor(), manifest, artifacts(), { dir: scratch(), to })
    expect(stoppedAt).toEqual({ paused: false, time: wanted.time })
    const addr = await readFile(join(scratch(), 'node.json'), 'utf8')
    expect(await source.contents({ url: `http://${addr}` })).toBe(wanted.contents)
    await driver.destroy({ dir: target.dir })
  })

  it('rejects a target before the recovery point, beyond the end of the archive or after a gap', async () => {
    await expect(driver.pointInTime?.plan({ time: '2001-01-01T00:00:00Z' }, [manifest])).rejects.toMatchObject({
      code: 'TARGET_OUT_OF_RANGE',
    })
    await expect(driver.pointInTime?.plan({ lsn: '0/1' }, [manifest])).rejects.toMatchObject({ code: 'INPUT_INVALID' })
    const later = { time: new Date(Date.now() + 3_600_000).toISOString() }
    await expect(
      driver.restore(contextFor(), manifest, artifacts(), { dir: scratch(), to: later }),
    ).rejects.toMatchObject({
      code: 'TARGET_NOT_REACHED',
    })
    expect(await driver.pointInTime?.window?.()).toMatchObject({
      windows: [{ to: { time: expect.any(String) } }],
      gaps: [],
    })
    const index = Number(manifest.inventory?.['snapshot']?.['index'])
    const lost = (await readdir(archive)).sort().find((name) => Number(name.slice(0, 20)) > index + 1) ?? ''
    await rm(join(archive, lost))
    const [first, last] = [Number(lost.slice(0, 20)), Number(lost.slice(21, 41))]
    expect(await driver.pointInTime?.window?.()).toMatchObject({
      windows: [{}, {}],
      gaps: [{ missing: last - first + 1, counts: 'entries' }],
    })
    for (const to of [{ endOfLog: true }, later])
      await expect(driver.pointInTime?.plan(to, [manifest])).rejects.toMatchObject({
        code: 'TARGET_OUT_OF_RANGE',
        message: expect.stringContaining(`entries ${first} to ${last}`),
      })
  })

  it('fails on a truncated or corrupt segment and removes the scratch directory', async () => {
    const index = Number(manifest.inventory?.['snapshot']?.['index'])
    const name = (await readdir(archive)).sort().find((one) => Number(one.slice(21, 41)) > index) ?? ''
    const text = await readFile(join(archive, name), 'utf8')
    for (const damaged of [text.slice(0, -20), text.replace('value', 'valve')]) {
      await writeFile(join(archive, name), damaged)
      await expect(
        driver.restore(contextFor(), manifest, artifacts(), { dir: scratch(), to: { time: wanted.time } }),
      ).rejects.toMatchObject({
        code: 'INTEGRITY',
        retryable: false,
        message: expect.stringContaining('CRC mismatch'),
      })
      await expect(readdir(scratch())).rejects.toThrow('ENOENT')
    }
  })

  /** Pushes all segments to an archive as `holdfast wal push` does, and returns a driver that reads this archive. */
  async function shipped() {
    const shop = { archive: 'shop', store: createMemoryStore(), verifier, identityFile: repository.identity.file }
    const pushing = { ...shop, signer, recipients: [repository.identity.recipient], compressionLevel: 3 }
    for (const name of await readdir(archive)) await pushWal(pushing, join(archive, name))
    const named = openTestSource(raftDriver, source.config({ wal: { archive: 'shop' } }), {
      source: 'orders',
      archive: async () => shop,
    })
    return { shop, named, taken: { ...manifest, inventory: { ...manifest.inventory, wal: { archive: 'shop' } } } }
  }
  const namesOf = (held: ArchivedWalFile[]) => held.map(({ name }) => name)
  const restoredOn = async (named: Source, taken: Manifest) => {
    const to = { time: wanted.time }
    const { target, stoppedAt } = await named.restore(contextFor(), taken, artifacts(), { dir: scratch(), to })
    expect(stoppedAt?.time).toBe(wanted.time)
    const addr = await readFile(join(scratch(), 'node.json'), 'utf8')
    expect(await source.contents({ url: `http://${addr}` })).toBe(wanted.contents)
    await named.destroy({ dir: target.dir })
  }

  it('reads from an archive replica, reports this, and does not treat the replication time as WAL coverage', async () => {
    const { shop, taken } = await shipped()
    const late = new Date(Date.now() + 3_600_000)
    const copy = createMemoryStore({ now: () => late })
    const { files: held } = await listWalFiles(shop)
    await replicateWal(shop, copy, namesOf(held), {})
    const wiring = { source: 'orders', archive: async () => ({ ...shop, store: copy, replicaRepository: 'dr' }) }
    const named = openTestSource(raftDriver, source.config({ wal: { archive: 'shop' } }), wiring)
    const restored = await named.restore(contextFor(), taken, artifacts(), {
      dir: scratch(),
      to: { time: wanted.time },
    })
    expect(restored.stoppedAt?.time).toBe(wanted.time)
    expect(restored.notes).toEqual([
      expect.stringMatching(/^the WAL was read from its replica in dr, which ends with entry \d+, archived at /),
    ])
    await named.destroy({ dir: restored.target.dir })
    const to = { time: new Date(Date.now() + 600_000).toISOString() }
    await expect(named.restore(contextFor(), taken, artifacts(), { dir: scratch(), to })).rejects.toMatchObject({
      code: 'TARGET_NOT_REACHED',
    })
  })

  it('falls back to a replica for a corrupt segment with a warning, and fails if the replica is corrupt too', async () => {
    const { shop, taken } = await shipped()
    const copy = createMemoryStore()
    const { files: held } = await listWalFiles(shop)
    await replicateWal(shop, copy, namesOf(held), {})
    const [key = ''] = held.at(-1)?.objects ?? []
    const damage = async (store: MemoryStore) => store.overwrite(key, (await readObject(store, key)).fill(0, 9, 12))
    await damage(shop.store)
    const places = async () => [shop, { ...shop, store: copy, replicaRepository: 'dr' }]
    const wiring = { source: 'orders', archive: async () => ({ ...shop, replicas: places }) }
    const named = openTestSource(raftDriver, source.config({ wal: { archive: 'shop' } }), wiring)
    const { target, warnings } = await named.restore(contextFor(), taken, artifacts(), {
      dir: scratch(),
      to: { endOfLog: true },
    })
    expect(warnings).toEqual([
      { id: 'replica-used', message: expect.stringMatching(/\.zst\.age has .*; it was read from dr$/) },
    ])
    await named.destroy({ dir: target.dir })
    await damage(copy)
    await expect(
      named.restore(contextFor(), taken, artifacts(), { dir: scratch(), to: { endOfLog: true } }),
    ).rejects.toMatchObject({
      code: 'INTEGRITY',
      object: key,
    })
  })

  it('rejects a target after the last entry, even if the segments were uploaded after the target', async () => {
    const between = { time: new Date().toISOString() }
    const { named, taken } = await shipped()
    await expect(
      named.restore(contextFor(), taken, artifacts(), { dir: scratch(), to: between }),
    ).rejects.toMatchObject({
      code: 'TARGET_NOT_REACHED',
      message: expect.stringContaining('last written at'),
    })
  })

  it('reads an archive written by holdfast wal push, also after unneeded segments were pruned', async () => {
    const { shop, named, taken } = await shipped()
    expect(await named.pointInTime?.window?.()).toMatchObject({ windows: [{}], gaps: [] })
    await restoredOn(named, taken)
    const { files: held } = await listWalFiles(shop)
    const keeping = { archive: 'shop', files: held, points: [taken], before: new Date(Date.now() + 1000) }
    const { prunable = [], needed } = named.pointInTime?.planWalPruning?.(keeping) ?? {}
    expect(prunable.length).toBeGreaterThan(0)
    expect(needed).toEqual({ segments: held.length - prunable.length, by: taken.id })
    const files = held.filter(({ name }) => prunable.includes(name))
    expect(await deleteWalFiles(shop, files)).toBeUndefined()
    expect(await named.pointInTime?.window?.()).toMatchObject({
      windows: [{ from: { label: held.find(({ name }) => !prunable.includes(name))?.name } }],
      gaps: [],
    })
    await restoredOn(named, taken)
    // Deleting one more segment makes recovery impossible.
    const [needle] = held.filter(({ name }) => !prunable.includes(name))
    await deleteWalFiles(shop, needle ? [needle] : [])
    await expect(named.pointInTime?.plan({ endOfLog: true }, [taken])).rejects.toMatchObject({
      code: 'TARGET_OUT_OF_RANGE',
    })
  })

  it('a backup records the name of the WAL archive in its manifest', async () => {
    const taken = await takePoint(source.driver({ wal: { archive: 'shop' } }), repository, nextRequest())
    expect(taken.inventory?.['wal']).toEqual({ archive: 'shop' })
  })

  it('works from replicas of the recovery point and the WAL alone, and rejects a target beyond the replica', async () => {
    const dir = join(root, 'replicas')
    for (const folder of ['hot', 'dr', 'scratch']) await mkdir(join(dir, folder), { recursive: true })
    const { identity } = repository
    const config = configSchema.parse({
      repositories: {
        hot: await initFolderRepository(join(dir, 'hot')),
        dr: await initFolderRepository(join(dir, 'dr')),
      },
      encryption: { recipients: [identity.recipient], identityFile: identity.file, check: false },
      signing: { keyId: SIGNING.keyId, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
      archives: { shop: { repository: 'hot' } },
      sources: {
        orders: { ...source.config({ wal: { archive: 'shop' } }), replicas: ['dr'], scratchDir: join(dir, 'scratch') },
      },
    })
    const hot = await createFolderStore(join(dir, 'hot'))
    for (const { key } of manifest.artifacts)
      await hot.put(key, await readObject(repository.store, key), { ifAbsent: true })
    await catalogOn(hot).publishManifest({
      ...manifest,
      inventory: { ...manifest.inventory, wal: { archive: 'shop' } },
    })
    const { time } = wanted
    const shop = {
      archive: 'shop',
      store: hot,
      verifier,
      signer,
      recipients: [identity.recipient],
      compressionLevel: 3,
    }
    for (const name of await readdir(archive)) await pushWal(shop, join(archive, name))

    const services = createServices(config, {} as never)
    const copies = createReplicationActivities(services)
    await inActivity(() => copies.replicatePoint({ source: 'orders', to: 'dr', id: manifest.id }))
    expect(await inActivity(() => copies.replicateWalArchives({ source: 'orders', to: 'dr' }))).toMatchObject([
      { archive: 'shop' },
    ])
    await rename(join(dir, 'hot'), join(dir, 'hot-gone'))

    // Create new services, like a worker that starts after the primary repository was lost.
    const later = createServices(config, {} as never)
    const recover = async (target: PitrTarget) => {
      const { id, repository, timeline } = await inActivity(() =>
        createPitrActivities(later).planRecovery({ source: 'orders', target }),
      )
      const replay = { target, timeline, promote: true, tables: [] }
      const input = {
        source: 'orders',
        id,
        repository,
        destination: { kind: 'new-instance' },
        instance: 'pitr-copy',
      } as const
      return inActivity(() => createRestoreActivities(later).stageRestore({ ...input, replay }))
    }
    const report = await recover({ time })
    expect(report).toMatchObject({
      id: manifest.id,
      stoppedAt: { time },
      notes: [expect.stringContaining('read from its replica in dr')],
    })
    const instanceDir = join(report.connection ?? '', '../..')
    const addr = await readFile(join(instanceDir, 'node.json'), 'utf8')
    expect(await source.contents({ url: `http://${addr}` })).toBe(wanted.contents)
    await driver.destroy({ dir: instanceDir })
    // The replica may end before the original WAL does, so recovery to the latest entry causes a warning.
    const end = await recover({ endOfLog: true })
    expect(end.notes).toBeUndefined()
    expect(end.warnings).toEqual([
      { id: 'replica-used', message: expect.stringContaining('read from its replica in dr') },
    ])
    await driver.destroy({ dir: instanceDir })
    const after = new Date(Date.now() + 600_000).toISOString()
    await expect(recover({ time: after })).rejects.toMatchObject({ code: 'TARGET_NOT_REACHED' })
  })

  // Last, because it replaces the data and the archive of the cluster.
  it('restores the live cluster in place only after a new archive is configured for later WAL', async () => {
    const live = driver.inPlace as InPlace
    const confirm = await live.fingerprint(contextFor())
    const request = {
      context: contextFor(),
      manifest,
      artifacts: artifacts(),
      dir: scratch(),
      options: { time: wanted.time },
    }
    await expect(live.check(request, confirm)).rejects.toMatchObject({ code: 'SOURCE_UNFIT', object: archive })
    const next = `${archive}-2`
    await mkdir(next)
    const moved = source.driver({ wal: { dir: next } })
    const over = moved.inPlace as InPlace
    await expect(over.check(request, confirm)).rejects.toMatchObject({ code: 'SOURCE_UNFIT', object: 'node-1' })
    for (const { dir } of source.cluster.nodes) {
      const file = join(dir, 'etc', 'config.toml')
      await writeFile(file, (await readFile(file, 'utf8')).replaceAll(`${archive}/`, `${next}/`))
    }
    await over.check(request, confirm)
    const held = (await readdir(archive)).sort()
    await over.commit(request, confirm, (await over.stage(request)).staged)
    for (const node of source.cluster.nodes) expect(await source.contents(node)).toBe(wanted.contents)
    await put(await source.leader(), 'orders/1', 'life goes on')
    await until(async () => (await readdir(next)).length > 0, {
      timeoutMs: 30_000,
      label: 'the new archive to get segments',
    })
    expect((await readdir(archive)).sort()).toEqual(held)

    // New recovery points belong to the new archive. A backup that is still configured with the old archive has a
    // warning and cannot be used for point-in-time recovery.
    expect((await takePoint(moved, repository, nextRequest())).inventory?.['wal']).toEqual({ archive: next })
    const mixed = await takePoint(driver, repository, nextRequest())
    expect(mixed.warnings).toEqual([{ id: 'wal-missing', message: expect.stringContaining('Configure a new archive') }])
    await expect(driver.pointInTime?.plan({ endOfLog: true }, [mixed])).rejects.toMatchObject({
      code: 'TARGET_OUT_OF_RANGE',
    })
  })
})

describe('buildSegmentChain', () => {
  const segment = (first: number, last: number) => ({ name: `${first}-${last}`, first, last, archivedAt: new Date(0) })
  it('chains overlapping segments from two leaders', () => {
    const way = buildSegmentChain(4, [segment(1, 5), segment(3, 9), segment(6, 9), segment(10, 12)])
    expect(way).toMatchObject({ through: 12, segments: [{ first: 1 }, { first: 3 }, { first: 10 }] })
    expect(way.gap).toBeUndefined()
  })
  it('stops at the first missing entry', () => {
    expect(buildSegmentChain(4, [segment(5, 6), segment(8, 9)])).toMatchObject({ through: 6, gap: { from: 7, to: 7 } })
    expect(buildSegmentChain(4, [segment(6, 9)])).toMatchObject({ through: 4, gap: { from: 5, to: 5 } })
  })
})
