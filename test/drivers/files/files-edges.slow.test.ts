/**
 * Tests the files driver where names and timestamps mislead: mounts, links that leave the root, and changes that keep
 * the times.
 */
import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { writeFileSync } from 'node:fs'
import { link, mkdir, readdir, readFile, rm, stat, symlink, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterEach, describe, expect, it, onTestFinished } from 'vitest'
import { omissionLines } from '../../../src/core/points/omissions.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { listMountPoints } from '../../../src/driver-kit/directory-swap.ts'
import { contextFor, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  diff,
  dir,
  driverOf,
  live,
  put,
  repository,
  requestFor,
  restoreOver,
  root,
  take,
  text,
  useFolder,
} from '../../support/files/in-place.ts'
import { setAttribute, waitUntilSettled } from '../../support/files/tree.ts'

useFolder()
afterEach(async () => {
  for (const path of (await listMountPoints(dir)).reverse()) execFileSync('umount', [path])
})

const at = (name: string) => join(root, name)
async function mountTmpfs(name: string): Promise<void> {
  await mkdir(at(name), { recursive: true })
  execFileSync('mount', ['-t', 'tmpfs', 'none', at(name)])
}

/** Overwrites a file, and sets its modification time back. */
async function damage(name: string, content: string): Promise<void> {
  execFileSync('touch', ['--reference', at(name), join(dir, 'time')])
  await writeFile(at(name), content)
  execFileSync('touch', ['--reference', join(dir, 'time'), at(name)])
}

describe('a restore in place, file by file', () => {
  it('repairs a file whose size and modification time are unchanged', async () => {
    for (const name of ['good', 'cache']) await put(name)
    const driver = driverOf({ exclude: ['cache'] })
    const manifest = await take(driver)
    await damage('good', 'evil')
    expect(await diff(manifest, {}, driver)).toMatchObject({
      changes: [{ name: 'good', reason: 'different contents' }],
    })
    expect((await (await restoreOver(manifest, {}, driver)).swap()).warnings).toBeUndefined()
    expect(await text('good')).toBe('good')
  })

  it('warns if a file differs from the backup afterwards', async () => {
    await put('a')
    const manifest = await take()
    const { confirm, staged } = await restoreOver(manifest)
    const context = contextFor(({ phase }) => {
      if (phase === 'compare') writeFileSync(at('a'), 'b')
      return false
    })
    const { warnings } = await live().commit({ ...requestFor(manifest), context }, confirm, staged)
    expect(warnings).toEqual([
      { id: 'restored-differently', message: expect.stringContaining('these files differ from the backup: a.') },
    ])
  })

  it('links a missing name to its intact file, and fills a folder that has only unselected files', async () => {
    for (const name of ['a.yml', 'sub/c.yml', 'sub/other']) await put(name)
    await link(at('a.yml'), at('b.yml'))
    const driver = driverOf({ include: ['*.yml'] })
    const manifest = await take(driver)
    for (const name of ['b.yml', 'sub/c.yml']) await rm(at(name))
    expect((await (await restoreOver(manifest, {}, driver)).swap()).warnings).toBeUndefined()
    expect([(await stat(at('a.yml'))).nlink, await text('sub/c.yml'), await text('sub/other')]).toEqual([
      2,
      'sub/c.yml',
      'sub/other',
    ])
  })
})

describe.runIf(process.getuid?.() === 0)('a restore in place of a folder with mounts', () => {
  it('leaves a mount where it is, and restores the files in it', async () => {
    await mountTmpfs('volume')
    for (const name of ['a', 'volume/changed', 'volume/lost/b']) await put(name)
    setAttribute(at('volume/changed'), 'trusted.origin', 'backup')
    const manifest = await take()
    await put('volume/changed', 'newer')
    await put('volume/new/c')
    await rm(at('volume/lost'), { recursive: true })
    const { keptAs = '', warnings } = await (await restoreOver(manifest)).swap()
    expect([await listMountPoints(dir), warnings]).toEqual([[at('volume')], undefined])
    expect((await readdir(at('volume'), { recursive: true })).sort()).toEqual(['changed', 'lost', 'lost/b'])
    expect(await text('volume/changed')).toBe('volume/changed')
    const script = 'import os, sys; print(os.getxattr(sys.argv[1], "trusted.origin").decode())'
    expect(execFileSync('python3', ['-c', script, at('volume/changed')], { encoding: 'utf8' })).toBe('backup\n')
    const kept = ['volume/changed', 'volume/new/c'].map((name) => readFile(join(keptAs, name), 'utf8'))
    expect(await Promise.all(kept)).toEqual(['newer', 'volume/new/c'])
  })

  it('removes nothing from a file system that was mounted after the backup', async () => {
    await put('a')
    const manifest = await take()
    await mountTmpfs('x/volume')
    await put('x/volume/theirs')
    const { notes } = await (await restoreOver(manifest)).swap()
    expect([await listMountPoints(dir), await text('x/volume/theirs')]).toEqual([[at('x/volume')], 'x/volume/theirs'])
    expect(notes).toContainEqual(expect.stringContaining('x/volume was mounted after the backup'))
  })

  it('needs no space for the holes of a sparse file, or for files that are not requested', async () => {
    execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=10m', 'none', root])
    await put('small')
    await put('data', 'x'.repeat(7 << 20))
    execFileSync('truncate', ['--size=30M', at('sparse')])
    const manifest = await take()
    await expect(restoreOver(manifest)).rejects.toMatchObject({ code: 'SPACE_SHORT' })
    await live().preview(requestFor(manifest, { parts: ['small'] }))

    for (const name of ['data', 'sparse']) await rm(at(name))
    await (await restoreOver(manifest)).swap()
    expect([(await text('data'))?.length, (await text('sparse'))?.length]).toEqual([7 << 20, 30 << 20])
  })

  it('restores a root and a file that are bind mounts', async () => {
    await put('config')
    await writeFile(join(dir, 'outside'), 'old')
    execFileSync('mount', ['--bind', root, root])
    execFileSync('mount', ['--bind', join(dir, 'outside'), at('config')])
    const manifest = await take()
    await put('config', 'new')
    const { keptAs = '' } = await (await restoreOver(manifest)).swap()
    expect(
      await Promise.all([join(dir, 'outside'), join(keptAs, 'config')].map((path) => readFile(path, 'utf8'))),
    ).toEqual(['old', 'new'])
  })

  it('is refused before any change if a file would replace a folder with a mount', async () => {
    for (const name of ['a', 'x']) await put(name)
    const manifest = await take()
    await put('a', 'changed')
    await rm(at('x'))
    await mountTmpfs('x/volume')
    await expect((await restoreOver(manifest)).swap()).rejects.toMatchObject({
      message: expect.stringContaining('is a mount point'),
    })
    expect([await text('a'), await listMountPoints(dir)]).toEqual(['changed', [at('x/volume')]])
  })
})

describe('a backup', () => {
  const takeAfter = async (previous?: Manifest, config: object = {}) => {
    await waitUntilSettled(root)
    const base = previous?.chunkIndex ? previous : undefined
    return takePoint(driverOf(config), repository, { ...nextRequest(), base, readPrevious: async () => previous })
  }
  /** Takes two full backups, after which a delta trusts the timestamps. */
  const takeConfirmed = async () => takePoint(driverOf(), repository, { ...nextRequest(), previous: await takeAfter() })

  it('lists the links that lead out of the root, also as a delta', async () => {
    await put('site/a')
    const links = {
      'site/uploads': '/mnt/uploads',
      'site/up': '../../sibling',
      'site/b': 'a',
      c: at('site/a'),
      d: '../root/site',
    }
    for (const [name, target] of Object.entries(links)) await symlink(target, at(name))
    const full = await takeAfter()
    const names = [`site/up -> ${dir}/sibling`, 'site/uploads -> /mnt/uploads']
    for (const { omissions } of [full, await takeAfter(full)])
      expect(omissions).toMatchObject([{ cause: 'unsupported', names }])
  })

  it('reads a file again that was changed through a mapping, even if that mapping has ended', async () => {
    for (const name of ['mapped', 'unmapped']) await put(name)
    const script = `import mmap, os, sys
memory = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
memory[0:1] = b'1'
print(flush=True)
sys.stdin.read()
memory[0:1] = b'2'`
    const writer = spawn('python3', ['-c', script, at('mapped')], { stdio: ['pipe', 'pipe', 'inherit'] })
    onTestFinished(() => void writer.kill())
    await once(writer.stdout, 'data')
    const full = await takeConfirmed()
    writer.stdin.end()
    await once(writer, 'exit')
    const delta = await takeAfter(full)
    expect([await text('mapped'), delta.consistency['unreadFiles']]).toEqual(['2apped', 1])
    expect(await diff(delta)).toMatchObject({ changed: 0, same: 2 })
  })

  it('reads every file if trustTimestamps is false', async () => {
    await put('a')
    const full = await takeConfirmed()
    const deltas = [await takeAfter(full), await takeAfter(full, { trustTimestamps: false })]
    expect(deltas.map(({ consistency }) => consistency['unreadFiles'])).toEqual([1, 0])
  })

  it.runIf(process.getuid?.() === 0)(
    'lists a new mount once, and warns about a missing mount until it is back',
    async () => {
      await put('a')
      const first = await takeAfter()
      await mountTmpfs('volume')
      const mounted = await takeAfter(first)
      expect(omissionLines(mounted.omissions)).toEqual([
        expect.stringMatching(/^left out \(any files that are hidden .*\): volume$/),
      ])
      execFileSync('umount', [at('volume')])
      const missing = await takeAfter(await takeAfter(mounted))
      expect(omissionLines(missing.omissions)).toEqual([
        expect.stringMatching(/^warning: .* no longer mounted\): volume\. Mount/),
      ])
      await mountTmpfs('volume')
      await put('volume/theirs')
      expect((await takeAfter(missing)).omissions).toEqual([])
      await (await restoreOver(missing)).swap()
      expect(await text('volume/theirs')).toBe('volume/theirs')
    },
  )
})
