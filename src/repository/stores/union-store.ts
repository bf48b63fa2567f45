/** Presents several replica stores as one read-only store. */
import { HoldfastError } from '../../core/errors.ts'
import type { ObjectInfo, StoreReader } from './store.ts'

/**
 * Returns a reader that takes each object from the first store that has it, and merges the listings. Errors other than NOT_FOUND are thrown
 * without a fallback.
 */
export function createUnionReader(stores: readonly StoreReader[]): StoreReader {
  return {
    async *list(prefix) {
      const found = new Map<string, ObjectInfo>()
      for (const store of stores) for await (const info of store.list(prefix)) if (!found.has(info.key)) found.set(info.key, info)
      yield* [...found.values()].sort((a, b) => (a.key < b.key ? -1 : 1))
    },
    async head(key) {
      for (const store of stores) {
        const info = await store.head(key)
        if (info) return info
      }
      return undefined
    },
    async get(key, options) {
      let notFoundError: unknown
      for (const store of stores) {
        try {
          return await store.get(key, options)
        } catch (error) {
          if (!(error instanceof HoldfastError) || error.code !== 'NOT_FOUND') throw error
          notFoundError ??= error
        }
      }
      throw notFoundError
    },
  }
}
