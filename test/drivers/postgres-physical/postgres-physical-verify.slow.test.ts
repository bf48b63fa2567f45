/**
 * Tests verification of physical recovery points through the workflows, including the checks of the pgBackRest
 * repository.
 */
import { chmod, readdir, readFile, rename, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, onTestFinished, test } from 'vitest'
import { createVerifyActivities } from '../../../activities/verify/verify.ts'
import { createRestoreActivities } from '../../../activities/restore/restore.ts'
import type { Services } from '../../../activities/runtime/services.ts'
import type { Catalog } from '../../../src/repository/catalog/catalog.ts'
import type { VerificationResult } from '../../../src/contract/results.ts'
import { HoldfastError } from '../../../src/core/errors.ts'
import { selectDefaultPoint } from '../../../src/core/points/selection-rules.ts'
import type { EngineBackupReference, Manifest } from '../../../src/core/records/schemas.ts'
import { run } from '../../../src/util/process/run.ts'
import { catalogOn } from '../../support/catalog.ts'
import { createPhysicalSource, type PhysicalSource, STANZA, quiet } from '../../support/physical.ts'
import { withFailureConversion } from '../../support/workflows/failing.ts'
import { awaitFailureDetails, sourceFakes } from '../../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../../support/workflows/stage.ts'
import type { VerificationRecord } from '../../../src/core/records/verification-record.ts'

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
/** Runs a workflow with the real verification or restore activity. Other activities are fakes. */
async function runWorkflow(
  type: string,
  id: string,
  more: object,
  drive: object,
): Promise<VerificationResult | { code: string }> {
  const driver = async () => drive
  const services = {
    config: {
      encryption: { identityFile: source.identity.file },
      repositories: {},
      sources: { orders: source.config },
    },
    store: async () => source.store,
    catalog: async () => catalog,
    driver,
    repositoryDriver: driver,
    scratchRoot: () => source.root,
  } as unknown as Services
  const { verifyPoint } = createVerifyActivities(services)
  const { stageRestore } = createRestoreActivities(services)
  const real: Fakes = type === 'restore' ? { stageRestore } : { verifyPoint, replayWal: async () => ({ notes: [] }) }
  return stage.play(sourceFakes({ resolvePoint: async () => ({ id }), ...withFailureConversion(real) }), async () => {
    const input = { source: 'orders', recoveryPoint: id, ...more }
    const workflowId = `verify-${++serial}`
    const run = await stage.client.workflow.start(type, { taskQueue: 'holdfast', workflowId, args: [input] })
    return run.result().catch(() => awaitFailureDetails(run.result()))
  })
}
const runVerification = (id: string, depth: VerificationRecord['depth'], drive: object = source.driver) =>
  runWorkflow('verifyRestore', id, { depth }, drive)
const restore = (id: string, choice = {}, drive: object = source.driver) =>
  runWorkflow('restore', id, { requestedBy: 'ana', ...choice }, drive)
const newest = async (id: string) => (await catalog.listVerifications('orders', id)).at(-1) as VerificationRecord
const failed = async (id: string) => (await newest(id)).checks.filter(({ ok }) => !ok).map(({ name }) => name)
const referenceOf = (id: string) => points.get(id)?.reference as EngineBackupReference
const folderOf = (id: string) => join(source.root, 'repo/backup', STANZA, referenceOf(id).label)

/** Corrupts the largest file of the backup while `act` runs, as a faulty disk would. */
async function withDamagedFile(id: string, act: () => Promise<void>): Promise<void> {
  const entries = (await readdir(folderOf(id), { recursive: true, withFileTypes: true })).filter(({ name }) =>
    name.endsWith('.lz4'),
  )
  const files = await Promise.all(
    entries.map(async ({ parentPath, name }) => ({
      path: join(parentPath, name),
      bytes: await readFile(join(parentPath, name)),
    })),
  )
  const [largest] = files.sort((a, b) => b.bytes.length - a.bytes.length)
  if (!largest) throw new Error('the backup has no file')
  const bytes = Buffer.from(largest.bytes)
  bytes.writeInt32LE(bytes.readInt32LE(9000) ^ 0xff00ff, 9000)
  await writeFile(largest.path, bytes)
  await act().finally(() => writeFile(largest.path, largest.bytes))
}

describe('verification of a physical recovery point', () => {
  test('checks the backup, its dependencies and the pgBackRest manifest at depth list', async () => {
    expect(await runVerification(INCREMENTAL, 'list')).toMatchObject({ ok: true })
    const { label, dependsOn } = referenceOf(INCREMENTAL)
    expect(dependsOn).toEqual([referenceOf(FULL).label])
    expect((await newest(INCREMENTAL)).checks.map(({ name }) => name)).toEqual([
      'object passphrase',
      expect.stringMatching(/^object wal\/[0-9A-F]{24}$/),
      'object settings',
      `backup ${label}`,
      `backup ${dependsOn[0]}`,
      `engine manifest ${label}`,
    ])
  })

  test('has pgBackRest verify an intact repository at depth read', async () => {
    expect(await runVerification(INCREMENTAL, 'read')).toMatchObject({ ok: true })
    expect((await newest(INCREMENTAL)).checks.map(({ name }) => name)).toEqual(
      expect.arrayContaining(['engine repository', 'read passphrase']),
    )
  })

  test('fails at depth read if a file of the backup or of a dependency is damaged', async () => {
    await withDamagedFile(FULL, async () => {
      for (const id of [FULL, INCREMENTAL]) {
        expect(await runVerification(id, 'read')).toMatchObject({ code: 'VERIFY_FAILED' })
        expect(await failed(id)).toEqual(['engine repository'])
      }
    })
    expect(await runVerification(FULL, 'read')).toMatchObject({ ok: true })
  })

  test('passes at depth read if only an unrelated backup is damaged', async () => {
    await withDamagedFile(OTHER, async () => {
      expect(await runVerification(INCREMENTAL, 'read')).toMatchObject({ ok: true })
      expect(await runVerification(OTHER, 'read')).toMatchObject({ code: 'VERIFY_FAILED' })
    })
  })

  test('fails if the pgBackRest manifest is missing or differs from the recorded manifest', async () => {
    const file = join(folderOf(FULL), 'backup.manifest')
    const name = `engine manifest ${referenceOf(FULL).label}`
    const bytes = await readFile(file)
    await rename(file, `${file}.away`)
    try {
      expect(await runVerification(FULL, 'list')).toMatchObject({ code: 'VERIFY_FAILED' })
      expect(await failed(FULL)).toEqual([name])
      await writeFile(file, Buffer.concat([bytes, Buffer.from(' ')]))
      expect(await runVerification(FULL, 'read')).toMatchObject({ code: 'VERIFY_FAILED' })
      expect(await failed(FULL)).toEqual([name])
    } finally {
      await rename(`${file}.away`, file)
    }
  })

  test('fails if the driver cannot query the backup engine', async () => {
    const { externalRepository: _, ...mute } = source.driver
    expect(await runVerification(FULL, 'list', mute)).toMatchObject({ code: 'VERIFY_FAILED' })
    expect(await failed(FULL)).toEqual(['engine'])
  })

  // Must run last, because it deletes the backup.
  test('fails at depths list and read if the backup is missing from the repository', async () => {
    await source.driver.externalRepository.delete(quiet(), referenceOf(OTHER).label)
    for (const depth of ['list', 'read'] as const) {
      expect(await runVerification(OTHER, depth)).toMatchObject({ code: 'VERIFY_FAILED' })
      expect(await failed(OTHER)).toContain(`backup ${referenceOf(OTHER).label}`)
    }
  })
})

describe('a recovery point whose restore failed', () => {
  let day = 10
  /** Publishes the full backup again as the newest recovery point. */
  async function publish(change: (full: Manifest) => Partial<Manifest> = () => ({})): Promise<string> {
    const full = points.get(FULL) as Manifest
    const id = `202602${++day}_120000_full`
    await catalog.publishManifest({ ...full, id, artifacts: [], createdAt: new Date().toISOString(), ...change(full) })
    return id
  }
  async function archived(wal: string | undefined): Promise<string> {
    const archive = join(source.root, 'repo/archive')
    return join(
      archive,
      (await readdir(archive, { recursive: true })).find((path) => path.includes(`${wal}-`)) ?? 'none',
    )
  }
  const chosen = async () => selectDefaultPoint(await catalog.listPoints('orders'))?.id
  const throwing = (error: HoldfastError) => ({ ...source.driver, restore: () => Promise.reject(error) })
  let verified: string
  beforeAll(async () => {
    verified = await publish()
    expect(await runVerification(verified, 'restore')).toMatchObject({ ok: true })
  })

  test('is not preferred to a verified one if a restore program failed', async () => {
    await runVerification(
      await publish(),
      'restore',
      throwing(new HoldfastError('PROCESS_FAILED', 'refused', { retryable: false })),
    )
    expect(await chosen()).toBe(verified)
  })

  test('is not preferred to a verified one if its WAL does not reach its restore point', async () => {
    const id = await publish(({ consistency }) => ({ consistency: { ...consistency, restorePoint: 'never set' } }))
    expect(await runVerification(id, 'restore')).toMatchObject({ code: 'VERIFY_FAILED' })
    expect(await chosen()).toBe(verified)
  })

  test('is not preferred to a verified one if its first WAL segment is missing', async () => {
    const [file, aside] = [await archived(referenceOf(FULL).walStart), join(source.root, 'segment')]
    await rename(file, aside)
    onTestFinished(() => rename(aside, file))
    const id = await publish()
    await runVerification(id, 'restore')
    expect(await newest(id)).toMatchObject({ ok: false })
    expect(await chosen()).toBe(verified)
  })

  test('is not preferred to a verified one if its backup is missing', async () => {
    const id = await publish(() => ({ reference: { ...referenceOf(FULL), label: '20200101-000000F' } }))
    expect(await runVerification(id, 'restore')).toMatchObject({ code: 'NOT_FOUND' })
    expect((await newest(id))?.ok).toBe(false)
    expect(await chosen()).toBe(verified)
  })

  test('is not preferred to a verified one if a restore finds a damaged file', async () => {
    const id = await publish()
    await withDamagedFile(FULL, async () =>
      expect(await restore(id)).toMatchObject({
        code: 'INTEGRITY',
        next: expect.stringContaining(`${id} is now marked as failed`),
      }),
    )
    expect(await chosen()).toBe(verified)
  })

  test('is not preferred to a verified one if a restore finds that its WAL does not reach its restore point', async () => {
    const id = await publish(({ consistency }) => ({ consistency: { ...consistency, restorePoint: 'never set' } }))
    expect(await restore(id)).toMatchObject({ code: 'TARGET_NOT_REACHED' })
    expect(await chosen()).toBe(verified)
  })

  test('is not marked as failed for an unreachable target or for damage outside the recovery point', async () => {
    const id = await publish()
    const errors = [
      new HoldfastError('TARGET_NOT_REACHED', 'the WAL ends', { details: { isDataAtFault: true } }),
      new HoldfastError('INTEGRITY', 'pgBackRest cannot read its info file', { object: STANZA }),
      new HoldfastError('INTEGRITY', 'the copy ended while it replayed', { object: '/scratch/data' }),
    ]
    for (const error of errors)
      expect(await restore(id, { target: { endOfLog: true } }, throwing(error))).toMatchObject({ code: error.code })
    expect(await catalog.listVerifications('orders', id)).toEqual([])
  })

  test('is not marked as failed for an error on the worker', async () => {
    const id = await publish()
    const noFolder = await run({ program: 'true', args: [], cwd: join(source.root, 'gone') }).catch((error) => error)
    const codes = ['SPACE_SHORT', 'KEY_MISSING', 'TOOL_MISSING', 'STORE_UNREACHABLE', 'CANCELLED'] as const
    for (const error of [...codes.map((code) => new HoldfastError(code, code, { retryable: false })), noFolder]) {
      await runVerification(id, 'restore', throwing(error))
      await restore(id, {}, throwing(error))
    }
    await restore(id, {}, throwing(new HoldfastError('PROCESS_FAILED', 'pg_restore is too old', { retryable: false })))
    expect(await catalog.listVerifications('orders', id)).toEqual([])
  })

  test('is not marked as failed if the worker cannot read a WAL file', async () => {
    const id = await publish()
    const file = await archived(
      points
        .get(FULL)
        ?.artifacts.findLast(({ role }) => role === 'wal')
        ?.part.slice('wal/'.length),
    )
    await chmod(file, 0)
    onTestFinished(() => chmod(file, 0o640))
    expect(await runVerification(id, 'restore')).toMatchObject({ code: 'STORE_DENIED' })
    expect(await chosen()).toBe(id)
  })
})

describe('a recovery point without artifacts or a backup reference', () => {
  const EMPTY = '20260118_120000_manual'
  beforeAll(async () => {
    const { reference: _, ...bare } = points.get(FULL) as Manifest
    await catalog.publishManifest({ ...bare, id: EMPTY, kind: 'manual', artifacts: [] })
  })

  test('fails verification at depths list and read', async () => {
    for (const depth of ['list', 'read'] as const) {
      expect(await runVerification(EMPTY, depth)).toMatchObject({ code: 'VERIFY_FAILED' })
      expect(await newest(EMPTY)).toMatchObject({ ok: false, checks: [{ name: 'verifiable content', ok: false }] })
    }
  })
})

describe('a cluster in which another database uses an extension that the worker lacks', () => {
  const ID = '20260301_120000_incremental'
  beforeAll(async () => {
    await source.cluster.query('create database shop template postgres strategy file_copy')
    await source.cluster.query(
      `create extension citext; create table customers (email citext primary key); insert into customers values ('ana'), ('ben');
       update pg_extension set extname = 'abandoned' where extname = 'citext';
       update pg_proc set probin = '$libdir/abandoned' where probin like '%citext'`,
      'shop',
    )
    const { versions } = await source.driver.preflight(quiet())
    await catalog.publishManifest({ ...(await source.take(ID, 'incremental')), versions })
    await source.cluster.query('drop database shop')
  })

  test('lists that extension as needed', async () => {
    const { points } = await catalog.scan()
    expect(points.find(({ id }) => id === ID)?.needs?.extensions).toContain('abandoned')
  })

  test('is not marked as failed', async () => {
    expect(await runVerification(ID, 'full')).toMatchObject({
      code: 'TOOL_MISSING',
      message: expect.stringContaining('library abandoned'),
    })
    expect(await catalog.listVerifications('orders', ID)).toEqual([])
  })

  test('is marked as failed if another check fails too', async () => {
    const verify: typeof source.driver.verify = (context, manifest, target, options) =>
      source.driver.verify(context, manifest, target, {
        ...options,
        checks: [{ name: 'has orders', sql: 'select false' }],
      })
    expect(await runVerification(ID, 'full', { ...source.driver, verify })).toMatchObject({ code: 'VERIFY_FAILED' })
    expect(await failed(ID)).toEqual(['has orders', 'amcheck'])
  })
})

test('the result of a verification names an extension that was not checked', async () => {
  const check = {
    id: 'extension',
    name: 'extension pgq (not checked)',
    ok: true,
    expected: 'usable',
    actual: 'it has no probe',
    isSkipped: true,
  }
  const drive = { restore: async () => ({ target: {} }), verify: async () => [check], destroy: async () => {} }
  expect(await runVerification(OTHER, 'restore', drive)).toMatchObject({
    ok: true,
    notes: [`${check.name}: ${check.actual}`],
  })
})
