/** Tests the expiry of restored instances that have no server. The driver and the Temporal client are stand-ins. */
import { existsSync } from 'node:fs'
import { appendFile, type FileHandle, mkdir, mkdtemp, open, rm, utimes, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import {
  listInstanceRecords,
  readInstanceRecord,
  recordInstance,
  writeInstanceRecord,
} from '../../../../activities/restore/instance-records.ts'
import { expireInstances } from '../../../../activities/restore/instances.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { INSTANCE_RECORD_FILE } from '../../../../src/driver-kit/scratch-dir.ts'
import { run } from '../../../../src/util/process/run.ts'

/** Creates an overdue instance with one file. `duringQuery` runs while the expiry waits for Temporal. */
async function createInstance(duringQuery = async (_file: string) => {}) {
  const root = await mkdtemp(join(tmpdir(), 'expiry-'))
  onTestFinished(() => rm(root, { recursive: true }))
  const instance = 'restore-1'
  const dir = join(root, instance)
  const file = join(dir, 'data', 'shop.db')
  await mkdir(join(dir, 'data'), { recursive: true })
  await writeFile(file, 'restored')
  const at = new Date(0).toISOString()
  await writeInstanceRecord({
    source: 'shop',
    instance,
    dir,
    recoveryPoint: 'id',
    connect: file,
    createdAt: at,
    expiresAt: at,
    serverNames: [],
    repositoryId: 'ours',
  })
  const services = {
    config: { sources: { shop: { driver: 'sqlite', repository: 'hot' } }, repositories: { hot: { id: 'ours' } } },
    scratchRoot: () => root,
    repositoryDriver: async () => ({ destroy: () => rm(dir, { recursive: true }) }),
    client: { connection: { withDeadline: () => duringQuery(file).then(() => false) } },
  } as unknown as Services
  return { dir, file, services, expire: () => expireInstances(services, [undefined]) }
}

it('removes an instance only after its files are closed', async () => {
  const { dir, file, expire } = await createInstance()
  const handle = await open(file)
  await expire().finally(() => handle.close())
  expect(existsSync(file)).toBe(true)
  await expire()
  expect(existsSync(dir)).toBe(false)
})

it('neither lists nor removes the instance of another installation with a source of the same name', async () => {
  const { file, services } = await createInstance()
  const other = { ...services, config: { ...services.config, repositories: { hot: { id: 'theirs' } } } }
  expect(await listInstanceRecords(services, [undefined])).toHaveLength(1)
  expect(await listInstanceRecords(other as unknown as Services, [undefined])).toEqual([])
  await expireInstances(other as unknown as Services, [undefined])
  expect(existsSync(file)).toBe(true)
})

it('does not remove an instance that was opened during the check', async () => {
  let handle: FileHandle | undefined
  const { file, expire } = await createInstance(async (path) => {
    handle = await open(path)
  })
  await expire().finally(() => handle?.close())
  expect(existsSync(file)).toBe(true)
})

it('keeps an instance whose files were changed after the restore', async () => {
  const { dir, file, expire } = await createInstance()
  // File times are coarse, so the restore is moved into the past.
  await utimes(join(dir, INSTANCE_RECORD_FILE), 1, 1)
  await appendFile(file, ' and changed')
  await expire()
  expect(await readInstanceRecord(dir)).toMatchObject({ keptBecause: 'its files were changed after the restore' })
})

it('locks the instance against other workers while it decides', async () => {
  let exitCode: number | undefined
  const { dir, expire } = await createInstance(async () => {
    exitCode = (await run({ program: 'flock', args: ['--nonblock', dir, 'true'] }, { accept: [0, 1] })).exitCode
  })
  await expire()
  expect([exitCode, existsSync(dir)]).toEqual([1, false])
})

it('expires an instance with data on another server only if instanceExpiry is set', async () => {
  const { dir, services } = await createInstance()
  const target = { kind: 'scratch', dir, connection: 'http://qdrant', database: 'shop', hasExternalData: true } as const
  const record = () => recordInstance(services, target, { source: 'shop', recoveryPoint: 'id' })
  expect((await record()).expiresAt).toBeUndefined()
  expect(await readInstanceRecord(dir)).toMatchObject({ keptBecause: 'Holdfast cannot detect changes to it' })
  Object.assign(services.config.sources, { shop: { driver: 'qdrant', instanceExpiry: '1h' } })
  expect((await record()).expiresAt).toBeDefined()
})
