/** Writers refuse a repository whose ID is missing or different; readers do not need the ID. */
import { randomUUID } from 'node:crypto'
import { existsSync } from 'node:fs'
import { chmod, cp, mkdir, mkdtemp, readdir, readFile, rename, rm, stat, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { createBackupActivities } from '../../../../activities/backup/backup.ts'
import { createReplicationActivities } from '../../../../activities/replicas/replicate.ts'
import { createKeyActivities } from '../../../../activities/keys/check-and-rotate.ts'
import { createRetentionActivities } from '../../../../activities/retention/prune-and-hold-points.ts'
import { initFolderRepository, initRepositories } from '../../../../scripts/toolbox/repositories.ts'
import { createProgram } from '../../../../src/cli/program.ts'
import { loadConfig } from '../../../../src/config/load.ts'
import { computeCrc32, readObject, type Store } from '../../../../src/repository/stores/store.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { openStore } from '../../../../src/repository/stores/open.ts'
import { encodeRepositoryId, guardWrites, REPOSITORY_ID_KEY } from '../../../../src/repository/stores/repository-id.ts'
import { describeLostState } from '../../../../src/monitoring/status/lost-state.ts'
import { createServices, openServices } from '../../../../workers/services.ts'
import { inActivity } from '../../../support/activity.ts'
import { type ArchiveUnderTest, createArchive } from '../../../support/archive.ts'
import { SIGNING } from '../../../support/catalog.ts'
import { catchStreams } from '../../../support/cli-streams.ts'

const SEGMENT = '000000010000000000000003'
const BODY = Buffer.from('body')
const REFUSED = { code: 'REPOSITORY_MISMATCH', retryable: false }

let archive: ArchiveUnderTest
let dir: string
let hot: string
let configFile: string
beforeAll(async () => {
  archive = await createArchive()
})
afterAll(() => archive.destroy())
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-repository-id-'))
  hot = join(dir, 'hot')
  configFile = join(dir, 'holdfast.yaml')
  await writeFile(join(dir, 'signing.pem'), SIGNING.privateKeyPem, { mode: 0o600 })
  await writeConfig('  hot:   # a comment\n    type: folder\n    path: hot\n  dr: { type: folder, path: dr }')
})
afterEach(() => rm(dir, { recursive: true, force: true }))

const writeConfig = (repositories: string) =>
  writeFile(
    configFile,
    `repositories:
${repositories}
encryption: { recipients: [${archive.identity.recipient}], identityFile: ${archive.identity.file} }
signing: { keyId: ${SIGNING.keyId}, privateKeyFile: signing.pem, publicKeys: { ${SIGNING.keyId}: "${SIGNING.publicKey}" } }
sources:
  orders: { driver: files, root: /srv/orders, repository: hot, replicas: [dr] }
  cluster: { driver: postgres-physical, connection: "host=/none", repository: hot, host: db1, stanza: s, pgbackrestConfig: /none }
archives: { shop: { repository: hot } }
`,
  )

async function holdfast(...args: string[]) {
  const streams = catchStreams()
  const unused = async () => {}
  const code = await createProgram({ serve: unused, up: unused, openServices }, streams).run([
    '--config',
    configFile,
    ...args,
  ])
  return { code, output: streams.stdout + streams.stderr }
}

const push = async (name = SEGMENT) => holdfast('wal', 'push', 'shop', await archive.file(name))
const configuredId = async (name = 'hot') => (await loadConfig(configFile)).repositories[name]?.id
const filesIn = async (path: string) =>
  existsSync(path) ? (await readdir(path, { recursive: true })).sort() : undefined

async function replaceDisk(path: string, createReplacement: (path: string) => Promise<unknown>): Promise<void> {
  await rename(path, `${path}-disk`)
  await createReplacement(path)
}

describe.each([
  ['an empty mount point', (path: string) => mkdir(path)],
  ['another repository', initFolderRepository],
  ['a missing folder', async () => {}],
])('if the disk is replaced by %s', (_, createReplacement) => {
  it('an open store refuses every change, and writes again once the disk is back', async () => {
    const store = await openStore('hot', await initFolderRepository(hot))
    const upload = await store.startUpload('large')
    await upload.part(1, BODY)
    await replaceDisk(hot, createReplacement)
    const before = await filesIn(hot)
    await expect(store.put('small', BODY, { ifAbsent: true })).rejects.toMatchObject(REFUSED)
    await expect(store.startUpload('other')).rejects.toMatchObject(REFUSED)
    await expect(upload.complete({ size: BODY.length, crc32: computeCrc32(BODY) })).rejects.toMatchObject(REFUSED)
    await expect(store.abortUpload(upload)).rejects.toMatchObject(REFUSED)
    await expect(store.delete(REPOSITORY_ID_KEY)).rejects.toMatchObject(REFUSED)
    expect(await filesIn(hot)).toEqual(before)

    await rm(hot, { recursive: true, force: true })
    await rename(`${hot}-disk`, hot)
    expect(await store.put('small', BODY, { ifAbsent: true })).toBe('created')
  })

  it('wal push, wal prune and doctor fail, and write nothing', async () => {
    await initRepositories(configFile)
    expect(await push()).toMatchObject({ code: 0 })
    expect(await holdfast('doctor', '--only', 'repositories')).toMatchObject({ code: 0 })
    await replaceDisk(hot, createReplacement)
    const before = await filesIn(hot)
    for (const result of [
      await push(),
      await holdfast('wal', 'prune', 'shop', SEGMENT),
      await holdfast('doctor', '--only', 'repositories'),
    ]) {
      expect(result.code).not.toBe(0)
      expect(result.output).toMatch(/mount (its|the) disk/)
    }
    expect(await filesIn(hot)).toEqual(before)
  })

  it('a running worker refuses backups, retention, WAL expiry, key rotation and copies', async () => {
    const services = createServices(await loadConfig(await initRepositories(configFile)), {} as never)
    await Promise.all([services.catalog('hot'), services.catalog('dr')])
    const { reserveId } = createBackupActivities(services)
    const { planRetention, expireArchive } = createRetentionActivities(services)
    const expectRefusal = (object: string, activity: () => Promise<unknown>) =>
      expect(inActivity(activity)).rejects.toMatchObject({ ...REFUSED, object })

    await replaceDisk(join(dir, 'dr'), createReplacement)
    await expectRefusal('dr', () =>
      createReplicationActivities(services).planReplication({ source: 'orders', to: 'dr' }),
    )
    await expectRefusal('dr', () => planRetention({ source: 'orders', repository: 'dr' }))
    await expectRefusal('dr', () => createKeyActivities(services).rotateKeys({ source: 'orders', dryRun: false }))

    await replaceDisk(hot, createReplacement)
    for (const source of ['orders', 'cluster'])
      await expectRefusal('hot', () => reserveId({ source, kind: 'manual', at: new Date().toISOString() }))
    await expectRefusal('hot', () => planRetention({ source: 'orders' }))
    await expectRefusal('hot', () => expireArchive({ source: 'cluster', prunedIds: [], dryRun: false }))
  })
})

it('a write fails if the disk was unmounted between the check and the write', async () => {
  const [memory, id] = [createMemoryStore(), randomUUID()]
  await memory.put(REPOSITORY_ID_KEY, encodeRepositoryId(id), { ifAbsent: true })
  const unmounting: Store = {
    ...memory,
    put: (...args) => memory.delete(REPOSITORY_ID_KEY).then(() => memory.put(...args)),
  }
  const store = guardWrites(unmounting, { name: 'hot', id, canBeUnmounted: true })
  await expect(store.put('small', BODY, { ifAbsent: true })).rejects.toMatchObject(REFUSED)
})

it('a repository without its ID can be read, but wal push does not accept a segment that it already has', async () => {
  await initRepositories(configFile)
  const segment = await archive.file(SEGMENT)
  await holdfast('wal', 'push', 'shop', segment)
  await rm(join(hot, REPOSITORY_ID_KEY))
  expect(await holdfast('wal', 'fetch', 'shop', SEGMENT, join(dir, 'fetched'))).toMatchObject({ code: 0 })
  expect((await readFile(join(dir, 'fetched'))).equals(await readFile(segment))).toBe(true)
  expect(await holdfast('wal', 'push', 'shop', segment)).toMatchObject({
    code: 4,
    output: expect.stringContaining('has no repository ID'),
  })
})

describe('holdfast repository init', () => {
  it('creates the repository, adds only its ID to the configuration, and is idempotent', async () => {
    await mkdir(hot)
    await chmod(configFile, 0o640)
    const original = await readFile(configFile, 'utf8')
    expect(await push()).toMatchObject({ code: 4, output: expect.stringContaining('holdfast repository init hot') })
    for (const name of ['hot', 'dr', 'hot'])
      expect(await holdfast('repository', 'init', name)).toMatchObject({ code: 0 })
    const edited = await readFile(configFile, 'utf8')
    expect(
      edited.replace(`id: "${await configuredId()}"\n    `, '').replace(`id: "${await configuredId('dr')}", `, ''),
    ).toBe(original)
    expect((await stat(configFile)).mode & 0o777).toBe(0o640)
    // Another user, such as postgres, must be able to read the ID and to create the directories.
    expect(await filesIn(hot)).toEqual([REPOSITORY_ID_KEY])
    expect((await stat(join(hot, REPOSITORY_ID_KEY))).mode & 0o777).toBe(0o644)
    expect(await push()).toMatchObject({ code: 0 })
  })

  it('initializes the empty mount point of a configured repository only with --id', async () => {
    await initRepositories(configFile)
    await replaceDisk(hot, mkdir)
    expect(await holdfast('repository', 'init', 'hot')).toMatchObject({
      code: 4,
      output: expect.stringContaining('mount its disk'),
    })
    expect(await filesIn(hot)).toEqual([])
    expect(await holdfast('repository', 'init', 'hot', '--id', String(await configuredId()))).toMatchObject({ code: 0 })
    expect(await push()).toMatchObject({ code: 0 })
  })

  it('prints the ID and exits with 3 if it cannot edit the configuration', async () => {
    await writeConfig('  hot: &shared { type: folder, path: hot }\n  dr: *shared')
    const original = await readFile(configFile, 'utf8')
    const result = await holdfast('repository', 'init', 'hot')
    const { id } = await initFolderRepository(hot)
    expect(result).toMatchObject({ code: 3, output: expect.stringContaining(`  id: ${id}`) })
    expect(await readFile(configFile, 'utf8')).toBe(original)
  })
})

describe('holdfast repository attach', () => {
  it('connects a new installation to an existing repository, which init refuses to do', async () => {
    const existing = await initFolderRepository(join(dir, 'existing'))
    await initRepositories(configFile)
    await replaceDisk(hot, (path) => cp(existing.path, path, { recursive: true }))
    for (const result of [await push(), await holdfast('repository', 'init', 'hot')])
      expect(result).toMatchObject({ code: 4, output: expect.stringContaining('holdfast repository attach hot') })
    expect(await holdfast('repository', 'attach', 'hot')).toMatchObject({ code: 0 })
    expect(await configuredId()).toBe(existing.id)
    expect(await push()).toMatchObject({ code: 0 })
  })

  it('creates nothing if there is no repository', async () => {
    expect(await holdfast('repository', 'attach', 'hot')).toMatchObject({ code: 4 })
    expect(existsSync(hot)).toBe(false)
    expect(await configuredId()).toBeUndefined()
  })
})

it('holdfast init creates the repository that it configures', async () => {
  configFile = join(dir, 'new', 'holdfast.yaml')
  await holdfast('init', '--no-connection')
  const store = await openServices(await loadConfig(configFile)).store('hot')
  await store.put('small', BODY, { ifAbsent: true })
  expect(await readObject(store, 'small')).toEqual(BODY)
  expect(await configuredId()).toMatch(/^[0-9a-f-]{36}$/)
})

it('a loss of the Temporal state is reported if a repository is not mounted, but not in a new installation', async () => {
  for (const name of ['hot', 'dr']) await holdfast('repository', 'init', name)
  const config = await loadConfig(configFile)
  const services = openServices(config)
  expect(await describeLostState(services, config, 'temporal.db')).toBeUndefined()
  await replaceDisk(hot, (path) => mkdir(path))
  expect(await describeLostState(services, config, 'temporal.db')).toContain(
    'Temporal started empty. A repository is unavailable',
  )
  await services.close()
})
