/**
 * Tests failures during a Qdrant backup, using the stand-in server. Damaged data must not become a recovery point, and
 * no temporary data may remain on the server.
 */
import { truncate, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import type { BackupRequest, SnapshotHandle } from '../../../src/driver-kit/job.ts'
import { openServer } from '../../../src/drivers/qdrant/client.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { waitForQueuedUpdates } from '../../../src/drivers/qdrant/detect-writes.ts'
import { createArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import { fillPlain, leftOn, qdrantConfig } from '../../support/qdrant.ts'
import { type Stage, useStage } from '../../support/qdrant-stage.ts'
import { manifestOf } from '../../support/manifest.ts'

const openStage = useStage()
let stage: Stage
beforeEach(async () => {
  stage = await openStage()
})
afterEach(() => stage.close())

const snapshot = async (request: BackupRequest): Promise<SnapshotHandle> =>
  (await stage.driver.snapshots?.create(contextFor(), request)) ?? {}
const remove = ({ id }: BackupRequest) => stage.driver.snapshots?.remove(contextFor(), id)
const capture = async (request: BackupRequest, snapshot: SnapshotHandle) => {
  const { store, identity } = stage.repository
  const sink = createArtifactSink({
    store,
    prefix: `holdfast/v1/vectors/${request.id}/data/`,
    attempt: request.attempt,
    recipients: [identity.recipient],
  })
  const captured = await stage.driver.backup(contextFor(), { ...request, snapshot }, sink)
  return manifestOf('qdrant', request, captured, { qdrant: '1.19.0' })
}
const getFirstSnapshotName = async (collection: string) => {
  const [made] = await stage.client.listSnapshots(collection)
  return made?.name ?? ''
}

describe('a snapshot download that is damaged', () => {
  it('fails the backup if the checksum does not match', async () => {
    await stage.server.fail({ method: 'POST', path: '/collections/docs/snapshots', wrongChecksum: true })
    const taking = takePoint(stage.driver, stage.repository, nextRequest())
    await expect(taking).rejects.toMatchObject({
      code: 'INTEGRITY',
      message: expect.stringMatching(/with SHA-256 [0-9a-f]{64}; Qdrant reported \d+ bytes with 0{64}/),
    })
    expect(await leftOn(stage.client)).toEqual([])
  })

  it('succeeds on retry after the connection broke', async () => {
    const request = nextRequest()
    const made = await snapshot(request)
    await stage.server.fail({ method: 'GET', path: '/collections/docs/snapshots/*', cutAfterBytes: 5000 })
    await expect(capture(request, made)).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE', retryable: true })
    const manifest = await capture({ ...request, attempt: 2 }, made)
    await remove(request)
    expect(failures(await stage.verification(manifest))).toEqual([])
    expect(await leftOn(stage.client)).toEqual([])
  })

  it('fails the backup if the file is truncated without a server error', async () => {
    const request = nextRequest()
    const made = await snapshot(request)
    await truncate(join(stage.server.dir, 'snapshots/docs', await getFirstSnapshotName('docs')), 4096)
    await expect(capture(request, made)).rejects.toMatchObject({
      code: 'INTEGRITY',
      retryable: true,
      message: expect.stringContaining('arrived damaged: 4096 bytes'),
    })
    await remove(request)
    expect(await leftOn(stage.client)).toEqual([])
  })
})

describe('a collection that changes during the backup', () => {
  it('is verified in full if the writes came after its snapshot', async () => {
    const request = nextRequest()
    const made = await snapshot(request)
    await stage.client.upsert('docs', { wait: true, points: [{ id: 3, vector: {}, payload: { n: 'another' } }] })
    await stage.client.upsert('docs', { wait: true, points: [{ id: 5000, vector: {}, payload: {} }] })
    const manifest = await capture(request, made)
    expect(manifest.warnings).toEqual([])
    expect(manifest.inventory?.['collection docs']).toMatchObject({
      points: 61,
      sampled: 60,
      payloads: expect.any(String),
    })
    expect(manifest.inventory?.['export of docs']).toMatchObject({ points: 62 })
    expect(failures(await stage.verification(manifest))).toEqual([])
  })

  it('is detected by its contents if the server provides no telemetry', async () => {
    const request = nextRequest()
    await stage.server.fail({ path: '/telemetry', status: 403 })
    const made = await snapshot(request)
    await stage.client.upsert('docs', { wait: true, points: [{ id: 3, vector: {}, payload: { n: 'another' } }] })
    const manifest = await capture(request, made)
    expect(manifest.warnings).toEqual([
      { id: 'source-changed', message: expect.stringContaining('docs changed during the backup') },
    ])
    expect(failures(await stage.verification(manifest))).toEqual([])
  })

  /** Backs up while a client changes `images` just before its snapshot, and undoes the change just after it. */
  async function backUpDuring(change: () => Promise<unknown>) {
    const request = nextRequest()
    const { points } = await stage.client.scroll('images', { limit: 20, with_vector: true })
    const asked = await stage.hold('POST', '/collections/images/snapshots')
    const making = snapshot(request)
    await asked.arrived()
    await change()
    const noted = await stage.hold('PUT', '/collections/holdfast_backup_*/points')
    await asked.release()
    await noted.arrived()
    await stage.client.upsert('images', { wait: true, points: points as never })
    await noted.release()
    return capture(request, await making)
  }

  it.each([
    ['deletes and rewrites points', () => stage.client.delete('images', { wait: true, points: [1, 2, 3, 4, 5] })],
    [
      'changes a point and changes it back',
      () => stage.client.upsert('images', { wait: true, points: [{ id: 1, vector: [0, 0, 0, 0] }] }),
    ],
  ])('passes verification if a client %s around its snapshot', async (_, change) => {
    const manifest = await backUpDuring(change)
    expect(failures(await stage.verification(manifest))).toEqual([])
    expect(manifest.warnings).toEqual([
      { id: 'source-changed', message: expect.stringContaining('images changed during the backup') },
    ])
  })

  it('still fails verification if most of its restored points are missing or different', async () => {
    const manifest = await backUpDuring(() => stage.client.delete('images', { wait: true, points: [1] }))
    const most = Array.from({ length: 15 }, (_, id) => id)
    const failedAfter = async (tamper: (name: string) => Promise<unknown>) =>
      failures(await stage.verification(manifest, (prefix) => tamper(`${prefix}images`))).map(({ name }) => name)
    expect(await failedAfter((name) => stage.client.delete(name, { points: most }))).toEqual([
      'collection images',
      'sample of images',
    ])
    const points = most.map((id) => ({ id, vector: [0, 0, 0, 0] }))
    expect(await failedAfter((name) => stage.client.upsert(name, { points }))).toEqual(['sample of images'])
  })

  it('is verified in full if points were rewritten with the same values', async () => {
    const request = nextRequest()
    const made = await snapshot(request)
    await stage.client.upsert('images', {
      wait: true,
      points: [{ id: 3, vector: [3, 1, 2, 3 / 7], payload: { n: 3 } }],
    })
    const manifest = await capture(request, made)
    expect(manifest.warnings).toEqual([])
    expect(failures(await stage.verification(manifest))).toEqual([])
  })

  it('is verified against a range of counts if it changed while the snapshot was created', async () => {
    const request = nextRequest()
    const held = await stage.hold('POST', '/collections/images/snapshots')
    const making = snapshot(request)
    await held.arrived()
    await stage.client.upsert('images', { wait: true, points: [{ id: 900, vector: [1, 2, 3, 4] }] })
    await held.release()
    const made = await making
    const manifest = await capture(request, made)
    await remove(request)
    expect(manifest.inventory?.['collection images']).toMatchObject({ 'points from': 20, 'points to': 21 })
    expect(failures(await stage.verification(manifest))).toEqual([])
  })

  it('is recorded as an omission if it was deleted, and the other collections are backed up', async () => {
    const request = nextRequest()
    const made = await snapshot(request)
    await stage.client.deleteCollection('images')
    const manifest = await capture(request, made)
    await remove(request)
    expect(manifest.omissions).toMatchObject([{ cause: 'vanished', names: ['images'] }])
    expect(Object.keys(manifest.inventory ?? {}).filter((name) => name.includes('images'))).toEqual([])
    expect(failures(await stage.verification(manifest))).toEqual([])
    expect(await leftOn(stage.client)).toEqual([])
  })
})

it('a collection deleted before its snapshot is recorded as an omission', async () => {
  const request = nextRequest()
  const held = await stage.hold('GET', '/collections/images/cluster')
  const making = snapshot(request)
  await held.arrived()
  await stage.client.deleteCollection('images')
  await held.release()
  const made = await making
  const manifest = await capture(request, made)
  await remove(request)
  expect(manifest.omissions).toMatchObject([{ cause: 'vanished', names: ['images'] }])
  expect(await leftOn(stage.client)).toEqual([])
})

it('a collection larger than digestUpTo is verified by a sample', async () => {
  await stage.configure({ compare: { digestUpTo: 60, sample: 30 } })
  const manifest = await stage.point()
  expect(manifest.warnings).toEqual([
    { id: 'not-checked', message: expect.stringContaining('docs has more than 60 points') },
  ])
  expect(manifest.inventory?.['collection docs']).toMatchObject({ points: 61, sampled: 30 })
  expect(manifest.inventory?.['export of docs']).toMatchObject({ points: 61 })
  expect(failures(await stage.verification(manifest))).toEqual([])
})

it('a failed export is recorded as an omission, or fails the backup if the export is required', async () => {
  const broken = {
    method: 'POST',
    path: '/collections/docs/points/scroll',
    status: 400,
    error: 'Bad request: ordered',
  } as const
  await stage.configure({ compare: { digestUpTo: 0, sample: 0 } })
  await stage.server.fail(broken)
  const manifest = await stage.point()
  expect(manifest.omissions).toMatchObject([
    { cause: 'unavailable', reason: expect.stringContaining('ordered'), names: ['the export of docs'] },
  ])
  expect(
    manifest.artifacts.filter(({ role }) => role === 'export').map(({ part, required }) => [part, required]),
  ).toEqual([['collections/images/export', false]])
  await stage.configure({ compare: { digestUpTo: 0, sample: 0 }, export: { optional: false } })
  await stage.server.fail(broken)
  await expect(stage.point()).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
  expect(await leftOn(stage.client)).toEqual([])
})

it('deferred points are recorded as an omission of the export, and the recovery point passes verification', async () => {
  const optimizers_config = { prevent_unoptimized: true, indexing_threshold: 1, max_optimization_threads: 0 }
  await stage.client.createCollection('late', { vectors: { size: 4, distance: 'Dot' }, optimizers_config })
  await stage.client.upsert('late', { points: Array.from({ length: 70 }, (_, id) => ({ id, vector: [id, 1, 2, 3] })) })
  await stage.configure({ timeouts: { snapshot: '20s' } })
  const manifest = await stage.point()
  expect(manifest.omissions).toMatchObject([{ cause: 'unavailable', names: ['6 points in the export of late'] }])
  expect(failures(await stage.verification(manifest))).toEqual([])
  await (await stage.aside(manifest, { parts: ['late'] })).swap()
  expect(await stage.client.getCollection('late')).toMatchObject({
    points_count: 70,
    config: { optimizer_config: optimizers_config },
  })
})

it('names the gap of an export in the preview and the result only if the restore loads that export', async () => {
  const optimizers_config = { prevent_unoptimized: true, indexing_threshold: 1, max_optimization_threads: 0 }
  await stage.client.createCollection('late', { vectors: { size: 4, distance: 'Dot' }, optimizers_config })
  await stage.client.upsert('late', { points: Array.from({ length: 70 }, (_, id) => ({ id, vector: [id, 1, 2, 3] })) })
  await stage.configure({ timeouts: { snapshot: '20s' } })
  const manifest = await stage.point()
  const findGap = async (options: DriverRestoreOptions) => {
    const request = { context: contextFor(), manifest, artifacts: stage.artifacts(), options }
    const { omissions = manifest.omissions } = (await stage.driver.inPlace?.preview(request)) ?? {}
    const { warnings = [], remove } = await stage.aside(manifest, options)
    await remove()
    return [omissions?.length, warnings.filter(({ message }) => message.includes('6 points')).length]
  }
  expect(await findGap({ parts: ['late'], mode: 'upsert' })).toEqual([1, 1])
  expect(await findGap({ parts: ['late'] })).toEqual([0, 0])
  expect(await findGap({ parts: ['images'], mode: 'upsert' })).toEqual([0, 0])
})

it('restores a collection with a long name so that it can be backed up again', async () => {
  const name = 'x'.repeat(190)
  await fillPlain(stage.client, name)
  await stage.client.updateCollectionAliases({
    actions: [{ create_alias: { alias_name: 'long', collection_name: name } }],
  })
  const manifest = await stage.point()
  expect(failures(await stage.verification(manifest))).toEqual([])
  const { database } = await (await stage.aside(manifest, { parts: [name] })).swap()
  expect(database.length).toBeLessThanOrEqual(160)
  await stage.point()
  await expect(stage.aside(manifest, { parts: [name], into: 'y'.repeat(210) })).rejects.toThrow('long name')
})

it("keeps another client's snapshot that has replaced the backup's snapshot in the same second", async () => {
  const sameSecond = { method: 'POST', path: '/collections/images/snapshots', snapshotTime: Date.now() }
  await stage.server.fail(sameSecond)
  const request = nextRequest()
  await snapshot(request)
  await stage.client.delete('images', { wait: true, points: [1] })
  await stage.server.fail(sameSecond)
  const other = await stage.client.createSnapshot('images')
  await remove(request)
  expect(await leftOn(stage.client)).toEqual([`images/${other?.name}`])
})

it('says so if the name of a collection is too long for its snapshot', async () => {
  await fillPlain(stage.client, 'x'.repeat(240))
  await expect(stage.point()).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
    next: expect.stringContaining('shorter name'),
  })
})

describe('updates that are acknowledged but still queued', () => {
  const setQueueRate = (rate: number) =>
    fetch(`${stage.server.url}/_stand-in/queue/queued`, { method: 'POST', body: JSON.stringify({ rate }) })
  const enqueue = (id: number) =>
    stage.client.upsert('queued', { wait: false, points: [{ id, vector: [id, 1, 2, 3] }] })
  beforeEach(async () => {
    await fillPlain(stage.client, 'queued', 20)
    await setQueueRate(0)
    for (let id = 20; id < 26; id += 1) await enqueue(id)
  })

  it('are in the export', async () => {
    const request = nextRequest()
    const made = await snapshot(request)
    await setQueueRate(1)
    const manifest = await capture(request, made)
    await remove(request)
    expect(manifest.inventory?.['export of queued']).toMatchObject({ points: 26 })
    expect(manifest.omissions ?? []).toEqual([])
    expect(failures(await stage.verification(manifest))).toEqual([])
  })

  it('are awaited without waiting for later updates', async () => {
    const { url } = stage.server
    const node = await openServer(
      { config: qdrantConfig(url, tmpdir()), secret: async () => '', ...contextFor() },
      { url },
    )
    // Each request adds an update, so the queue is never empty.
    const busy = {
      ...node,
      request: (...args: Parameters<typeof node.request>) => enqueue(99).then(() => node.request(...args)),
    }
    await setQueueRate(1)
    expect(await waitForQueuedUpdates([busy as typeof node], 'queued')).toBe(true)
    expect(await stage.client.retrieve('queued', { ids: [25] })).toHaveLength(1)
    expect((await stage.client.getCollection('queued')).update_queue?.length).toBeGreaterThan(0)
  })

  it('are an omission of the export if the queue does not advance', async () => {
    await stage.configure({ timeouts: { request: '10s' } })
    const manifest = await stage.point()
    expect(manifest.omissions).toMatchObject([
      { cause: 'unavailable', names: ['queued updates in the export of queued'] },
    ])
    expect(failures(await stage.verification(manifest))).toEqual([])
  })
})

it('a 429 without Retry-After or with a long one is reported with the text of the server', async () => {
  const scroll = { method: 'POST', path: '/collections/docs/points/scroll', status: 429 } as const
  await stage.server.fail({ ...scroll, error: 'Read rate limit exceeded', retryAfter: 1000 })
  await expect(stage.point()).rejects.toMatchObject({
    retryable: true,
    message: expect.stringContaining('Read rate limit exceeded'),
  })
  await stage.server.fail({ ...scroll, error: 'request larger than rate limiter capacity' })
  await expect(stage.point()).rejects.toMatchObject({
    retryable: false,
    next: expect.stringContaining('strict_mode_config'),
  })
})

it('an export that the server rejects, or that differs from the manifest, fails a full verification only', async () => {
  const manifest = await stage.initialPoint()
  const { store, identity } = stage.repository
  const withExport = async (attempt: number, line: string) => {
    const sink = createArtifactSink({
      store,
      prefix: 'holdfast/v1/vectors/exports/data/',
      attempt,
      recipients: [identity.recipient],
    })
    const artifact = await sink.storeBytes({
      part: 'collections/images/export',
      role: 'export',
      required: false,
      bytes: Buffer.from(line),
    })
    return { ...manifest, artifacts: manifest.artifacts.map((one) => (one.part === artifact.part ? artifact : one)) }
  }
  const rejected = await withExport(1, '{"id":1,"payload":{},"vector":[1]}\n')
  expect(failures(await stage.verification(rejected))).toMatchObject([
    { name: 'export of images', actual: expect.stringContaining('Vector dimension error') },
  ])
  expect(
    failures(await stage.verification(await withExport(2, '{"id":1,"payload":{},"vector":[1,2,3,4]}\n'))),
  ).toMatchObject([{ name: 'export of images', actual: expect.stringContaining('expected points 20') }])
  expect(await leftOn(stage.client)).toEqual([])
  const dir = join(stage.scratchRoot, 'shallow')
  const { target } = await stage.driver.restore(contextFor(), rejected, stage.artifacts(), { dir, depth: 'restore' })
  expect(failures(await stage.driver.verify(contextFor(), rejected, target, { depth: 'restore', checks: [] }))).toEqual(
    [],
  )
})

it('snapshots have their own timeout, and the timeout error names the setting', async () => {
  // All other requests must be answered within this limit, also on a busy machine.
  await stage.configure({ timeouts: { request: '15s', snapshot: '200s' } })
  const slow = { method: 'POST', path: '/collections/docs/snapshots' } as const
  await stage.server.fail({ ...slow, delayMs: 16_000 })
  expect((await stage.point()).artifacts.length).toBeGreaterThan(0)
  await stage.configure({ timeouts: { request: '200s', snapshot: '1s' } })
  await stage.hold(slow.method, slow.path)
  await expect(snapshot(nextRequest())).rejects.toMatchObject({
    code: 'SOURCE_UNREACHABLE',
    message: expect.stringContaining('did not answer within 1 s: a snapshot of docs'),
    next: expect.stringContaining('timeouts.snapshot'),
  })
})

it('a snapshot that the server cannot unpack fails verification, and the upload is removed', async () => {
  const manifest = await stage.initialPoint()
  const noise = Buffer.from('this is no snapshot')
  const { store, identity } = stage.repository
  const sink = createArtifactSink({
    store,
    prefix: 'holdfast/v1/vectors/damaged/data/',
    attempt: 1,
    recipients: [identity.recipient],
  })
  const artifact = await sink.storeBytes({
    part: 'collections/docs/snapshot',
    role: 'snapshot',
    required: true,
    bytes: noise,
  })
  const damaged = {
    ...manifest,
    artifacts: [artifact, ...manifest.artifacts.filter(({ part }) => part !== artifact.part)],
  }
  const red = failures(await stage.verification(damaged))
  expect(red.map(({ name, actual }) => [name, actual])).toEqual([
    ['load of docs', expect.stringContaining('Malformed tar archive')],
  ])
  expect(await leftOn(stage.client)).toEqual([])
  expect(await stage.snapshotFiles()).toEqual([])
  // A restore that is meant for use (`promote`) throws immediately.
  const dir = join(stage.scratchRoot, 'used')
  const using = stage.driver.restore(contextFor(), damaged, stage.artifacts(), { dir, promote: true })
  await expect(using).rejects.toMatchObject({ code: 'INTEGRITY' })
  expect(await stage.snapshotFiles()).toEqual([])
})

it('a server read error fails verification, but a busy server causes a retryable error', async () => {
  const manifest = await stage.initialPoint()
  const scrolled = { method: 'POST', path: '/collections/holdfast_scratch_*_images/points/scroll' } as const
  await stage.server.fail({ ...scrolled, status: 500, error: 'Service internal error: corrupted' })
  expect(failures(await stage.verification(manifest)).map(({ name, actual }) => [name, actual])).toEqual([
    ['content of images', expect.stringContaining('corrupted')],
  ])
  await stage.server.fail({ ...scrolled, status: 503 })
  await expect(stage.verification(manifest)).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE', retryable: true })
})

it('a server without collections can be backed up, but preflight fails if an included collection is missing', async () => {
  for (const name of ['docs', 'images']) await stage.client.deleteCollection(name)
  const manifest = await stage.point()
  expect(manifest.inventory).toEqual({ aliases: { count: 0, digest: expect.any(String) } })
  await stage.configure({ collections: { include: ['docs'] } })
  const { checks } = await stage.driver.preflight(contextFor())
  expect(checks.filter(({ ok, required }) => required && !ok).map(({ detail }) => detail)).toEqual([
    'there is no collection docs',
  ])
})

it('does not delete snapshots that Holdfast did not create', async () => {
  const theirs = await stage.client.createSnapshot('docs')
  await writeFile(join(stage.server.dir, 'snapshots/docs/by-hand.snapshot'), 'theirs')
  await stage.point()
  expect((await stage.client.listSnapshots('docs')).map(({ name }) => name).sort()).toEqual(
    ['by-hand.snapshot', theirs?.name].sort(),
  )
})
