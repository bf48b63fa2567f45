/** Tests restores of files: in place, into another folder, and of selected paths. */
import { chmod, chown, lstat, mkdir, readFile, readdir, rename, rm, stat, symlink, writeFile } from 'node:fs/promises'
import { createServer } from 'node:net'
import { join } from 'node:path'
import { describe, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { contextFor } from '../../conformance/driver.ts'
import {
  siblingsOfRoot,
  diff,
  dir,
  driverOf,
  requestFor,
  scratchDir,
  live,
  put,
  restoreOver,
  root,
  source,
  take,
  text,
  useFolder,
} from '../../support/files/in-place.ts'
import { describeTree, fillTree } from '../../support/files/tree.ts'

useFolder()

describe('a restore in place', () => {
  it('requires the fingerprint of the current folder, and lists the changes in the preview', async () => {
    await put('a')
    const manifest = await take()
    await put('a', 'other')
    const check = live().check(requestFor(manifest), '')
    const error = await check.catch((caught: unknown) => caught)
    const fingerprint = await live().fingerprint(contextFor())
    expect(error).toMatchObject({ code: 'CONFIRM_MISMATCH', details: { fingerprint } })
    expect(await live().preview(requestFor(manifest))).toMatchObject({
      target: { fingerprint },
      difference: { changed: 1, changes: [{ change: 'changed', name: 'a', reason: '5 bytes instead of 1' }] },
    })
    await rename(root, `${root}-old`)
    await mkdir(root)
    await expect(live().check(requestFor(manifest), fingerprint)).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
    await expect(live().commit(requestFor(manifest), fingerprint, undefined)).rejects.toMatchObject({
      code: 'CONFIRM_MISMATCH',
    })
  })

  it('swaps the whole folder if the source excludes nothing, and keeps the old folder', async () => {
    await fillTree(root)
    const before = await describeTree(root)
    const manifest = await take()
    await put('env.example', 'changed')
    await put('added')
    const changed = await describeTree(root)
    const { swap } = await restoreOver(manifest)
    expect(await describeTree(root)).toBe(changed)
    const swapped = await swap()
    expect(await describeTree(root)).toBe(before)
    expect(await describeTree(swapped.keptAs ?? '')).toBe(changed)
    expect(await swap()).toEqual(swapped)
    expect(await siblingsOfRoot()).toEqual([swapped.keptAs?.slice(dir.length + 1)])
  })

  it('leaves secrets and excluded files in place', async () => {
    for (const name of ['a', 'b', 'c/d', 'run/app.sock.txt', '.env', 'c/server.key']) await put(name)
    await put('token', `ghp_${'a1B2'.repeat(9)}`)
    const driver = driverOf({ exclude: ['run'] })
    const manifest = await take(driver)
    await put('a', 'changed')
    await rm(join(root, 'b'))
    await put('new/x')
    const { ino } = await stat(root)
    const { swap } = await restoreOver(manifest, {}, driver)
    const { keptAs = '' } = await swap()
    expect((await stat(root)).ino).toBe(ino)
    expect(await Promise.all(['a', 'b', 'c/d', '.env', 'c/server.key', 'run/app.sock.txt', 'new/x'].map(text))).toEqual(
      ['a', 'b', 'c/d', '.env', 'c/server.key', 'run/app.sock.txt', undefined],
    )
    expect(await text('token')).toContain('ghp_')
    expect(await readFile(join(keptAs, 'a'), 'utf8')).toBe('changed')
    expect(await readFile(join(keptAs, 'new/x'), 'utf8')).toBe('new/x')
    expect(await readdir(root)).not.toContain('new')
    expect(await swap()).toMatchObject({ keptAs })
    expect(await siblingsOfRoot()).toEqual([keptAs.slice(dir.length + 1)])
  })

  it('leaves a listening socket in place', async () => {
    await put('a')
    const manifest = await take()
    const server = createServer().listen(join(root, 'socket'))
    await new Promise((resolve) => server.once('listening', resolve))
    await put('a', 'changed')
    await (await restoreOver(manifest)).swap()
    expect((await lstat(join(root, 'socket'))).isSocket()).toBe(true)
    expect(await text('a')).toBe('a')
    await new Promise((resolve) => server.close(resolve))
  })

  it('deletes nothing in mode upsert', async () => {
    await put('a')
    await put('b/c')
    const manifest = await take()
    await put('a', 'changed')
    await rm(join(root, 'b'), { recursive: true })
    await put('new')
    await (await restoreOver(manifest, { mode: 'upsert' })).swap()
    expect(await Promise.all(['a', 'b/c', 'new'].map(text))).toEqual(['a', 'b/c', 'new'])
  })

  it('changes only the selected paths and keeps a copy of the entries that it replaces', async () => {
    for (const name of ['a', 'deep/in/b', 'deep/in/c', 'was-file', 'was-folder/x']) await put(name)
    const manifest = await take()
    await put('a', 'changed')
    await put('deep/in/c', 'changed')
    await rm(join(root, 'deep/in/b'))
    await rm(join(root, 'was-file'))
    await put('was-file/now-folder')
    await rm(join(root, 'was-folder'), { recursive: true })
    await put('was-folder', 'now a file')
    const options = { parts: ['deep/in/b'], patterns: ['c', 'was-*'] }
    const { keptAs = '' } = await (await restoreOver(manifest, options)).swap()
    expect(await Promise.all(['a', 'deep/in/b', 'deep/in/c', 'was-file', 'was-folder/x'].map(text))).toEqual([
      'changed',
      'deep/in/b',
      'deep/in/c',
      'was-file',
      'was-folder/x',
    ])
    const kept = await Promise.all(
      ['deep/in/c', 'was-file/now-folder', 'was-folder'].map((name) => readFile(join(keptAs, name), 'utf8')),
    )
    expect(kept).toEqual(['changed', 'was-file/now-folder', 'now a file'])
  })

  it('does not follow a symlink that points outside the folder', async () => {
    await put('conf/a')
    const manifest = await take()
    await rm(join(root, 'conf'), { recursive: true })
    await mkdir(join(dir, 'elsewhere'))
    await writeFile(join(dir, 'elsewhere/a'), 'not ours')
    await symlink(join(dir, 'elsewhere'), join(root, 'conf'))
    await (await restoreOver(manifest, { mode: 'upsert' })).swap()
    expect(await readFile(join(dir, 'elsewhere/a'), 'utf8')).toBe('not ours')
    expect((await lstat(join(root, 'conf'))).isDirectory()).toBe(true)
    expect(await text('conf/a')).toBe('conf/a')
  })

  it('recreates a deleted root idempotently', async () => {
    await put('a/b')
    const before = await describeTree(root)
    const manifest = await take()
    await rm(root, { recursive: true })
    const { swap } = await restoreOver(manifest)
    expect(await swap()).not.toHaveProperty('keptAs')
    expect(await swap()).not.toHaveProperty('keptAs')
    expect(await describeTree(root)).toBe(before)
  })

  it.runIf(process.getuid?.() === 0).each([{}, { parts: ['a'] }])(
    'gives a lost root its recorded owner and mode with %j',
    async (options) => {
      await put('a')
      await chown(root, 4321, 4322)
      await chmod(root, 0o750)
      const manifest = await take()
      await rm(root, { recursive: true })
      await (await restoreOver(manifest, options)).swap()
      expect(await stat(root)).toMatchObject({ uid: 4321, gid: 4322, mode: 0o40750 })
    },
  )

  it('keeps a root that is a symlink and restores into its target', async () => {
    await put('a')
    await rename(root, join(dir, 'v1'))
    await symlink('v1', root)
    const manifest = await take()
    await put('a', 'changed')
    await (await restoreOver(manifest)).swap()
    expect((await lstat(root)).isSymbolicLink()).toBe(true)
    expect(await readFile(join(dir, 'v1/a'), 'utf8')).toBe('a')
  })

  it('can be finished or rolled back if it was interrupted between its two renames', async () => {
    await put('a')
    const manifest = await take()
    await put('a', 'changed')
    for (const end of ['finished', 'rolled back']) {
      const { swap, confirm, staged } = await restoreOver(manifest)
      // Simulate a crash: the old folder has been renamed, and the staging directory has not.
      const stagingDir = `${root}_restore_${manifest.id}`
      const kept = `${root}_pre_restore_20260101_000000`
      await writeFile(
        join(stagingDir, 'swapping.json'),
        JSON.stringify({ method: 'rename', keptDir: kept, confirmed: confirm }),
      )
      await rename(root, kept)
      expect(staged).toBeDefined()
      if (end === 'finished') await swap()
      else await live().rollback(requestFor(manifest))
      expect(await text('a')).toBe(end === 'finished' ? 'a' : 'changed')
      expect(await siblingsOfRoot()).toEqual(end === 'finished' ? ['root_pre_restore_20260101_000000'] : [])
      await rm(kept, { recursive: true, force: true })
      await put('a', 'changed')
    }
  })

  it('resumes if it was cancelled partway through many files', async () => {
    for (let number = 0; number < 700; number += 1) await put(`f${number}`, 'old')
    await put('.env')
    const manifest = await take()
    for (let number = 0; number < 700; number += 1) await put(`f${number}`, 'changed')
    const { confirm, staged } = await restoreOver(manifest)
    const stopping = contextFor(({ phase }) => phase === 'move the files into place' && ++reports === 2)
    let reports = 0
    await expect(live().commit({ ...requestFor(manifest), context: stopping }, confirm, staged)).rejects.toBeDefined()
    const state = async () => new Set(await Promise.all(Array.from({ length: 700 }, (_, number) => text(`f${number}`))))
    expect(await state()).toEqual(new Set(['old', 'changed']))
    const { keptAs = '' } = await live().commit(requestFor(manifest), confirm, staged)
    expect(await state()).toEqual(new Set(['old']))
    expect((await readdir(keptAs)).length).toBe(701)
  })

  it('refuses a staging directory that another attempt recreated or removed, and a damaged index', async () => {
    await put('a')
    const manifest = await take()
    const { swap, confirm } = await restoreOver(manifest)
    await live().stage(requestFor(manifest))
    await expect(swap()).rejects.toMatchObject({ code: 'STORE_CONFLICT' })
    await live().rollback(requestFor(manifest))
    await live().rollback(requestFor(manifest))
    expect(await siblingsOfRoot()).toEqual([])
    await expect(live().commit(requestFor(manifest), confirm, undefined)).rejects.toMatchObject({ code: 'NOT_FOUND' })
    const other = { ...manifest, inventory: { ...manifest.inventory, index: { digest: '0'.repeat(64) } } }
    await expect(live().stage(requestFor(other))).rejects.toMatchObject({ code: 'INTEGRITY' })
    expect(await siblingsOfRoot()).toEqual([])
  })
})

describe('a diff', () => {
  it('names what a restore would add, change and remove, and changes nothing', async () => {
    for (const name of ['same', 'touched', 'gone', 'longer', 'flipped', 'mode', 'kind']) await put(name)
    const manifest = await take()
    await writeFile(join(root, 'touched'), 'touched')
    await rm(join(root, 'gone'))
    await put('longer', 'longer than before')
    await put('flipped', 'flippeD')
    await chmod(join(root, 'mode'), 0o600)
    await rm(join(root, 'kind'))
    await symlink('same', join(root, 'kind'))
    await put('new/file')
    const before = await describeTree(root)
    expect(await diff(manifest)).toEqual({
      target: root,
      added: 1,
      changed: 4,
      removed: 2,
      same: 2,
      changes: [
        { change: 'changed', name: 'flipped', reason: 'different contents' },
        { change: 'added', name: 'gone' },
        { change: 'changed', name: 'kind', reason: 'a link instead of a file' },
        { change: 'changed', name: 'longer', reason: '18 bytes instead of 6' },
        { change: 'changed', name: 'mode', reason: 'mode 0600 instead of 0644' },
        { change: 'removed', name: 'new' },
        { change: 'removed', name: 'new/file' },
      ],
    })
    expect(await describeTree(root)).toBe(before)
    expect(await siblingsOfRoot()).toEqual([])
  })

  it('takes a part as a literal path, and names similar paths if the backup lacks it', async () => {
    const names = ['[abc].txt', 'a.txt', 'page.tsx', 'app/page.tsx', 'app/[id]/route.ts']
    for (const name of names) await put(name)
    const manifest = await take()
    for (const name of names) await put(name, 'edited')

    await (await restoreOver(manifest, { parts: ['[abc].txt', './page.tsx', 'app/[id]/'] })).swap()
    expect(await Promise.all(names.map(text))).toEqual([names[0], 'edited', names[2], 'edited', names[4]])
    await expect(diff(manifest, { parts: ['route.ts', 'app/pgae.tsx'] })).rejects.toMatchObject({
      code: 'NOT_FOUND',
      next: expect.stringMatching(/^similar names are app\/\[id\]\/route.ts, app\/page.tsx\. .*--pattern/),
    })
  })

  it('compares only the selected paths, and reports removals only in mode replace', async () => {
    for (const name of ['a/1', 'a/2', 'b']) await put(name)
    const manifest = await take()
    await put('b', 'other')
    await put('a/2', 'other')
    await put('a/3')
    expect(await diff(manifest, { parts: ['a'] })).toMatchObject({ added: 0, changed: 1, removed: 0, same: 2 })
    expect(await diff(manifest, { parts: ['a'], mode: 'replace' })).toMatchObject({ changed: 1, removed: 1 })
    await expect(diff(manifest, { parts: ['nope'] })).rejects.toMatchObject({ code: 'NOT_FOUND' })
  })

  it('ignores secrets detected by name or content', async () => {
    await put('a')
    const manifest = await take()
    await put('.env')
    await put('notes', '-----BEGIN PRIVATE KEY-----')
    expect(await diff(manifest)).toMatchObject({ added: 0, changed: 0, removed: 0, same: 1 })
  })

  it('reports every entry as added if the folder is missing', async () => {
    await put('a/b')
    const manifest = await take()
    await rm(root, { recursive: true })
    expect(await diff(manifest)).toMatchObject({ added: 2, changed: 0, removed: 0, same: 0 })
  })
})

describe('a restore into another folder', () => {
  let runs = 0
  const into = (folder: string, manifest: Manifest, options: DriverRestoreOptions = {}) =>
    driverOf().restore(contextFor(), manifest, source(), {
      dir: scratchDir(`into-${++runs}`),
      options: { into: folder, ...options },
    })

  it('creates the folder and is idempotent', async () => {
    await fillTree(root)
    const manifest = await take()
    const there = join(dir, 'there')
    for (let round = 1; round <= 2; round += 1) {
      const { target } = await into(there, manifest)
      expect(target).toMatchObject({ kind: 'new-instance', connection: there })
      expect(await describeTree(there)).toBe(await describeTree(root))
      expect(await siblingsOfRoot()).toEqual(['there'])
    }
  })

  it('refuses a non-empty folder in every mode, because nobody has confirmed its loss', async () => {
    await put('a')
    const manifest = await take()
    const there = join(dir, 'there')
    await mkdir(there)
    await writeFile(join(there, 'a'), 'theirs')
    await writeFile(join(there, 'b'), 'theirs')
    for (const mode of [undefined, 'upsert', 'replace'] as const)
      await expect(into(there, manifest, { mode }), mode).rejects.toMatchObject({ code: 'INPUT_INVALID' })
    expect((await readdir(there)).sort()).toEqual(['a', 'b'])
    expect(await readFile(join(there, 'a'), 'utf8')).toBe('theirs')
  })

  it('refuses a relative path, /, the live folder and its subfolders', async () => {
    await put('a')
    const manifest = await take()
    for (const folder of ['there', '/', root, join(root, 'below')])
      await expect(into(folder, manifest), folder).rejects.toMatchObject({ code: 'INPUT_INVALID' })
  })
})

describe('a restore of selected paths', () => {
  it('includes parent folders, and restores a hard link without its other names', async () => {
    await fillTree(root)
    const manifest = await take()
    const scratch = join(dir, 'scratch')
    const { target } = await driverOf().restore(contextFor(), manifest, source(), {
      dir: scratch,
      options: { parts: ['shared.yml', 'schemas/v1'] },
    })
    const tree = target.connection
    expect((await readdir(tree)).sort()).toEqual(['schemas', 'shared.yml'])
    expect(await readFile(join(tree, 'shared.yml'), 'utf8')).toBe(await text('shared.yml'))
    expect(await readdir(join(tree, 'schemas/v1'))).toEqual(['order.json'])
    await (await restoreOver(manifest, { parts: ['shared.yml'] })).swap()
    expect(await text('shared.yml')).toBe(await text('infra/docker-compose.yml'))
  })
})
