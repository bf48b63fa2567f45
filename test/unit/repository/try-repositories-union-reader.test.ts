/** Tests the union reader, which falls back to the next store if an object is missing, but not if a store fails. */
import { expect, it } from 'vitest'
import { HoldfastError } from '../../../src/core/errors.ts'
import { createMemoryStore, type MemoryStore } from '../../support/memory-store.ts'
import { readObject } from '../../../src/repository/stores/store.ts'
import { createUnionReader } from '../../../src/repository/try-repositories.ts'

async function createStoreWith(...keys: string[]): Promise<MemoryStore> {
  const store = createMemoryStore()
  for (const key of keys) await store.put(key, Buffer.from(key.repeat(keys.length)), { ifAbsent: true })
  return store
}

it('lists the keys of all stores in order without duplicates, and reads from the first store with the key', async () => {
  const both = createUnionReader([await createStoreWith('b', 'd'), await createStoreWith('a', 'b', 'c')])
  const listed: string[] = []
  for await (const { key, size } of both.list('')) listed.push(`${key} ${size}`)
  expect(listed).toEqual(['a 3', 'b 2', 'c 3', 'd 2'])
  expect((await readObject(both, 'b')).toString()).toBe('bb')
  expect((await readObject(both, 'c')).toString()).toBe('ccc')
  expect(await both.head('a')).toMatchObject({ key: 'a', size: 3 })
})

it('reports an object as missing if no store has it', async () => {
  const both = createUnionReader([await createStoreWith('a'), await createStoreWith()])
  expect(await both.head('z')).toBeUndefined()
  await expect(readObject(both, 'z')).rejects.toMatchObject({ code: 'NOT_FOUND' })
})

it('propagates the error of a store instead of falling back to the next', async () => {
  const away = {
    ...(await createStoreWith('a')),
    get: () => Promise.reject(new HoldfastError('STORE_UNREACHABLE', 'away')),
  }
  await expect(readObject(createUnionReader([away, await createStoreWith('a')]), 'a')).rejects.toMatchObject({
    code: 'STORE_UNREACHABLE',
  })
})

it('leaves out a later store that fails, unless it has listed the object', async () => {
  const replica = await createStoreWith('b')
  const fail = () => Promise.reject(new HoldfastError('STORE_UNREACHABLE', 'away'))
  const both = createUnionReader([await createStoreWith('a'), { ...replica, head: fail, get: fail }])
  await Array.fromAsync(both.list(''))
  expect(await both.head('z')).toBeUndefined()
  await expect(both.head('b')).rejects.toMatchObject({ code: 'STORE_UNREACHABLE' })
})
