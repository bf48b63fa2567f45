/** Tests the store probes against stores that each silently violate one guarantee. */
import { describe, expect, it } from 'vitest'
import { createMemoryStore } from '../../../support/memory-store.ts'
import { probeStore } from '../../../../src/repository/stores/probe.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import { keysIn } from '../../../support/catalog.ts'
import { createFaultyStore } from '../../../support/faulty.ts'

const broken: [string, string[], (store: Store) => Partial<Store>][] = [
  [
    'ignores If-None-Match on put',
    ['conditional writes'],
    (store) => ({ put: (key, body) => store.put(key, body, { ifAbsent: false }) }),
  ],
  [
    'ignores If-None-Match on complete',
    ['upload in parts'],
    (store) => ({
      startUpload: async (key) => {
        const upload = await store.startUpload(key)
        return {
          ...upload,
          complete: async (whole) => {
            await store.delete(key)
            return upload.complete(whole)
          },
        }
      },
    }),
  ],
  [
    'compares no checksums',
    ['checksum validation'],
    (store) => ({
      startUpload: async (key) => {
        const upload = await store.startUpload(key)
        const parts: Buffer[] = []
        return {
          ...upload,
          part: async (number, body) => {
            parts[number - 1] = Buffer.from(body)
          },
          complete: async () => {
            if ((await store.put(key, Buffer.concat(parts), { ifAbsent: true })) === 'exists')
              return upload.complete({ size: -1, crc32: '' })
            return (await store.head(key)) as never
          },
        }
      },
    }),
  ],
  [
    'keeps no checksums',
    ['stored checksums'],
    (store) => ({
      head: async (key) => {
        const found = await store.head(key)
        return found && { ...found, crc32: undefined }
      },
    }),
  ],
  [
    'lists late',
    ['listing'],
    (store) => ({ list: (prefix) => (prefix.endsWith('/') ? store.list(prefix) : (async function* () {})()) }),
  ],
  [
    'keeps checksums only of uploads in parts',
    ['stored checksums'],
    (store) => ({
      head: async (key) => {
        const found = await store.head(key)
        return found && found.size <= 1000 ? { ...found, crc32: undefined } : found
      },
    }),
  ],
  [
    'lists in reverse order',
    ['listing order'],
    (store) => ({
      async *list(prefix) {
        yield* (await Array.fromAsync(store.list(prefix))).reverse()
      },
    }),
  ],
  ['does not delete', ['listing', 'delete'], () => ({ delete: async () => 'deleted' })],
]

describe('the store probes of holdfast doctor', () => {
  it.each(broken)('detect a store that %s', async (_, names, breakIt) => {
    const store = createMemoryStore()
    const checks = await probeStore({ ...store, ...breakIt(store) })
    const failed = checks.filter(({ ok }) => !ok)
    expect(failed.map(({ name }) => name)).toEqual(expect.arrayContaining(names))
    expect(failed.every(({ next, detail }) => next && detail)).toBe(true)
  })

  it('report the error of a store that denies writes', async () => {
    const store = createFaultyStore(createMemoryStore())
    store.failNext('put', 'denied', 99)
    const checks = await probeStore(store)
    expect(checks[0]).toMatchObject({
      name: 'write and read',
      ok: false,
      detail: expect.stringContaining('AccessDenied'),
      next: expect.stringContaining('permission'),
    })
  })

  it('give no advice about S3 for a file system', async () => {
    const store = createMemoryStore()
    const [, conditional] = await probeStore({
      ...store,
      capabilities: {},
      put: (key, body) => store.put(key, body, { ifAbsent: false }),
    })
    expect(conditional).toMatchObject({ ok: false, next: expect.stringContaining('file system') })
  })

  it('pass on a correct store, and leave no objects', async () => {
    const store = createMemoryStore()
    expect((await probeStore(store)).every(({ ok }) => ok)).toBe(true)
    expect(await keysIn(store)).toEqual([])
  })
})
