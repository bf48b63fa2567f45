import { randomBytes } from 'node:crypto'
import { mkdir, mkdtemp, readdir, readFile, rm, stat, utimes, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { resolveRetentionRules } from '../../../src/config/merge-retention-settings.ts'
import { sourceSchema } from '../../../src/config/schema.ts'
import { type Artifact, listStoredObjects, type Manifest } from '../../../src/core/records/schemas.ts'
import { digestOfFile } from '../../../src/util/filesystem/digest.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { commandOf } from '../../support/format.ts'
import { LDB, ldb, makeStore, type Store } from '../../support/rocksdb.ts'

let repository: Repository
let store: Store
let scratch: string
/** A full recovery point of the store in its initial state. */
let full: Manifest
beforeAll(async () => {
  repository = await openRepository()
  store = await makeStore()
  full = await take().finally(() => store.remove())
})
afterAll(() => rm(repository.dir, { recursive: true, force: true }))
beforeEach(async () => {
  store = await makeStore()
  scratch = await mkdtemp(join(tmpdir(), 'holdfast-scratch-'))
})
afterEach(async () => {
  await store.remove()
  await rm(scratch, { recursive: true, force: true })
})
const source = (signal?: AbortSignal) =>
  createArtifactSource({ store: repository.store, identityFile: repository.identity.file, ...(signal && { signal }) })
const take = async (more: object = {}, base?: Manifest) =>
  takePoint(store.driver(more), repository, { ...nextRequest(), ...(base && { base, kind: 'incremental' as const }) })
const restored = async (manifest: Manifest, more: object = {}) => {
  const driver = store.driver(more)
  const dir = join(scratch, 'copy')
  return { driver, dir, ...(await driver.restore(contextFor(), manifest, source(), { dir })) }
}
const restoreAndVerify = async (
  manifest: Manifest,
  more: object = {},
  depth: 'restore' | 'full' = 'full',
  checks: { name: string }[] = [],
) => {
  const { driver, target } = await restored(manifest, more)
  return driver.verify(contextFor(), manifest, target, { depth, checks })
}
const largestOf = ({ artifacts }: Manifest) =>
  artifacts.toSorted((a, b) => (b.plainBytes ?? 0) - (a.plainBytes ?? 0))[0] as Artifact
const uploadedParts = ({ id, artifacts }: Manifest) =>
  artifacts.filter(({ key }) => key.includes(`/${id}/`)).map(({ part }) => part)

describe('an incremental RocksDB backup', () => {
  it('uploads only content that its base lacks, and restores completely', async () => {
    await store.put('k2', 'v2')
    const contents = await store.contents()
    const next = await take({}, full)
    expect(uploadedParts(next).filter((part) => part.endsWith('.sst')).length).toBeLessThan(
      next.artifacts.filter(({ role }) => role === 'sst').length,
    )
    // The full backup is of another copy of the store, so the file is found by its content.
    expect(next.artifacts).toContainEqual(largestOf(full))
    expect(next.storedBytes).toBeLessThan(full.storedBytes / 2)
    const { target } = await restored(next)
    expect(await store.contents(target.connection)).toBe(contents)
    expect(failures(await restoreAndVerify(next))).toEqual([])
  })

  it('reads an SST file of its full backup only if it was modified, and records the checksum of the whole directory', async () => {
    const { part, plainBytes } = largestOf(full)
    const path = join(store.path, part)
    await utimes(path, 1e9, 1e9)
    const base = await take()
    // Only a backup that reads the file can see this change, which is not in the file's last 64 KiB.
    expect(plainBytes).toBeGreaterThan(100_000)
    await writeFile(path, (await readFile(path)).fill(0, 10_000, 10_100))
    const modified = await take({}, base)
    expect(largestOf(modified).contentBlake3).toBe(await digestOfFile(path))
    await utimes(path, 1e9, 1e9)
    const unread = await take({}, base)
    expect(largestOf(unread)).toEqual(largestOf(base))
    expect(failures(await restoreAndVerify(unread))).toEqual([])
  })

  it('stores the files of a recreated store that have the same names, sizes, inodes and modification times', async () => {
    const path = join(store.dir, 'recreated')
    await mkdir(path)
    const recreate = async (value: string) => {
      const origin = join(store.dir, value)
      await ldb(origin, '--create_if_missing', 'put', 'key', value)
      await ldb(origin, 'compact')
      const identities: string[] = []
      for (const name of await readdir(origin)) {
        // Overwriting a file keeps its inode.
        await writeFile(join(path, name), await readFile(join(origin, name)))
        await utimes(join(path, name), 1e9, 1e9)
        const { size, ino } = await stat(join(path, name))
        if (name.endsWith('.sst')) identities.push(`${name} ${size} ${ino}`)
      }
      return identities
    }
    const identities = await recreate('old')
    const base = await take({ path })
    expect(identities).toHaveLength(1)
    expect(await recreate('new')).toEqual(identities)
    const { target } = await restored(await take({ path }, base))
    expect(await ldb(target.connection, 'get', 'key')).toBe('new\n')
  })

  it('does not compress a blob file that is incompressible', async () => {
    await writeFile(join(store.path, '000999.blob'), randomBytes(100_000))
    const manifest = await take({ checkpoint: { command: ['cp', '-r', '{path}', '{checkpoint}'] } }, full)
    expect(manifest.artifacts.find(({ role }) => role === 'blob')?.compression).toBe('none')
    expect(largestOf(full).compression).toBe('zstd')
    expect(failures(await restoreAndVerify(manifest))).toEqual([])
  })
})

describe('RocksDB verification', () => {
  it('opens the restored store read-only and reads every key of every column family', async () => {
    expect(await restoreAndVerify(full, {}, 'restore')).toMatchObject([
      { name: 'files', ok: true },
      { name: 'opens read-only', ok: true, actual: 'column families default, users' },
      { name: 'column family default', ok: true, actual: "about 2001 keys (RocksDB's estimate)" },
      { name: 'all of default', ok: true, actual: '2001 keys read' },
      { name: 'column family users', ok: true },
      { name: 'all of users', ok: true, actual: '1 keys read' },
    ])
  })

  it('detects a flipped byte by reading the data, without comparing digests', async () => {
    const { driver, target } = await restored(full)
    const big = largestOf(full).part
    const bytes = await readFile(join(target.connection, big))
    bytes[50_000] = (bytes[50_000] ?? 0) ^ 0xff
    await writeFile(join(target.connection, big), bytes)
    const red = failures(await driver.verify(contextFor(), full, target, { depth: 'restore', checks: [] }))
    expect(red).toMatchObject([{ name: 'all of default', actual: expect.stringContaining('Corruption') }])
  })

  it('counts a key that contains newlines once', async () => {
    await ldb(store.path, '--key_hex', 'put', '0x0A0A0A', 'lines')
    const found = await restoreAndVerify(await take())
    expect(found.find(({ name }) => name === 'all of default')?.actual).toBe('2002 keys read')
  })

  it('reports a restored store that does not open or is missing', async () => {
    const { driver, target } = await restored(full)
    const ask = () => driver.verify(contextFor(), full, target, { depth: 'restore', checks: [] })
    const [lost = ''] = (await readdir(target.connection)).filter((name) => name.startsWith('MANIFEST'))
    await rm(join(target.connection, lost))
    expect(failures(await ask()).map(({ actual }) => actual)).toContainEqual(
      expect.stringContaining(`Failed to open backup database at ${target.connection}`),
    )
    await rm(target.connection, { recursive: true })
    expect(failures(await ask())).toMatchObject([
      { name: 'folder', actual: `Backup directory not found: ${target.connection}` },
    ])
  })

  it('names a modified file and a file that is not in the backup', async () => {
    const { driver, target } = await restored(full)
    const files = async (depth: 'restore' | 'full') =>
      (await driver.verify(contextFor(), full, target, { depth, checks: [] })).find(({ name }) => name === 'files')
    const log = full.artifacts.find(({ role }) => role === 'current')?.part ?? ''
    const text = await readFile(join(target.connection, log), 'utf8')
    await writeFile(join(target.connection, log), text.toLowerCase())
    expect(await files('full')).toMatchObject({ ok: false, actual: `the contents of ${log} differ` })
    await writeFile(join(target.connection, log), text)
    await writeFile(join(target.connection, 'added'), 'x')
    expect(await files('restore')).toMatchObject({ ok: false, actual: 'added is not in the backup' })
  })

  it('runs a user-defined command on a temporary writable copy, and removes that copy', async () => {
    const { driver, target } = await restored(full)
    const write = ['sh', '-c', '"$0" --db="$1" put written by-the-user && "$0" --db="$1" get written', LDB, '{path}']
    const checks = [
      { name: 'writes', run: write },
      { name: 'binary', get: '0x6B31', equals: '0x7631' },
    ]
    for (let round = 1; round <= 2; round += 1)
      expect(failures(await driver.verify(contextFor(), full, target, { depth: 'full', checks }))).toEqual([])
    expect((await readdir(join(scratch, 'copy'))).sort()).toEqual(['.holdfast-scratch', 'data'])
  })

  it('uses openCheck to open the store if it is configured', async () => {
    expect(
      (await restoreAndVerify(full, { openCheck: ['test', '-f', '{path}/CURRENT'] })).map(({ name, ok }) => [name, ok]),
    ).toContainEqual(['opens', true])
    expect(failures(await restoreAndVerify(full, { openCheck: ['false'] }))).toMatchObject([{ name: 'opens' }])
  })

  it('fails if a required column family is missing', async () => {
    const red = failures(await restoreAndVerify(full, { columnFamilies: ['orders'] }))
    expect(red).toMatchObject([{ name: 'opens read-only', expected: 'column families default, orders, users' }])
  })
})

describe('a RocksDB restore to a new path', () => {
  const into = () => join(store.dir, 'other', 'restored')
  const restoreInto = async (manifest: Manifest, context = contextFor()) =>
    store.driver().restore(context, manifest, source(context.signal), {
      dir: join(scratch, 'restore-1'),
      options: { into: into() },
    })

  it('creates the store with mode 0700, leaves the live store unchanged, and survives scratch cleanup', async () => {
    const before = await store.contents()
    await store.put('k1', 'changed')
    const { target } = await restoreInto(full)
    expect(target).toMatchObject({ kind: 'new-instance', connection: into() })
    await store.driver().destroy({ dir: join(scratch, 'restore-1') })
    expect(await store.contents(into())).toBe(before)
    expect((await stat(into())).mode & 0o777).toBe(0o700)
    expect(await ldb(store.path, 'get', 'k1')).toContain('changed')
    expect(await readdir(scratch)).toEqual([])
  })

  it('accepts an empty directory and refuses a non-empty one', async () => {
    await mkdir(into(), { recursive: true })
    await restoreInto(full)
    await expect(restoreInto(full)).rejects.toMatchObject({ code: 'INPUT_INVALID', object: into() })
  })

  it('leaves no files if it is cancelled', async () => {
    await expect(
      restoreInto(
        full,
        contextFor((_, count) => count === 3),
      ),
    ).rejects.toMatchObject({ code: 'CANCELLED' })
    expect(await readdir(join(store.dir, 'other'))).toEqual([])
    expect(await readdir(scratch)).toEqual([])
  })
})

it('a restore downloads several files concurrently and is complete', async () => {
  const real = source()
  const begun: string[] = []
  const toFile: typeof real.toFile = async (artifact, path) => {
    begun.push(artifact.part)
    await until(() => begun.length > 1, { label: 'a second file beside the first', timeoutMs: 60_000 })
    await real.toFile(artifact, path)
  }
  const { target } = await store
    .driver()
    .restore(contextFor(), full, { ...real, toFile }, { dir: join(scratch, 'copy') })
  expect(await store.contents(target.connection)).toBe(await store.contents())
})

it('a backup fails if the checkpoint contains a symlink, whose target would not be backed up', async () => {
  const call = [
    'sh',
    '-c',
    '"$0" --db="$1" checkpoint --checkpoint_dir="$2" && ln -s /etc/passwd "$2/link"',
    LDB,
    '{path}',
    '{checkpoint}',
  ]
  await expect(take({ checkpoint: { command: call } })).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
    object: expect.stringMatching(/link$/),
  })
  expect((await readdir(store.dir)).filter((name) => name !== 'store')).toEqual([])
})

it('a restore refuses a part whose name escapes the target directory', async () => {
  const evil = structuredClone(full)
  Object.assign(evil.artifacts[0] ?? {}, { part: '../../evil' })
  await expect(restored(evil)).rejects.toMatchObject({ code: 'INTEGRITY', object: '../../evil' })
})

it('a restore refuses a scratch directory with unrelated files and does not modify them', async () => {
  await mkdir(join(scratch, 'copy'))
  await writeFile(join(scratch, 'copy', 'precious'), 'x')
  await expect(restored(full)).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
  expect(await readFile(join(scratch, 'copy', 'precious'), 'utf8')).toBe('x')
})

it('a restore refuses a point-in-time target', async () => {
  const driver = store.driver()
  const to = { time: '2026-01-15T12:00:00Z' }
  await expect(driver.restore(contextFor(), full, source(), { dir: scratch, to })).rejects.toMatchObject({
    code: 'TARGET_OUT_OF_RANGE',
  })
})

const readme = await readFile('docs/drivers/rocksdb.md', 'utf8')
const block = (language: string) => new RegExp(`\`\`\`${language}\n([^]*?)\`\`\``).exec(readme)?.[1] ?? ''

describe('the RocksDB README', () => {
  it('shows a valid configuration with the documented defaults', () => {
    const { sources } = parse(block('yaml')) as { sources: Record<string, unknown> }
    const source = sourceSchema.parse(sources['meridian'])
    expect(source).toMatchObject({ driver: 'rocksdb', autoVerify: true, freshness: '48h', sizeLimit: '100GB' })
    expect(resolveRetentionRules(source, 'hot').kinds).toMatchObject({
      scheduled: { keepLast: 7 },
      incremental: { keepLast: 10 },
    })
  })

  it('is right that keepLast of a schedule overrides the default retention', () => {
    const source = store.config({ schedules: { incremental: { calendar: 'hourly', keepLast: 5 } } })
    expect(resolveRetentionRules(source, 'hot').kinds).toMatchObject({
      scheduled: { keepLast: 7 },
      incremental: { keepLast: 5 },
    })
  })

  it('has a script that restores an incremental recovery point manually', async () => {
    await store.put('k2', 'v2')
    const manifest = await take({}, full)
    for (const { key } of listStoredObjects(manifest)) {
      await mkdir(dirname(join(scratch, key)), { recursive: true })
      await writeFile(join(scratch, key), await repository.store.get(key))
    }
    const cwd = join(scratch, 'holdfast/v1/orders', manifest.id)
    await writeFile(join(cwd, 'manifest.json'), JSON.stringify(manifest))
    await writeFile(join(cwd, 'identity.txt'), await readFile(repository.identity.file))
    const { stdout } = await run({
      program: 'sh',
      args: ['-e', '-c', `${await commandOf('unpack')}${block('sh')}`],
      cwd,
    })
    expect(stdout).toContain('{default, users}')
    expect(await store.contents(join(cwd, 'plain'))).toBe(await store.contents())
  })

  it('describes how the checksum of the whole directory is computed', async () => {
    const { Blake3Hasher } = await import('@napi-rs/blake-hash')
    // The output format of b3sum: digest, two spaces, file name.
    const lines = full.artifacts
      .map(({ part, contentBlake3 }) => `${contentBlake3}  ${part}\n`)
      .sort((a, b) => (a.slice(66) < b.slice(66) ? -1 : 1))
    expect(full.inventory?.['folder']?.['checksum']).toBe(new Blake3Hasher().update(lines.join('')).digest('hex'))
  })
})

const driver = (...command: string[]) => store.driver({ storeVersion: { name: 'meridian', command } })
const preflightWithVersionCommand = (...command: string[]) => driver(...command).preflight(contextFor())

describe('storeVersion', () => {
  it('is read at each backup and recorded in the manifest with the ldb version', async () => {
    const { versions } = await takePoint(driver('echo', 'meridian 0.1.0'), repository, nextRequest())
    expect(versions).toEqual({ meridian: '0.1.0', ldb: expect.stringMatching(/^\d+\./) })
    expect((await preflightWithVersionCommand('echo', 'meridian 0.2.0')).versions['meridian']).toBe('0.2.0')
  })

  it.each([
    ['meridian v1.2.3-rc1+4f1d', '1.2.3-rc1+4f1d'],
    ['\\n  nightly of Monday\\nmore', 'nightly of Monday'],
  ])('parses the output %j as %j', async (said, version) => {
    expect((await preflightWithVersionCommand('printf', said)).versions['meridian']).toBe(version)
  })

  it('substitutes the store path in its command', async () => {
    expect(
      (await preflightWithVersionCommand('sh', '-c', 'test -f "$0/CURRENT" && echo 3.1', '{path}')).versions[
        'meridian'
      ],
    ).toBe('3.1')
  })

  it.each([
    ['fails', ['false']],
    ['says nothing', ['true']],
    ['is not there', ['/no/such/program']],
  ])('only causes a preflight warning if its command %s', async (_, command) => {
    const { versions, checks } = await preflightWithVersionCommand(...command)
    expect(Object.keys(versions)).toEqual(['ldb'])
    expect(checks.filter(({ ok }) => !ok)).toEqual([
      expect.objectContaining({
        name: 'version of meridian',
        required: false,
        next: expect.stringContaining('storeVersion.command'),
      }),
    ])
  })

  it('is omitted from the manifest if its command fails', async () => {
    expect((await takePoint(driver('false'), repository, nextRequest())).versions).not.toHaveProperty('meridian')
  })

  it('rejects the reserved name ldb', () => {
    expect(() => store.config({ storeVersion: { name: 'ldb', command: ['true'] } })).toThrow(/not ldb/)
  })
})
