/**
 * Tests base backup selection for point-in-time recovery when recovery points and WAL are in several repositories. Uses
 * the real driver for a Raft cluster.
 */
import { mkdir, mkdtemp, rename, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { createReplicationActivities } from '../../../activities/replicas/replicate.ts'
import { findBaseBackup } from '../../../activities/restore/point-in-time.ts'
import { createFolderStore } from '../../../src/repository/stores/folder/store.ts'
import { listWalFiles } from '../../../src/repository/wal/list.ts'
import { pushWal } from '../../../src/repository/wal/push.ts'
import { deleteWalFiles } from '../../../src/repository/wal/prune.ts'
import { inActivity } from '../../support/activity.ts'
import { type ArchiveUnderTest, createArchive } from '../../support/archive.ts'
import { addPoint, buildTestVerificationRecord, catalogOn } from '../../support/catalog.ts'
import { type PagesLog, pagesServices, REPOSITORIES } from '../../support/pages.ts'

const OLD = '20250101_120000_full'
const YOUNG = '20250103_120000_full'
const BETWEEN = { time: '2025-01-02T12:00:00Z' }
let under: ArchiveUnderTest
let dir: string
beforeEach(async () => {
  under = await createArchive()
  dir = await mkdtemp(join(tmpdir(), 'holdfast-base-'))
  for (const repository of REPOSITORIES) await mkdir(join(dir, repository))
  for (const repository of ['hot', 'dr']) for (const id of [OLD, YOUNG]) await point(repository, id)
  for (const name of ['1-10.wal', '11-20.wal'])
    await pushWal(under.on(await store('logs'), 'pages'), await under.file(name, name))
})
afterEach(async () => {
  await under.destroy()
  await rm(dir, { recursive: true, force: true })
})

const store = (repository: string) => createFolderStore(join(dir, repository))
const point = async (repository: string, id: string) =>
  addPoint(await store(repository), id, {
    source: 'pages',
    inventory: { wal: { archive: 'pages' }, snapshot: { index: 5 } },
  })
const lose = (repository: string) => rename(join(dir, repository), join(dir, `${repository}-gone`))

const LOG: PagesLog = { archives: { pages: { repository: 'logs' } }, wal: { archive: 'pages' } }
const services = (replicas: unknown[]) => pagesServices(dir, LOG, replicas)
const find = (replicas: unknown[] = ['dr'], target: object = BETWEEN) =>
  findBaseBackup(services(replicas), { source: 'pages', target }, undefined)

describe('base backup selection for a Raft cluster', () => {
  it('uses the primary repository if possible', async () => {
    expect(await find()).toEqual({ id: OLD, timeline: 1, walSwitched: false, warnings: [] })
  })

  it('passes over a base backup that failed its verification, except for the end of the log', async () => {
    const later = { time: '2025-01-04T12:00:00Z' }
    expect(await find([], later)).toMatchObject({ id: YOUNG, warnings: [] })

    const catalog = catalogOn(await store('hot'))
    const { manifest, digest } = await catalog.readManifest('pages', YOUNG)
    await catalog.appendVerification(buildTestVerificationRecord(manifest, digest, { ok: false }))
    const warnings = [{ message: expect.stringMatching(`${YOUNG}.*verification`) }]
    expect(await find([], later)).toMatchObject({ id: OLD, warnings })
    expect(await find([], { endOfLog: true })).toMatchObject({ id: YOUNG, warnings })
  })

  it('uses the replica if the primary and WAL repositories are both lost', async () => {
    await inActivity(() =>
      createReplicationActivities(services(['dr'])).replicateWalArchives({ source: 'pages', to: 'dr' }),
    )
    for (const repository of ['hot', 'logs']) await lose(repository)
    expect(await find()).toMatchObject({
      id: OLD,
      repository: 'dr',
      fallbackWarning: expect.stringContaining('the replica in dr is used'),
    })
  })

  it('fails if the lost WAL was not replicated, and suggests the replica closest to the target', async () => {
    for (const repository of ['hot', 'logs']) await lose(repository)
    const refusal = {
      code: 'NOT_FOUND',
      message: expect.stringMatching(/^Cannot read the WAL of pages from any repository: /),
    }
    const next = (id: string) => expect.stringContaining(`: holdfast restore pages ${id} --repository dr; or wait`)
    await expect(find([{ to: 'dr', wal: false }])).rejects.toMatchObject({ ...refusal, next: next(OLD) })
    await expect(find([{ to: 'dr', wal: false }], { endOfLog: true })).rejects.toMatchObject({
      ...refusal,
      next: next(YOUNG),
    })
  })

  it('suggests a recovery point in the primary repository if only the WAL is lost', async () => {
    await lose('logs')
    const refusal = {
      code: 'NOT_FOUND',
      next: expect.stringContaining(`holdfast restore pages ${OLD} --repository hot`),
    }
    await expect(find([{ to: 'dr', wal: false }])).rejects.toMatchObject(refusal)
  })

  it('uses a recovery point that exists only in the replica repository if no other reaches the target', async () => {
    await catalogOn(await store('hot')).deletePoint('pages', OLD)
    const found = await find()
    expect(found).toMatchObject({ id: OLD, repository: 'dr' })
    expect(found).not.toHaveProperty('instead')
  })

  it('uses replicated WAL if older WAL was pruned from the WAL repository', async () => {
    await inActivity(() =>
      createReplicationActivities(services(['dr'])).replicateWalArchives({ source: 'pages', to: 'dr' }),
    )
    await catalogOn(await store('hot')).deletePoint('pages', OLD)
    const logs = { archive: 'pages', store: await store('logs') }
    await pushWal(under.on(logs.store, 'pages'), await under.file('21-30.wal', 'new'))
    const { files: held } = await listWalFiles(logs)
    await deleteWalFiles(
      under.on(logs.store, 'pages'),
      held.filter(({ name }) => name !== '21-30.wal'),
    )
    expect(await find()).toMatchObject({ id: OLD, repository: 'dr' })
    await expect(find([{ to: 'dr', wal: false }])).rejects.toMatchObject({
      message: expect.stringContaining('entries 6 to 20 are missing'),
    })
  })

  it('rejects an LSN target, and a time before every recovery point', async () => {
    await expect(find(['dr'], { lsn: '0/1' })).rejects.toMatchObject({ code: 'INPUT_INVALID' })
    await expect(find(['dr'], { time: '2024-12-31T00:00:00Z' })).rejects.toMatchObject({
      code: 'TARGET_OUT_OF_RANGE',
      message: expect.stringContaining('; in dr: no recovery point'),
    })
  })
})
