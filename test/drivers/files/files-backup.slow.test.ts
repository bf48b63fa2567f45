/**
 * Tests that a files backup reproduces the tree, applies the filters, and reports files that change while they are
 * read.
 */
import { execFileSync } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { appendFileSync, createReadStream, rmSync, truncateSync, writeFileSync } from 'node:fs'
import { chmod, link, readFile, rm, utimes, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { blake3 } from '@napi-rs/blake-hash'
import { beforeEach, describe, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Progress } from '../../../src/core/progress.ts'
import { type TreeEntry, readEntries } from '../../../src/drivers/files/tree-index.ts'
import { toText, toFsPath } from '../../../src/drivers/files/paths.ts'
import { getIndexPath, getTreePath } from '../../../src/drivers/files/extract.ts'
import { SELECT_ALL, walkTree } from '../../../src/drivers/files/selection.ts'
import { parseTarMessages } from '../../../src/drivers/files/tar.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import { dir, driverOf, put, repository, root, useFolder } from '../../support/files/in-place.ts'
import { describeTree, fillTree } from '../../support/files/tree.ts'

useFolder()
const take = (more: object = {}, context = contextFor()) =>
  takePoint(driverOf(more), repository, nextRequest(), context)

async function restored(manifest: Manifest): Promise<string> {
  const into = join(dir, 'restored')
  const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  const { target } = await driverOf().restore(contextFor(), manifest, source, { dir: into })
  expect(failures(await driverOf().verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))).toEqual([])
  return getTreePath(into)
}

async function indexOf(manifest: Manifest): Promise<TreeEntry[]> {
  await restored(manifest)
  return restoredIndex()
}
const restoredIndex = () => collect(readEntries(createReadStream(getIndexPath(join(dir, 'restored')))))
async function collect<T>(each: AsyncIterable<T>): Promise<T[]> {
  const all: T[] = []
  for await (const one of each) all.push(one)
  return all
}
/** Returns the paths in the backup, excluding folders. */
const storedIn = async (manifest: Manifest) =>
  (await indexOf(manifest)).filter(({ type }) => type !== 'folder').map(({ path }) => toText(path))

describe('a restored tree', () => {
  it('preserves binary names, modes, owners, times, links, sparse files and attributes', async () => {
    await fillTree(root)
    const before = await describeTree(root)
    const tree = await restored(await take())
    expect(await describeTree(tree)).toBe(before)

    const used = (folder: string) => Number(execFileSync('du', ['-sk', folder], { encoding: 'utf8' }).split('\t')[0])
    expect(used(join(root, 'sparse'))).toBeLessThan(1024)
    expect(used(join(tree, 'sparse'))).toBeLessThan(1024)

    // The index has the digest of each file, holes included.
    const files = (await restoredIndex()).filter(({ type }) => type === 'file')
    expect(files.length).toBeGreaterThan(10)
    for (const { path, blake3: digest, size } of files) {
      const content = await readFile(toFsPath(root, path))
      expect([toText(path), digest, size]).toEqual([toText(path), blake3(content).toString('hex'), content.length])
    }
  })

  it('is empty if the source folder was empty, and the backup has a warning', async () => {
    const manifest = await take()
    expect(manifest.warnings).toEqual([{ id: 'source-empty', message: 'there was no file to back up' }])
    expect(await describeTree(await restored(manifest))).toBe(await describeTree(root))
  })
})

describe('file selection', () => {
  beforeEach(async () => {
    for (const name of [
      'infra/compose.yml',
      'infra/deep/compose.yml',
      'schemas/a.json',
      'schemas/b/c.json',
      'app.yml',
      'new\nline/app.yml',
      'tmp/x',
      '.hidden/y',
    ])
      await put(name)
  })

  it.each([
    [
      {},
      [
        '.hidden/y',
        'app.yml',
        'infra/compose.yml',
        'infra/deep/compose.yml',
        'new\nline/app.yml',
        'schemas/a.json',
        'schemas/b/c.json',
        'tmp/x',
      ],
    ],
    [{ include: ['infra/*.yml', 'schemas'] }, ['infra/compose.yml', 'schemas/a.json', 'schemas/b/c.json']],
    [{ include: ['app.yml'] }, ['app.yml', 'new\nline/app.yml']],
    [{ include: ['/app.yml'] }, ['app.yml']],
    [{ include: ['**/app.yml'] }, ['app.yml', 'new\nline/app.yml']],
    [{ include: ['**/*.yml'], exclude: ['deep/', 'new*'] }, ['app.yml', 'infra/compose.yml']],
    [{ exclude: ['.hidden', 'infra/**', '*.json', '*line'] }, ['app.yml', 'tmp/x']],
  ])('selects the expected files for %j', async (config, names) => {
    expect(await storedIn(await take(config))).toEqual(names)
  })

  it('warns about an include pattern that matches nothing', async () => {
    expect((await take({ include: ['app.yml', 'apq.yml'] })).warnings).toEqual([
      { id: 'left-out', message: 'no file matches these include patterns: apq.yml' },
    ])
  })

  it('selects files by maxAge and minAge, with only their parent folders', async () => {
    await put('logs/old/a.log')
    await utimes(join(root, 'logs/old/a.log'), 1, Date.now() / 1000 - 3 * 86_400)
    await put('logs/new/b.log')
    const index = await indexOf(await take({ include: ['logs'], maxAge: '2d' }))
    expect(index.map(({ path }) => path)).toEqual(['.', 'logs', 'logs/new', 'logs/new/b.log'])
    expect(await storedIn(await take({ include: ['logs'], minAge: '2d' }))).toEqual(['logs/old/a.log'])
  })
})

describe('secrets', () => {
  const KEY = '-----BEGIN OPENSSH PRIVATE KEY-----\nb3BlbnNzaC1rZXktdjEA\n-----END OPENSSH PRIVATE KEY-----\n'
  const TOKEN = `ghp_${'a1B2'.repeat(9)}`

  it('are omitted by file name, while examples and public keys are stored', async () => {
    for (const name of [
      '.env',
      '.env.local',
      'a/server.key',
      'a/ca.pem',
      'id_ed25519',
      'secrets.yaml',
      '.aws/credentials',
    ])
      await put(name)
    for (const name of ['.env.example', 'env.production', 'id_ed25519.pub', 'id_map.json', '.env.d/file'])
      await put(name)
    const manifest = await take()
    expect(await storedIn(manifest)).toEqual([
      '.env.d/file',
      '.env.example',
      'env.production',
      'id_ed25519.pub',
      'id_map.json',
    ])
    expect(manifest.warnings).toEqual([])
    expect(manifest.omissions).toMatchObject([
      { cause: 'secret', count: 7, names: expect.arrayContaining(['.env', 'a/server.key']) },
    ])
  })

  it('are omitted by content, including hard links, and the manifest names the rule but not the secret', async () => {
    await put('deploy/notes.txt', `remember\n${KEY}`)
    await link(join(root, 'deploy/notes.txt'), join(root, 'deploy/other.txt'))
    await put('env.production', `DEBUG=0\nTOKEN=${TOKEN}\n`)
    await put('plain', 'nothing')
    const manifest = await take()
    expect(await storedIn(manifest)).toEqual(['plain'])
    expect(manifest.omissions).toMatchObject([
      { cause: 'secret', reason: 'contains a secret: private key', names: ['deploy/notes.txt', 'deploy/other.txt'] },
      { cause: 'secret', reason: 'contains a secret: GitHub token', names: ['env.production'] },
    ])
    expect(JSON.stringify(manifest)).not.toContain(TOKEN)
  })

  it('are stored if they match secrets.allow', async () => {
    await put('ca.pem', KEY)
    await put('keys/test.txt', KEY)
    await put('keys/deep/test.key', KEY)
    await put('other.txt', KEY)
    expect(await storedIn(await take({ secrets: { allow: ['ca.pem', 'keys/'] } }))).toEqual([
      'ca.pem',
      'keys/deep/test.key',
      'keys/test.txt',
    ])
  })

  it('are detected deep inside a file that is too large to buffer', async () => {
    await put('a', 'before')
    await put('large.log', `${'x'.repeat(9 * 1024 * 1024)}${TOKEN}${'x'.repeat(100)}`)
    await put('larger.log', `${'y'.repeat(12 * 1024 * 1024)} ${TOKEN} `)
    await put('z', 'after')
    const manifest = await take()
    expect(await storedIn(manifest)).toEqual(['a', 'large.log', 'z'])
    expect(manifest.omissions).toMatchObject([{ reason: 'contains a secret: GitHub token', names: ['larger.log'] }])
    const left: string[] = []
    for await (const { key } of repository.store.pendingUploads('')) left.push(key)
    expect(left).toEqual([])
  })
})

describe('a tree that changes while it is read', () => {
  /** Returns a context that calls `act` synchronously once `bytes` bytes are stored, before reading continues. */
  const meanwhile = (bytes: number, act: () => void) => {
    let acted = false
    const context = contextFor()
    const onProgress = (progress: Progress) => {
      if (acted || progress.phase !== 'tree.tar/000001' || (progress.bytes ?? 0) < bytes) return
      acted = true
      act()
    }
    return { ...context, onProgress }
  }
  const MB = 1024 * 1024
  /** Writes an incompressible file, so that tar never reads far ahead of the stored bytes. */
  const large = (name: string, bytes: number) => writeFile(join(root, name), randomBytes(bytes))

  it('records files that vanished as omissions', async () => {
    await large('large', 40 * MB)
    await put('z1')
    await put('z2/in')
    const context = meanwhile(5 * MB, () => {
      rmSync(join(root, 'z2'), { recursive: true })
      rmSync(join(root, 'z1'))
    })
    const manifest = await take({}, context)
    expect(manifest.omissions).toMatchObject([{ cause: 'vanished', names: ['z1', 'z2', 'z2/in'] }])
    expect(await storedIn(manifest)).toEqual(['large'])
  })

  it.each([
    ['shorter', () => truncateSync(join(root, 'lar\nge'), 30 * MB), 40 * MB],
    ['longer', () => appendFileSync(join(root, 'lar\nge'), 'more'), 40 * MB],
  ])('warns about a file that became %s, and indexes the stored size', async (_, act, size) => {
    await large('lar\nge', 40 * MB)
    const manifest = await take({}, meanwhile(5 * MB, act))
    expect(manifest.warnings).toEqual([
      {
        id: 'source-changed',
        message: 'these files changed while they were read, and may be inconsistent: "lar\\nge"',
      },
    ])
    const [, stored] = await indexOf(manifest)
    expect(stored?.size).toBe(size)
  })
})

describe('a tree that cannot be read completely', () => {
  // Root bypasses file permissions, so the action runs as nobody.
  const asNobody = async (act: () => Promise<unknown>) => {
    for (const folder of [dir, repository.dir]) await chmod(folder, 0o777)
    process.seteuid?.('nobody')
    try {
      return await act()
    } finally {
      process.seteuid?.(0)
    }
  }

  it.runIf(process.getuid?.() === 0)('fails the backup and names the folder if a folder is unreadable', async () => {
    await put('closed/file')
    await chmod(join(root, 'closed'), 0o700)
    const failure = await asNobody(() => collect(walkTree(root, SELECT_ALL)).catch((error: unknown) => error))
    expect(failure).toMatchObject({
      code: 'SOURCE_UNFIT',
      object: join(root, 'closed'),
      next: expect.stringContaining('exclude'),
    })
  })

  it('fails the backup and names the file if tar cannot read it', () => {
    const stderr =
      '/usr/bin/tar: a b: Cannot open: Permission denied\ntar: Exiting with failure status due to previous errors\n'
    expect(() => parseTarMessages({ exitCode: 2, stderr, truncated: false }, '/srv')).toThrow(
      'Cannot read /srv/a b: Permission denied',
    )
    expect(() =>
      parseTarMessages(
        { exitCode: 2, stderr: 'tar: x: Read error at byte 0: Input/output error\n', truncated: false },
        '/srv',
      ),
    ).toThrow('Input/output')
  })

  it('fails the backup with SOURCE_UNREACHABLE if the root is missing', async () => {
    await rm(root, { recursive: true })
    await expect(take()).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE', object: root })
  })
})

it('refuses to restore an archive that does not match the index', async () => {
  await put('a', 'one')
  const first = await take()
  await put('a', 'two')
  const second = await take()
  const mixed = [first, second].map(({ artifacts }, at) => artifacts[at]).filter((artifact) => artifact !== undefined)
  const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  const restoring = driverOf().restore(contextFor(), { ...second, artifacts: mixed }, source, {
    dir: join(dir, 'mixed'),
  })
  await expect(restoring).rejects.toMatchObject({
    code: 'INTEGRITY',
    message: expect.stringContaining('a in the archive differs from the index'),
  })
})

it('writes the index as JSON lines with the path, type, mode, size and digest of each file', async () => {
  await put('a b', 'abc')
  const manifest = await take()
  await restored(manifest)
  const lines = (await readFile(getIndexPath(join(dir, 'restored')), 'utf8')).trim().split('\n')
  expect(lines.map((line) => JSON.parse(line))).toMatchObject([
    { path: '.', type: 'folder' },
    // The known BLAKE3 digest of `abc`.
    {
      path: 'a b',
      type: 'file',
      mode: '0644',
      size: 3,
      blake3: '6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85',
    },
  ])
})

it('keeps hard links between files that different runs of tar read', async () => {
  for (let number = 0; number < 4100; number++) writeFileSync(join(root, `f${number}`), '')
  await link(join(root, 'f0'), join(root, 'z'))
  const index = await indexOf(await take())
  expect([index.length, index.at(-1)]).toMatchObject([4102, { path: 'z', type: 'hard link', target: 'f0' }])
})
