/**
 * Tests killed, stale and repeated attempts, using the Qdrant stand-in. Cleanup must remove the data that they created
 * and no other data.
 */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import type { BackupRequest } from '../../../src/driver-kit/job.ts'
import { startDaemon } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { contextFor, nextRequest } from '../../conformance/driver.ts'
import { type FlakyProxy, startFlakyProxy } from '../../support/flaky-proxy.ts'
import { contentsOf, leftOn } from '../../support/qdrant.ts'
import { type Stage, useStage } from '../../support/qdrant-stage.ts'

const openStage = useStage()
let stage: Stage
let proxy: FlakyProxy | undefined
beforeEach(async () => {
  stage = await openStage()
})
afterEach(async () => {
  await proxy?.stop()
  proxy = undefined
  await stage.close()
})

const snapshot = (request: BackupRequest) => stage.driver.snapshots?.create(contextFor(), request)
const remove = ({ id }: BackupRequest) => stage.driver.snapshots?.remove(contextFor(), id)
const names = async (collection: string) =>
  (await stage.client.listSnapshots(collection)).map(({ name }) => name).sort()
const FOREIGN_SNAPSHOT = 'by-hand.snapshot'
const writeForeignSnapshot = (name = FOREIGN_SNAPSHOT) =>
  writeFile(join(stage.server.dir, 'snapshots/docs', name), 'theirs')

/**
 * Kills a worker with SIGKILL while the server holds its snapshot request. Returns a function that lets the server
 * create the snapshot.
 */
async function killWorkerDuringSnapshot({ id }: BackupRequest, collection: string): Promise<() => Promise<void>> {
  proxy = await startFlakyProxy(stage.server.url)
  await stage.configure({}, proxy.endpoint)
  const held = await stage.hold('POST', `/collections/${collection}/snapshots`)
  const args = [join(import.meta.dirname, '../../support/qdrant-snapshot-probe.ts'), proxy.endpoint, id]
  const worker = await startDaemon(
    { program: process.execPath, args },
    { logFile: join(stage.scratchRoot, 'worker.log') },
  )
  await held.arrived()
  process.kill(worker.pid, 'SIGKILL')
  await worker.exited
  return held.release
}

/** Returns an artifact source whose snapshot streams do not end until `meanwhile` has completed. */
function withHookBeforeStreamEnd(meanwhile: () => Promise<unknown>): ReturnType<Stage['artifacts']> {
  const artifacts = stage.artifacts()
  return {
    ...artifacts,
    async read(artifact) {
      const stream = (await artifacts.read(artifact)) as AsyncIterable<Buffer>
      async function* slowly() {
        yield* stream
        await meanwhile()
      }
      return Readable.from(artifact.role === 'snapshot' ? slowly() : stream, { objectMode: false })
    },
  }
}

describe('snapshots of a killed worker', () => {
  it('can be removed by another driver instance using the recovery point id', async () => {
    const request = nextRequest()
    await snapshot(request)
    expect((await leftOn(stage.client)).length).toBe(3)
    await stage.configure({})
    await remove(request)
    expect(await leftOn(stage.client)).toEqual([])
    await remove(request)
  })

  it('are replaced by the second attempt', async () => {
    const request = nextRequest()
    await snapshot(request)
    await snapshot({ ...request, attempt: 2 })
    expect((await names('docs')).length).toBe(1)
    expect((await names('images')).length).toBe(1)
    await remove(request)
    expect(await leftOn(stage.client)).toEqual([])
  })

  it('are removed even if the server was still creating them, and earlier snapshots are kept', async () => {
    const request = nextRequest()
    await stage.client.createSnapshot('images')
    const theirs = await names('images')
    const release = await killWorkerDuringSnapshot(request, 'images')
    const listings = () =>
      proxy?.requests.filter((one) => one.startsWith('GET /collections/images/snapshots')).length ?? 0
    const before = listings()
    const removing = remove(request)
    await until(() => listings() > before, { timeoutMs: 60_000, label: 'the removal to look for the snapshot' })
    await release()
    await removing
    // The removal had to wait for the snapshot, which did not exist when the worker was killed.
    expect(proxy?.requests.filter((one) => one.startsWith('DELETE /collections/images/snapshots/'))).toHaveLength(1)
    expect(await names('images')).toEqual(theirs)
    expect(await names('docs')).toEqual([])
    expect((await leftOn(stage.client)).filter((name) => name.startsWith('holdfast_'))).toEqual([])
  })

  it('are cleaned up after a rejected request and after a lost response', async () => {
    const request = nextRequest()
    const asked = { method: 'POST', path: '/collections/docs/snapshots' } as const
    await stage.server.fail({ ...asked, status: 500, error: 'Service internal error: ordered' })
    await expect(snapshot(request)).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
    await remove(request)
    expect(await leftOn(stage.client)).toEqual([])
    await stage.server.fail({ ...asked, status: 504 })
    await expect(snapshot(request)).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
    await stage.client.createSnapshot('docs')
    await remove(request)
    expect(await leftOn(stage.client)).toEqual([])
  })

  it('are kept and reported if they cannot be told apart from a snapshot created by another client', async () => {
    const request = nextRequest()
    const release = await killWorkerDuringSnapshot(request, 'docs')
    await release()
    await until(async () => (await names('docs')).length === 1, {
      timeoutMs: 60_000,
      label: 'the snapshot of the killed worker',
    })
    await writeForeignSnapshot()
    await expect(remove(request)).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining(`docs/${FOREIGN_SNAPSHOT}`),
      retryable: false,
    })
    expect((await names('docs')).length).toBe(2)
    await remove(request)
  })

  it('are removed by a backup on a later day if they were never cleaned up', async () => {
    const old = { ...nextRequest(), id: '20200101_000000_scheduled' }
    await snapshot(old)
    const request = nextRequest()
    const today = {
      ...request,
      id: `${new Date().toISOString().slice(0, 19).replace(/[-:]/g, '').replace('T', '_')}_manual`,
    }
    await snapshot(today)
    expect((await leftOn(stage.client)).filter((name) => name.startsWith('holdfast_'))).toEqual([
      `holdfast_backup_vectors_${today.id}`,
    ])
    await remove(today)
    expect(await leftOn(stage.client)).toEqual([])
  })

  it('are removed by the stale attempt itself if its run was abandoned meanwhile', async () => {
    const request = nextRequest()
    const held = await stage.hold('POST', '/collections/docs/snapshots')
    const frozen = expect(snapshot(request)).rejects.toMatchObject({ code: 'NOT_FOUND' })
    await held.arrived()
    // Delete the attempt's bookkeeping collection while the attempt waits for the response.
    await stage.client.deleteCollection(`holdfast_backup_vectors_${request.id}`)
    await held.release()
    await frozen
    expect(await leftOn(stage.client)).toEqual([])
  })

  it('cause a warning in the next backup if their server is no longer a node of the source', async () => {
    await snapshot({ ...nextRequest(), id: '20200101_000000_scheduled' })
    proxy = await startFlakyProxy(stage.server.url)
    await stage.configure({}, proxy.endpoint)
    const { warnings } = await stage.point()
    expect(warnings).toEqual([
      {
        id: 'leftover',
        message: expect.stringMatching(
          /Cannot remove a snapshot of \w+: it is on http.* which is no longer a node of the source; delete the snapshot on that node manually/,
        ),
      },
    ])
  })
})

describe('a restore for verification', () => {
  it('recreates nothing if a stale attempt resumes after the instance was destroyed', async () => {
    const manifest = await stage.initialPoint()
    const dir = join(stage.scratchRoot, 'verify-1')
    const frozen = withHookBeforeStreamEnd(() => stage.driver.destroy({ dir }))
    await expect(stage.driver.restore(contextFor(), manifest, frozen, { dir })).rejects.toMatchObject({
      code: 'CANCELLED',
    })
    expect(await leftOn(stage.client)).toEqual([])
    expect(await stage.snapshotFiles()).toEqual([])
  })

  it('is cleaned up from the record in its directory, even if it was only partly created', async () => {
    const manifest = await stage.initialPoint()
    const dir = join(stage.scratchRoot, 'verify-2')
    await stage.driver.restore(contextFor(), manifest, stage.artifacts(), { dir })
    // Simulate a partial restore: the server has the uploaded snapshot, but not the collection.
    const [made = ''] = (await leftOn(stage.client)).filter(
      (name) => name.startsWith('holdfast_scratch_') && name.endsWith('_docs'),
    )
    await stage.client.deleteCollection(made)
    await writeFile(join(stage.server.dir, 'snapshots', made, 'uploaded.snapshot'), 'uploaded')
    await stage.configure({})
    await stage.driver.destroy({ dir })
    expect(await leftOn(stage.client)).toEqual([])
    expect(await stage.snapshotFiles()).toEqual([])
  })
})

describe('restoring Qdrant in place', () => {
  it('keeps later writes if a successful commit is repeated', async () => {
    const manifest = await stage.initialPoint()
    const { swap } = await stage.aside(manifest)
    await swap()
    await stage.client.upsert('images', { wait: true, points: [{ id: 700, vector: [1, 2, 3, 4] }] })
    const again = await swap()
    expect((await stage.client.retrieve('images', { ids: [700] })).length).toBe(1)
    expect(again.warnings).toEqual([
      {
        id: 'restored-differently',
        message: expect.stringContaining('collection images after the restore: expected points 20'),
      },
    ])
    expect(await leftOn(stage.client)).toEqual([])
  })

  it('resumes with the second collection if the commit failed between two collections', async () => {
    const before = await contentsOf(stage.client)
    const manifest = await stage.initialPoint()
    await stage.client.delete('images', { wait: true, points: [1] })
    const { swap } = await stage.aside(manifest)
    await stage.server.fail({ method: 'POST', path: '/collections/images/snapshots/upload', status: 500 })
    await expect(swap()).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
    await stage.client.upsert('docs', { wait: true, points: [{ id: 4000, vector: {}, payload: {} }] })
    await swap()
    expect((await stage.client.retrieve('docs', { ids: [4000] })).length).toBe(1)
    await stage.client.delete('docs', { wait: true, points: [4000] })
    expect(await contentsOf(stage.client)).toBe(before)
  })

  it('does not overwrite data if a stale attempt resumes after another attempt has committed', async () => {
    const manifest = await stage.initialPoint()
    const { swap } = await stage.aside(manifest, { parts: ['images'] })
    const aside =
      (await leftOn(stage.client)).find((name) => name.startsWith('holdfast_staging_') && !name.includes('/')) ?? ''
    await stage.client.upsert('images', { wait: true, points: [{ id: 800, vector: [1, 2, 3, 4] }] })
    const { artifacts } = stage
    const frozen = withHookBeforeStreamEnd(() => stage.client.deleteCollection(aside))
    stage.artifacts = () => frozen
    await expect(swap()).rejects.toMatchObject({
      code: 'CANCELLED',
      message: 'another attempt has already restored images',
    })
    stage.artifacts = artifacts
    const { warnings } = await swap()
    expect(warnings).toEqual([
      {
        id: 'restored-differently',
        message: expect.stringContaining('collection images after the restore: expected points 20'),
      },
    ])
    expect((await stage.client.retrieve('images', { ids: [800] })).length).toBe(1)
  })

  it('sets the limits of a live collection again in a rollback, if the upsert could not', async () => {
    await stage.client.updateCollection('images', { strict_mode_config: { enabled: true, upsert_max_batchsize: 2 } })
    const before = await contentsOf(stage.client)
    const { swap, remove: rollback } = await stage.aside(await stage.point(), { parts: ['images'], mode: 'upsert' })
    const held = await stage.hold('PUT', '/collections/images/points')
    const failing = expect(swap()).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
    await held.arrived()
    // The attempt cannot set the limits either, as if it had been killed.
    await stage.server.fail({ method: 'PATCH', path: '/collections/images', status: 503 })
    await held.release()
    await failing
    expect(await contentsOf(stage.client)).not.toBe(before)
    await rollback()
    expect(await contentsOf(stage.client)).toBe(before)
  })

  it('removes the staged collections and changes nothing if it is abandoned', async () => {
    const manifest = await stage.initialPoint()
    await stage.client.delete('docs', { wait: true, points: [1] })
    const before = await contentsOf(stage.client)
    const { remove: rollback } = await stage.aside(manifest)
    expect((await leftOn(stage.client)).length).toBeGreaterThan(0)
    await rollback()
    await rollback()
    expect(await leftOn(stage.client)).toEqual([])
    expect(await contentsOf(stage.client)).toBe(before)
  })

  it('does not remove a staged collection once an alias points to it', async () => {
    await stage.client.updateCollectionAliases({
      actions: [{ create_alias: { alias_name: 'live', collection_name: 'docs' } }],
    })
    const manifest = await stage.point()
    const { swap, remove: rollback } = await stage.aside(manifest, { parts: ['docs'] })
    await swap()
    await rollback()
    expect(await stage.client.count('live', { exact: true })).toEqual({ count: 61 })
  })

  it('changes nothing if the staged data differs from the manifest', async () => {
    const manifest = await stage.initialPoint()
    const other = structuredClone(manifest)
    Object.assign(other.inventory?.['collection docs'] ?? {}, { payloads: '0'.repeat(64) })
    const before = await contentsOf(stage.client)
    await expect(stage.aside(other)).rejects.toMatchObject({
      code: 'VERIFY_FAILED',
      message: expect.stringContaining('content of docs'),
    })
    expect(await contentsOf(stage.client)).toBe(before)
    expect(await leftOn(stage.client)).toEqual([])
  })

  it('identifies the server even if a collection is deleted meanwhile', async () => {
    await stage.server.fail({ path: '/collections/docs/cluster', status: 404 })
    expect(await stage.driver.inPlace?.fingerprint(contextFor())).toMatch(/\/\d+\//)
  })

  it('rejects a missing, outdated or wrong fingerprint', async () => {
    const manifest = await stage.initialPoint()
    const live = stage.driver.inPlace
    const request = {
      context: contextFor(),
      manifest,
      artifacts: stage.artifacts(),
      dir: join(stage.scratchRoot, 'refused'),
    }
    await expect(live?.check(request, '')).rejects.toMatchObject({
      code: 'CONFIRM_MISMATCH',
      details: { fingerprint: expect.stringMatching(/^127\.0\.0\.1:\d+\/\d+\/[0-9a-f]{12}$/) },
    })
    const confirm = (await live?.fingerprint(contextFor())) ?? ''
    await live?.check(request, confirm)
    await stage.client.createCollection('another', { vectors: { size: 2, distance: 'Dot' } })
    await expect(live?.check(request, confirm)).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
    const swapping = live?.commit(request, confirm.replace(/\/\d+\//, '/1/'), [])
    await expect(swapping).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
  })
})
