import { mkdir, mkdtemp, readdir, rm, stat, utimes, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { computeCrc32, type ObjectInfo, readObject, type Store } from '../../../../../src/repository/stores/store.ts'
import { createFolderStore } from '../../../../../src/repository/stores/folder/store.ts'
import { openStore } from '../../../../../src/repository/stores/open.ts'
import { keysIn } from '../../../../support/catalog.ts'
import { initFolderRepository } from '../../../../../scripts/toolbox/repositories.ts'

let dir: string
let store: Store
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-folder-'))
  store = await createFolderStore(dir)
})
afterEach(() => rm(dir, { recursive: true, force: true }))
const body = Buffer.from('bytes')
const put = (key: string) => store.put(key, body, { ifAbsent: true })

describe('a folder store', () => {
  it('requires its folder to exist, so that an unmounted disk is not treated as an empty repository', async () => {
    await expect(createFolderStore(join(dir, 'missing'))).rejects.toMatchObject({
      code: 'NOT_FOUND',
      object: join(dir, 'missing'),
      next: expect.stringContaining('mount'),
    })
  })

  it('stores objects as plain files, and leaves no temporary files after a write', async () => {
    await put('a/b/c')
    const upload = await store.startUpload('a/d')
    await upload.part(1, body)
    await upload.complete({ size: body.length, crc32: computeCrc32(body) })
    expect(await readdir(join(dir, 'a'), { recursive: true })).toEqual(expect.arrayContaining(['b', 'b/c', 'd']))
    expect(await readdir(join(dir, '.uploads'))).toEqual([])
  })

  it('lists small and large trees consistently, although large trees use an external program', async () => {
    const names = (count: number) => Array.from({ length: count }, (_, at) => `a/${at % 7}-x/${at}/file ${at}`)
    for (const key of [...names(500), 'a/file', 'a.b', 'ab/c']) {
      await mkdir(dirname(join(dir, key)), { recursive: true })
      await writeFile(join(dir, key), key)
    }
    await store.startUpload('a/pending')
    const listed = async (prefix: string) => {
      const found: ObjectInfo[] = []
      for await (const info of store.list(prefix)) found.push(info)
      return found
    }
    const all = await listed('')
    expect(all.map(({ key }) => key)).toEqual([...names(500), 'a/file', 'a.b', 'ab/c'].sort())
    expect(all).toEqual(await Promise.all(all.map(({ key }) => store.head(key))))
    // The tree has seven folders under a/, each with more than 70 subfolders.
    expect(await listed('a/3-x/1')).toEqual(all.filter(({ key }) => key.startsWith('a/3-x/1')))
  })

  it('lists the pending uploads of a dead process, and removes its old temporary files', async () => {
    const upload = await store.startUpload('x/left')
    await upload.part(1, body)
    await writeFile(join(dir, '.uploads', 'put-0011223344556677'), 'half')
    await writeFile(join(dir, '.uploads', 'put-8899aabbccddeeff'), 'being written')
    const old = new Date(Date.now() - 2 * 86_400_000)
    await utimes(join(dir, '.uploads', 'put-0011223344556677'), old, old)

    const reopened = await createFolderStore(dir)
    expect(await keysIn(reopened)).toEqual([])
    const pending = []
    for await (const found of reopened.pendingUploads('x/')) pending.push(found)
    expect(pending).toMatchObject([{ key: 'x/left', id: upload.id }])
    await reopened.abortUpload({ key: 'x/left', id: upload.id })
    expect(await readdir(join(dir, '.uploads'))).toEqual(['put-8899aabbccddeeff'])
  })

  it('deletes no objects when aborting an upload with an invalid ID', async () => {
    await put('keep/me')
    for (const id of ['..', '../keep', '../../etc', '', '.', 'keep']) await store.abortUpload({ key: 'x', id })
    expect(await keysIn(store)).toEqual(['keep/me'])
    expect((await stat(dir)).isDirectory()).toBe(true)
  })

  it('removes empty folders, and tolerates concurrent deletes', async () => {
    const comeAndGo = async (number: number) => {
      for (let round = 0; round < 20; round++) {
        expect(await put(`shared/deep/${number}`)).toBe('created')
        expect(await store.delete(`shared/deep/${number}`)).toBe('deleted')
      }
    }
    await Promise.all([1, 2, 3, 4].map(comeAndGo))
    expect((await readdir(dir)).filter((name) => name !== '.uploads')).toEqual([])
  })

  it('rejects a key below an existing file, and does not treat a folder as an object', async () => {
    await put('a/file')
    await expect(put('a/file/below')).rejects.toMatchObject({ code: 'STORE_CONFLICT', object: 'a/file/below' })
    await expect(store.get('a')).rejects.toMatchObject({ code: 'NOT_FOUND' })
    expect(await store.head('a')).toBeUndefined()
  })

  it('fails with STORE_DENIED and the object name without write permission', async () => {
    // Even root cannot create files in /sys.
    const closed = await createFolderStore('/sys')
    await expect(closed.put('holdfast/x', body, { ifAbsent: true })).rejects.toMatchObject({
      code: 'STORE_DENIED',
      object: 'holdfast/x',
    })
    await expect(closed.startUpload('holdfast/x')).rejects.toMatchObject({ code: 'STORE_DENIED', object: 'holdfast/x' })
  })

  it('can be opened from its configuration', async () => {
    const opened = await openStore('hot', await initFolderRepository(dir))
    expect(opened.name).toBe(`folder:${dir}`)
    expect(await opened.put('x', body, { ifAbsent: true })).toBe('created')
    expect(await readObject(opened, 'x')).toEqual(body)
  })
})
