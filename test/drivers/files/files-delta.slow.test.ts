/** Tests delta backups of a folder: which files they read, how much they store, and that they restore the same tree. */
import { execFileSync } from 'node:child_process'
import { createHash, randomBytes } from 'node:crypto'
import type { BigIntStats } from 'node:fs'
import { chmod, link, mkdir, open, readFile, rename, rm, stat, symlink, utimes, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { crc32 } from 'node:zlib'
import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { listStoredObjects, type Manifest } from '../../../src/core/records/schemas.ts'
import { getIdentity } from '../../../src/drivers/files/archive.ts'
import { SecretScanner } from '../../../src/drivers/files/secrets.ts'
import { SAMPLE_PERIOD } from '../../../src/drivers/files/timestamp-trust.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import { dir, driverOf, put, repository, root, source, useFolder } from '../../support/files/in-place.ts'
import { describeTree, fillTree, setAttribute, waitUntilSettled } from '../../support/files/tree.ts'

const MB = 1024 * 1024
const TOKEN = `ghp_${'a1B2'.repeat(9)}`
const TAR = execFileSync('sh', ['-c', 'command -v tar'], { encoding: 'utf8' }).trim()

useFolder()

/**
 * Wraps the real tar, to record the paths that it is asked to read, and to change the tree just before it starts. If
 * the sed script `replace` exists, it changes the contents that tar reads, as a write does that leaves the timestamps
 * alone.
 */
beforeEach(async () => {
  await mkdir(join(dir, 'bin'))
  const script = `#!/bin/sh
    [ "$1" = --create ] || exec ${TAR} "$@"
    [ ! -e ${dir}/before ] || (cd ${root} && . ${dir}/before)
    if [ -e ${dir}/replace ]; then tee -a ${dir}/read | ${TAR} "$@" | LC_ALL=C sed -f ${dir}/replace; exit; fi
    tee -a ${dir}/read | ${TAR} "$@"`
  await writeFile(join(dir, 'bin/tar'), script, { mode: 0o755 })
  vi.stubEnv('PATH', `${join(dir, 'bin')}:${process.env['PATH']}`)
})
afterEach(() => vi.unstubAllEnvs())

/**
 * Takes a backup. `previous` is the previous full backup for a full backup, and the newest recovery point for a delta.
 */
async function take(base?: Manifest, config: object = {}, beforeTar = '', previous?: Manifest) {
  await waitUntilSettled(root)
  await writeFile(join(dir, 'read'), '')
  await writeFile(join(dir, 'before'), beforeTar)
  const manifest = await takePoint(driverOf(config), repository, {
    ...nextRequest(),
    base,
    previous,
    readPrevious: async () => previous,
  }).finally(() => rm(join(dir, 'before')))
  return { manifest, read: (await readFile(join(dir, 'read'), 'latin1')).split('\0').slice(0, -1) }
}

/** Takes two full backups, after which a delta trusts the timestamps. */
const takeConfirmed = async (config: object = {}) =>
  take(undefined, config, '', (await take(undefined, config)).manifest)
/** Removes the paths that the first delta of a full backup reads as its sample. */
const withoutSample = (paths: string[]) => paths.filter((path) => crc32(path) % SAMPLE_PERIOD !== 0)

/** Restores and fully verifies a recovery point. Returns the restored folder. */
async function restore(manifest: Manifest): Promise<string> {
  const { target } = await driverOf().restore(contextFor(), manifest, source(), { dir: join(dir, manifest.id) })
  expect(failures(await driverOf().verify(contextFor(), manifest, target, { depth: 'full', checks: [] }))).toEqual([])
  return target.connection
}
const expectSameTree = async (manifest: Manifest) =>
  expect(await describeTree(await restore(manifest))).toBe(await describeTree(root))

describe('a delta', () => {
  it('reads only a sample of an unchanged tree, and records the same inventory', async () => {
    await fillTree(root)
    const { manifest: full } = await takeConfirmed()
    const { manifest, read } = await take(full)
    expect(withoutSample(read)).toEqual([])
    expect(manifest).toMatchObject({ inventory: full.inventory, sizeBytes: full.sizeBytes, parents: [full.id] })
    await expectSameTree(manifest)
  })

  it('reads only changed paths, even if their size and modification time are unchanged', async () => {
    await fillTree(root)
    const { manifest: full } = await takeConfirmed()
    await writeFile(join(root, 'env.example'), 'LEVEL=warn\n')
    await utimes(join(root, 'env.example'), 1, 1_000_000_000.5)
    setAttribute(join(root, 'holes'), 'user.new', 'x')
    await chmod(join(root, 'zero'), 0o600)
    await rm(join(root, 'logs/app.log'))
    await put('schemas/v1/new.json')
    await rm(join(root, 'current.yml'))
    await symlink('zero', join(root, 'current.yml'))
    const { manifest, read } = await take(full)
    expect(withoutSample(read)).toEqual([
      '.',
      'current.yml',
      'env.example',
      'holes',
      'logs',
      'schemas/v1',
      'schemas/v1/new.json',
      'zero',
    ])
    await expectSameTree(manifest)
  })

  it('stores only the changed part of a large file, and no content of a moved file', async () => {
    // Fixed content gives the same chunk boundaries in every run.
    const large = createHash('shake128', { outputLength: 3 * MB }).digest()
    await writeFile(join(root, 'large'), large)
    await writeFile(join(root, 'medium'), randomBytes(200_000))
    const { manifest: full } = await take()
    await writeFile(
      join(root, 'large'),
      Buffer.concat([large.subarray(0, MB), Buffer.from('inserted'), large.subarray(MB)]),
    )
    await rename(join(root, 'medium'), join(root, 'moved'))
    const { manifest } = await take(full)
    expect(manifest.storedBytes).toBeLessThan(150_000)
    await expectSameTree(manifest)
  })

  it('reads a file of an earlier delta once more to confirm it, and never stores it again', async () => {
    await fillTree(root)
    const { manifest: full } = await takeConfirmed()
    await writeFile(join(root, 'added'), randomBytes(500_000))
    const { manifest: first } = await take(full, {}, '', full)
    const second = await take(first, {}, '', first)
    const third = await take(first, {}, '', second.manifest)
    expect([second.read.includes('added'), third.read.includes('added')]).toEqual([true, false])
    expect([second.manifest.storedBytes, third.manifest.storedBytes].filter((bytes) => bytes > 10_000)).toEqual([])
    await expectSameTree(third.manifest)
  })

  it('follows a changed selection, and scans files that the full backup did not scan', async () => {
    await put('kept')
    await put('new')
    await put('old')
    await put('token', TOKEN)
    const { manifest: full } = await takeConfirmed({ exclude: ['new'], secrets: { allow: ['token'] } })
    const { manifest, read } = await take(full, { exclude: ['old'] })
    expect(read).toEqual(['new', 'token'])
    expect(manifest.omissions).toContainEqual(expect.objectContaining({ cause: 'secret', names: ['token'] }))
    expect(execFileSync('ls', [await restore(manifest)], { encoding: 'utf8' })).toBe('kept\nnew\n')
  })

  it('does not reuse a member that tar read from another file than the one that was listed', async () => {
    await put('a/file', 'first')
    await put('b/file', 'the second')
    await put('a/same-size', '1')
    await put('b/same-size', '2')
    for (const path of ['a/same-size', 'b/same-size']) await utimes(join(root, path), 1000, 1000)
    const swap = 'mv a c && mv b a && mv c b'
    const { manifest: full } = await take(undefined, {}, swap)
    execFileSync('sh', ['-c', swap], { cwd: root })
    const restored = await restore((await take(full)).manifest)
    expect(await readFile(join(restored, 'a/same-size'), 'utf8')).toBe('1')
    expect(await describeTree(restored)).toBe(await describeTree(root))
  })
})

describe('unchanged timestamps', () => {
  /** Takes a backup that reads `old-bytes` where a file has `new-bytes`. */
  async function takeOutdated(...args: Parameters<typeof take>) {
    await writeFile(join(dir, 'replace'), 's/new-bytes/old-bytes/')
    return (await take(...args).finally(() => rm(join(dir, 'replace')))).manifest
  }

  it.each([
    ['small', 0],
    ['large', 2 * MB],
  ])('do not hide the end of a write that spanned the full backup, in a %s file', async (_, padding) => {
    await put('slow', `${'x'.repeat(padding)}new-bytes`)
    const full = await takeOutdated()
    const { manifest: first } = await take(full, {}, '', full)
    await expectSameTree(first)
    expect(first.warnings).toEqual([
      { id: 'left-out', message: expect.stringContaining('although their timestamps are unchanged: slow.') },
    ])

    const { manifest: second } = await take(full, {}, '', first)
    await expectSameTree(second)
    expect(second.warnings).toEqual([])
  })

  it('do not hide the end of a write that spanned a delta, from any later link of its chain', async () => {
    await put('kept', 'x'.repeat(10_000))
    const { manifest: full } = await takeConfirmed()
    await put('slow', 'new-bytes')
    const outdated = await takeOutdated(full, {}, '', full)
    const { manifest: first } = await take(outdated, {}, '', outdated)
    expect(first.warnings).toEqual([
      { id: 'left-out', message: expect.stringContaining('although their timestamps are unchanged: slow.') },
    ])
    await expectSameTree(first)
    await expectSameTree((await take(first, {}, '', first)).manifest)
  })

  it('are not trusted for a file that differed between two full backups', async () => {
    await put('slow', 'new-bytes')
    await put('other')
    const full = await takeOutdated(undefined, {}, '', (await take()).manifest)
    await expectSameTree((await take(full)).manifest)
  })

  it('are not trusted for a file that was open for writing, even if two backups read the same contents', async () => {
    await put('slow', 'new-bytes')
    const file = await open(join(root, 'slow'), 'r+')
    const full = await takeOutdated().finally(() => file.close())
    await expectSameTree((await take(full, {}, '', await takeOutdated(full, {}, '', full))).manifest)
  })

  it('do not hide a later change from the rotating sample', async () => {
    const names = Array.from({ length: 200 }, (_, number) => `file-${number}`)
    const sampledThird = names.find((name) => crc32(name) % SAMPLE_PERIOD === 2) ?? ''
    await put(sampledThird, 'new-bytes')
    const full = await takeOutdated()
    const { manifest: second, read } = await take(full, {}, '', await takeOutdated(full, {}, '', full))
    expect(read).not.toContain(sampledThird)
    const { manifest: third } = await take(full, {}, '', second)
    await expectSameTree(third)
    expect(third.warnings).toEqual([{ id: 'left-out', message: expect.stringContaining(sampledThird) }])
  })

  it('are confirmed by the first delta, which stores nothing again', async () => {
    for (let number = 0; number < 64; number += 1) await writeFile(join(root, `file-${number}`), randomBytes(3000))
    const { manifest: full } = await take()
    const { manifest: first, read } = await take(full, {}, '', full)
    expect([read.length, first.warnings]).toEqual([65, []])
    expect(first.storedBytes).toBeLessThan(3000)
    await expectSameTree(first)
    expect((await take(full, {}, '', first)).read).toEqual(read.filter((path) => crc32(path) % SAMPLE_PERIOD === 1))
  })
})

describe('hard links', () => {
  it('are kept if the selection changes which path comes first', async () => {
    await put('b', 'content')
    const names = [
      Buffer.from(`${root}/a`),
      Buffer.from(`${root}/${'ü'.repeat(120)}`),
      Buffer.from(`${root}/z\xff\n`, 'latin1'),
    ]
    for (const name of names) await link(join(root, 'b'), name)
    const { manifest: withoutFirst } = await take(undefined, { exclude: ['a'] })
    await expectSameTree((await take(withoutFirst)).manifest)

    const { manifest: whole } = await take()
    const { manifest } = await take(whole, { exclude: ['a'] })
    expect(await readFile(join(await restore(manifest), 'ü'.repeat(120)), 'utf8')).toBe('content')
  })

  it('keep their content if the first path vanishes before it is read', async () => {
    await put('a', 'content')
    for (const name of ['b', 'c']) await link(join(root, 'a'), join(root, name))
    const { manifest } = await take(undefined, {}, 'rm -f a')
    expect(manifest.omissions).toMatchObject([{ cause: 'vanished', names: ['a'] }])
    await expectSameTree(manifest)
  })
})

it('fails with a retryable error if a secret is written to a large file after its scan', async () => {
  await put('large', 'x'.repeat(9 * MB))
  const afterScan = `[ ! -s ${dir}/read ] || echo ' ${TOKEN}' >> large`
  await expect(take(undefined, {}, afterScan)).rejects.toMatchObject({ code: 'SOURCE_UNFIT', retryable: true })
})

it('restores one file from the objects that contain it, and does not compress random data', async () => {
  await put('z/old')
  await writeFile(join(root, 'z/large'), randomBytes(9 * MB))
  await chmod(join(root, 'z'), 0o2750)
  const config = { secrets: { detect: false } }
  const { manifest: full } = await take(undefined, config)
  await put('z/new')
  const { manifest: delta } = await take(full, config)
  expect(full.artifacts[0]).toMatchObject({ part: 'tree.tar/000001', compression: 'none' })

  for (const [manifest, path] of [
    [full, 'z/old'],
    [delta, 'z/old'],
    [delta, 'z/new'],
  ] as const) {
    const keys = new Set<string>()
    const get: typeof repository.store.get = (key, ...rest) => {
      keys.add(key)
      return repository.store.get(key, ...rest)
    }
    const artifacts = createArtifactSource({
      store: { ...repository.store, get },
      identityFile: repository.identity.file,
    })
    const { target } = await driverOf().restore(contextFor(), manifest, artifacts, {
      dir: join(dir, 'one'),
      options: { parts: [path] },
    })
    expect(await readFile(join(target.connection, path), 'utf8')).toBe(path)
    expect((await stat(join(target.connection, 'z'))).mode & 0o7777).toBe(0o2750)
    expect(listStoredObjects(manifest).map(({ key }) => key)).toContain(full.artifacts[0]?.key)
    expect(keys).not.toContain(full.artifacts[0]?.key)
  }
})

it.each([
  ['50 ms ago', 10_000_500, 10_000_550, false],
  ['200 ms ago', 10_000_500, 10_000_700, true],
  ['1 s ago, on a file system with whole seconds', 10_000_000, 10_001_000, false],
  ['3 s ago, on a file system with whole seconds', 10_000_000, 10_003_000, true],
  ['in the future', 10_000_500, 9_000_000, false],
])(
  'a file that changed %s has an identity only if another change would be noticed',
  (_, changedAt, seenAt, hasIdentity) => {
    const times = {
      mtimeMs: 0n,
      mtimeNs: 0n,
      ctimeMs: BigInt(changedAt),
      ctimeNs: BigInt(changedAt) * 1_000_000n,
    } as BigIntStats
    expect(getIdentity({ path: 'a', stat: times, seenAt }, true) !== undefined).toBe(hasIdentity)
  },
)

it('finds the shortest secret in binary data, at every alignment and across chunks', () => {
  for (let at = 0; at < 24; at++) {
    const data = Buffer.alloc(at + 20 + (at % 3), 0xff)
    data.write(`AKIA${'Q'.repeat(16)}`, at)
    for (let cut = 0; cut <= data.length; cut++) {
      const scanner = new SecretScanner()
      for (const chunk of [data.subarray(0, cut), data.subarray(cut)]) scanner.add(chunk)
      expect([at, cut, scanner.found]).toEqual([at, cut, 'AWS access key'])
    }
  }
})
