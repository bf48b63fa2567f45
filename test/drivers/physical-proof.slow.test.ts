/** Proofs of physical points, through the workflows: the engine is asked, and what it lacks is told. */
import { chmod, readdir, readFile, rename, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, onTestFinished, test } from 'vitest'
import { createVerifyActivities } from '../../activities/verify/verify.ts'
import { createRestoreActivities } from '../../activities/restore/restore.ts'
import type { Services } from '../../activities/runtime/services.ts'
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import type { VerificationResult } from '../../src/contract/results.ts'
import { HoldfastError } from '../../src/core/errors.ts'
import { selectDefaultPoint } from '../../src/core/select-point.ts'
import type { Manifest, VerificationRecord, EngineBackupReference } from '../../src/core/records.ts'
import { run } from '../../src/process/run.ts'
import { catalogOn } from '../support/catalog.ts'
import { createPhysicalSource, type PhysicalSource, STANZA } from '../support/physical.ts'
import { failing } from '../support/workflows/failing.ts'
import { endOf, sourceFakes } from '../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

const OTHER = '20260115_120000_full'
const FULL = '20260116_120000_full'
const INCREMENTAL = '20260117_120000_incremental'
let stage: Stage
let source: PhysicalSource
let catalog: Catalog
const points = new Map<string, Manifest>()

beforeAll(async () => {
  stage = await openStage()
  source = await createPhysicalSource({ cipherPass: 'a passphrase' })
  catalog = catalogOn(source.store)
  for (const [id, kind] of [
    [OTHER, 'full'],
    [FULL, 'full'],
    [INCREMENTAL, 'incremental'],
  ] as const) {
    const manifest = await source.take(id, kind)
    await catalog.publishManifest(manifest)
    points.set(id, manifest)
  }
})
afterAll(async () => {
  await source?.destroy()
  await stage?.close()
})

let serial = 0
/** Runs a workflow whose verification and restore are the real activities. */
async function play(type: string, id: string, more: object, drive: object): Promise<VerificationResult | { code: string }> {
  const driver = async () => drive
  const services = {
    config: { encryption: { identityFile: source.identity.file }, sources: { orders: source.config } },
    store: async () => source.store,
    catalog: async () => catalog,
    driver,
    repositoryDriver: driver,
    scratchRoot: () => source.root,
  } as unknown as Services
  const { proveRestore } = createVerifyActivities(services)
  const { restoreAside } = createRestoreActivities(services)
  const real: Fakes = type === 'restore' ? { restoreAside } : { proveRestore }
  return stage.play(sourceFakes({ resolvePoint: async () => ({ id }), ...failing(real) }), async () => {
    const input = { source: 'orders', recoveryPoint: id, ...more }
    const workflowId = `proof-${++serial}`
    const run = await stage.client.workflow.start(type, { taskQueue: 'holdfast', workflowId, args: [input] })
    return run.result().catch(() => endOf(run.result()))
  })
}
const prove = (id: string, depth: VerificationRecord['depth'], drive: object = source.driver) => play('verifyRestore', id, { depth }, drive)
const restore = (id: string, choice = {}, drive: object = source.driver) => play('restore', id, { requestedBy: 'ana', ...choice }, drive)
const newest = async (id: string) => (await catalog.proofsOf('orders', id)).at(-1) as VerificationRecord
const failed = async (id: string) => (await newest(id)).assertions.filter(({ ok }) => !ok).map(({ name }) => name)
const referenceOf = (id: string) => points.get(id)?.reference as EngineBackupReference
const folderOf = (id: string) => join(source.root, 'repo/backup', STANZA, referenceOf(id).label)

/** While `act` runs, the largest file of the backup has other bytes, as a bad disk gives them. */
async function damaged(id: string, act: () => Promise<void>): Promise<void> {
  const entries = (await readdir(folderOf(id), { recursive: true, withFileTypes: true })).filter(({ name }) => name.endsWith('.lz4'))
  const files = await Promise.all(
    entries.map(async ({ parentPath, name }) => ({ path: join(parentPath, name), bytes: await readFile(join(parentPath, name)) })),
  )
  const [largest] = files.sort((a, b) => b.bytes.length - a.bytes.length)
  if (!largest) throw new Error('the backup has no file')
  const bytes = Buffer.from(largest.bytes)
  bytes.writeInt32LE(bytes.readInt32LE(9000) ^ 0xff00ff, 9000)
  await writeFile(largest.path, bytes)
  await act().finally(() => writeFile(largest.path, largest.bytes))
}

describe('a proof of a physical point', () => {
  test('of depth list names the backup, those it needs and the engine’s manifest', async () => {
    expect(await prove(INCREMENTAL, 'list')).toMatchObject({ ok: true })
    const { label, needs } = referenceOf(INCREMENTAL)
    expect(needs).toEqual([referenceOf(FULL).label])
    expect((await newest(INCREMENTAL)).assertions.map(({ name }) => name)).toEqual([
      'object passphrase',
      expect.stringMatching(/^object wal\/[0-9A-F]{24}$/),
      `backup ${label}`,
      `backup ${needs[0]}`,
      `engine manifest ${label}`,
    ])
  })

  test('of depth read has the engine read its repository, and passes where nothing is wrong', async () => {
    expect(await prove(INCREMENTAL, 'read')).toMatchObject({ ok: true })
    expect((await newest(INCREMENTAL)).assertions.map(({ name }) => name)).toEqual(
      expect.arrayContaining(['engine repository', 'read passphrase']),
    )
  })

  test('of depth read fails where a file of the backup, or of one that it needs, is damaged', async () => {
    await damaged(FULL, async () => {
      for (const id of [FULL, INCREMENTAL]) {
        expect(await prove(id, 'read')).toMatchObject({ code: 'VERIFY_FAILED' })
        expect(await failed(id)).toEqual(['engine repository'])
      }
    })
    expect(await prove(FULL, 'read')).toMatchObject({ ok: true })
  })

  test('of depth read does not fail for damage to a backup that this point does not need', async () => {
    await damaged(OTHER, async () => {
      expect(await prove(INCREMENTAL, 'read')).toMatchObject({ ok: true })
      expect(await prove(OTHER, 'read')).toMatchObject({ code: 'VERIFY_FAILED' })
    })
  })

  test('fails where the engine’s manifest is gone, or is another than the one recorded', async () => {
    const file = join(folderOf(FULL), 'backup.manifest')
    const name = `engine manifest ${referenceOf(FULL).label}`
    const bytes = await readFile(file)
    await rename(file, `${file}.away`)
    try {
      expect(await prove(FULL, 'list')).toMatchObject({ code: 'VERIFY_FAILED' })
      expect(await failed(FULL)).toEqual([name])
      await writeFile(file, Buffer.concat([bytes, Buffer.from(' ')]))
      expect(await prove(FULL, 'read')).toMatchObject({ code: 'VERIFY_FAILED' })
      expect(await failed(FULL)).toEqual([name])
    } finally {
      await rename(`${file}.away`, file)
    }
  })

  test('fails where the driver cannot ask the engine', async () => {
    const { listReference: _, verifyRepository: __, ...mute } = source.driver
    expect(await prove(FULL, 'list', mute)).toMatchObject({ code: 'VERIFY_FAILED' })
    expect(await failed(FULL)).toEqual(['engine'])
  })

  // Last: it takes the backup away for good.
  test('fails at every shallow depth once the backup is gone from the repository', async () => {
    await source.driver.expirePoint(referenceOf(OTHER).label)
    for (const depth of ['list', 'read'] as const) {
      expect(await prove(OTHER, depth)).toMatchObject({ code: 'VERIFY_FAILED' })
      expect(await failed(OTHER)).toContain(`backup ${referenceOf(OTHER).label}`)
    }
  })
})

describe('a recovery point whose restore failed', () => {
  let day = 10
  /** The full backup once more, as the newest recovery point. */
  async function publish(change: (full: Manifest) => Partial<Manifest> = () => ({})): Promise<string> {
    const full = points.get(FULL) as Manifest
    const id = `202602${++day}_120000_full`
    await catalog.publishManifest({ ...full, id, artifacts: [], createdAt: new Date().toISOString(), ...change(full) })
    return id
  }
  async function archived(wal: string | undefined): Promise<string> {
    const archive = join(source.root, 'repo/archive')
    return join(archive, (await readdir(archive, { recursive: true })).find((path) => path.includes(`${wal}-`)) ?? 'none')
  }
  const chosen = async () => selectDefaultPoint(await catalog.listPoints('orders'))?.id
  const throwing = (error: HoldfastError) => ({ ...source.driver, restore: () => Promise.reject(error) })
  let verified: string
  beforeAll(async () => {
    verified = await publish()
    expect(await prove(verified, 'restore')).toMatchObject({ ok: true })
  })

  test('is never preferred to a verified one: a program refuses it', async () => {
    await prove(await publish(), 'restore', throwing(new HoldfastError('PROCESS_FAILED', 'refused', { retryable: false })))
    expect(await chosen()).toBe(verified)
  })

  test('is never preferred to a verified one: its WAL does not reach its mark', async () => {
    const id = await publish(({ consistency }) => ({ consistency: { ...consistency, restorePoint: 'never set' } }))
    expect(await prove(id, 'restore')).toMatchObject({ code: 'VERIFY_FAILED' })
    expect(await chosen()).toBe(verified)
  })

  test('is never preferred to a verified one: its first WAL segment is missing', async () => {
    const [file, aside] = [await archived(referenceOf(FULL).walStart), join(source.root, 'segment')]
    await rename(file, aside)
    onTestFinished(() => rename(aside, file))
    const id = await publish()
    await prove(id, 'restore')
    expect(await newest(id)).toMatchObject({ ok: false })
    expect(await chosen()).toBe(verified)
  })

  test('is never preferred to a verified one: its backup is missing', async () => {
    const id = await publish(() => ({ reference: { ...referenceOf(FULL), label: '20200101-000000F' } }))
    expect(await prove(id, 'restore')).toMatchObject({ code: 'NOT_FOUND' })
    expect((await newest(id))?.ok).toBe(false)
    expect(await chosen()).toBe(verified)
  })

  test('is never preferred to a verified one: a restore finds a damaged file', async () => {
    const id = await publish()
    await damaged(FULL, async () =>
      expect(await restore(id)).toMatchObject({ code: 'INTEGRITY', next: expect.stringContaining(`${id} is now marked as failed`) }),
    )
    expect(await chosen()).toBe(verified)
  })

  test('is never preferred to a verified one: a restore finds that its WAL does not reach its mark', async () => {
    const id = await publish(({ consistency }) => ({ consistency: { ...consistency, restorePoint: 'never set' } }))
    expect(await restore(id)).toMatchObject({ code: 'TARGET_NOT_REACHED' })
    expect(await chosen()).toBe(verified)
  })

  test('is not blamed for a moment that the archive does not reach, or for damage to something else', async () => {
    const id = await publish()
    const errors = [
      new HoldfastError('TARGET_NOT_REACHED', 'the WAL ends', { details: { isDataAtFault: true } }),
      new HoldfastError('INTEGRITY', 'pgBackRest cannot read its info file', { object: STANZA }),
      new HoldfastError('INTEGRITY', 'the copy ended while it replayed', { object: '/scratch/data' }),
    ]
    for (const error of errors) expect(await restore(id, { to: 'latest' }, throwing(error))).toMatchObject({ code: error.code })
    expect(await catalog.proofsOf('orders', id)).toEqual([])
  })

  test('is not blamed for a fault of the worker', async () => {
    const id = await publish()
    const noFolder = await run({ program: 'true', args: [], cwd: join(source.root, 'gone') }).catch((error) => error)
    const codes = ['SPACE_SHORT', 'KEY_MISSING', 'TOOL_MISSING', 'STORE_UNREACHABLE', 'CANCELLED'] as const
    for (const error of [...codes.map((code) => new HoldfastError(code, code, { retryable: false })), noFolder]) {
      await prove(id, 'restore', throwing(error))
      await restore(id, {}, throwing(error))
    }
    await restore(id, {}, throwing(new HoldfastError('PROCESS_FAILED', 'pg_restore is too old', { retryable: false })))
    expect(await catalog.proofsOf('orders', id)).toEqual([])
  })

  test('is not blamed for WAL that the worker cannot read, which PostgreSQL takes for the end of the archive', async () => {
    const id = await publish()
    const file = await archived(points.get(FULL)?.artifacts.at(-1)?.part.slice('wal/'.length))
    await chmod(file, 0)
    onTestFinished(() => chmod(file, 0o640))
    expect(await prove(id, 'restore')).toMatchObject({ code: 'TARGET_NOT_REACHED' })
    expect(await chosen()).toBe(id)
  })
})

describe('a point with nothing to look at', () => {
  const EMPTY = '20260118_120000_manual'
  beforeAll(async () => {
    const { reference: _, ...bare } = points.get(FULL) as Manifest
    await catalog.publishManifest({ ...bare, id: EMPTY, kind: 'manual', artifacts: [] })
  })

  test('is not proved by looking at it', async () => {
    for (const depth of ['list', 'read'] as const) {
      expect(await prove(EMPTY, depth)).toMatchObject({ code: 'VERIFY_FAILED' })
      expect(await newest(EMPTY)).toMatchObject({ ok: false, assertions: [{ name: 'something to check', ok: false }] })
    }
  })
})
