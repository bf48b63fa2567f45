/** Tests that fetchWal writes a file completely or not at all, and that its error codes distinguish the causes. */
import { spawnSync } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { mkdtemp, readdir, readFile, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { canonicalBytes } from '../../../../src/repository/catalog/signing.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { readObject } from '../../../../src/repository/stores/store.ts'
import { fetchWal } from '../../../../src/repository/wal/fetch.ts'
import { pushWal } from '../../../../src/repository/wal/push.ts'
import { makeIdentity } from '../../../support/age.ts'
import { type ArchiveUnderTest, createArchive, MIB, segmentBytes } from '../../../support/archive.ts'
import { keysIn, signer, stranger } from '../../../support/catalog.ts'

const NAME = '000000010000000000000003'
const NEXT = '000000010000000000000004'

let under: ArchiveUnderTest
let store: MemoryStore
let folder: string
let to: string
let body: Buffer
beforeAll(async () => {
  under = await createArchive()
})
afterAll(() => under.destroy())
beforeEach(async () => {
  store = createMemoryStore()
  folder = await mkdtemp(join(under.dir, 'pg_wal-'))
  to = join(folder, 'RECOVERYXLOG')
  body = segmentBytes()
  await pushWal(under.on(store), await under.file(NAME, body))
})

const keyOf = async (name: string, end: RegExp) =>
  (await keysIn(store)).find((key) => key.includes(`/${name}/`) && end.test(key)) ?? ''

async function expectFetchError(code: string, archive = under.on(store)): Promise<void> {
  await expect(fetchWal(archive, NAME, to)).rejects.toMatchObject({ code })
  expect(await readdir(folder)).toEqual([])
}

it('writes the complete file with mode 0600, replacing an existing file', async () => {
  await writeFile(to, 'of an earlier try')
  expect(await fetchWal(under.on(store), NAME, to)).toMatchObject({ name: NAME })
  expect((await readFile(to)).equals(body)).toBe(true)
  expect((await stat(to)).mode & 0o777).toBe(0o600)
  expect(await readdir(folder)).toEqual(['RECOVERYXLOG'])
})

it('returns undefined and writes nothing if the file was never archived', async () => {
  expect(await fetchWal(under.on(store), NEXT, to)).toBeUndefined()
  expect(await readdir(folder)).toEqual([])
})

it('throws if the archive is empty, because its disk may be unmounted', async () => {
  await expect(fetchWal(under.on(store, 'other'), NAME, to)).rejects.toMatchObject({ code: 'NOT_FOUND' })
})

describe('fetchWal fails and writes nothing', () => {
  it('if the data object is corrupt, truncated or missing', async () => {
    const key = await keyOf(NAME, /age$/)
    const stored = await readObject(store, key)
    const damaged = Buffer.from(stored)
    damaged[damaged.length >> 1] = (damaged[damaged.length >> 1] ?? 0) ^ 1
    store.overwrite(key, damaged)
    await expectFetchError('INTEGRITY')
    store.overwrite(key, stored.subarray(0, -1))
    await expectFetchError('INTEGRITY')
    await store.delete(key)
    await expectFetchError('INTEGRITY')
  })

  it('if the record was altered or signed with an untrusted key', async () => {
    const key = await keyOf(NAME, /json$/)
    const record = JSON.parse(String(await readObject(store, key)))
    store.overwrite(key, canonicalBytes({ ...record, archivedAt: '2020-01-01T00:00:00Z' }))
    await expectFetchError('SIGNATURE_INVALID')
    store.overwrite(key, canonicalBytes(stranger.sign(record)))
    await expectFetchError('SIGNATURE_INVALID')
  })

  it('if the record belongs to another file or archive', async () => {
    const key = await keyOf(NAME, /json$/)
    const own = JSON.parse(String(await readObject(store, key)))
    await pushWal(under.on(store), await under.file(NEXT))
    store.overwrite(key, await readObject(store, await keyOf(NEXT, /json$/)))
    await expectFetchError('INTEGRITY')
    store.overwrite(key, canonicalBytes(signer.sign({ ...own, archive: 'shop2' })))
    await expectFetchError('INTEGRITY')
  })

  it('if the content does not match the checksum in the record', async () => {
    const key = await keyOf(NAME, /json$/)
    const own = JSON.parse(String(await readObject(store, key)))
    store.overwrite(
      key,
      canonicalBytes(signer.sign({ ...own, artifact: { ...own.artifact, contentBlake3: '0'.repeat(64) } })),
    )
    await expectFetchError('INTEGRITY')
  })

  it('if the age identity is wrong or missing', async () => {
    const other = await makeIdentity(under.dir, `${randomBytes(4).toString('hex')}.txt`)
    await expectFetchError('KEY_WRONG', { ...under.on(store), identityFile: other.file })
    await expectFetchError('KEY_MISSING', { ...under.on(store), identityFile: '/nowhere/identity.txt' })
  })

  it('if the destination cannot be written', async () => {
    await expect(fetchWal(under.on(store), NAME, join(folder, 'none', 'x'))).rejects.toMatchObject({
      code: 'INPUT_INVALID',
    })
  })

  it('if it is aborted during the download', async () => {
    await pushWal(under.on(store), await under.file(NEXT, randomBytes(8 * MIB)))
    const stop = new AbortController()
    const stopping = {
      ...store,
      get: async (...args: Parameters<typeof store.get>) => {
        if (args[0].endsWith('.age')) stop.abort()
        return store.get(...args)
      },
    }
    await expect(fetchWal(under.on(stopping), NEXT, to, stop.signal)).rejects.toThrow()
    expect(await readdir(folder)).toEqual([])
  })
})

it('removes the temporary file of a dead process, but keeps the file of a running process', async () => {
  const { pid: dead } = spawnSync('true')
  await writeFile(`${to}.holdfast-${dead}-00aa00aa`, 'half')
  await writeFile(`${to}.holdfast-${process.pid}-00aa00aa`, 'half')
  await fetchWal(under.on(store), NAME, to)
  expect((await readdir(folder)).sort()).toEqual(['RECOVERYXLOG', `RECOVERYXLOG.holdfast-${process.pid}-00aa00aa`])
})

it('two concurrent fetches to the same path both succeed', async () => {
  await Promise.all([fetchWal(under.on(store), NAME, to), fetchWal(under.on(store), NAME, to)])
  expect((await readFile(to)).equals(body)).toBe(true)
  expect(await readdir(folder)).toEqual(['RECOVERYXLOG'])
})
