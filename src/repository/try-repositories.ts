/**
 * Implements reads that try several repositories in order until one has the data. Drivers use this module, so it must
 * not import the configuration.
 */
import { HoldfastError, hasErrorCode, isIntegrityError } from '../core/errors.ts'
import { compareKeys, type ObjectInfo, type StoreReader } from './stores/store.ts'
import type { FetchableWalArchive } from './wal/layout.ts'

/** A repository whose read failed, and the error of that read. */
export interface RepositoryFailure<Repository = string> {
  repository: Repository
  error: HoldfastError
}

/**
 * Calls `read` for each repository in order, until one call returns a value other than undefined.
 *
 * @param repositories - Names, stores or any other handles that `read` accepts.
 * @param canFallBack - Decides whether to try the next repository after a `HoldfastError`. By default, only a
 *   cancellation stops the search. Errors of other classes are always rethrown.
 * @returns The value (`found`), or undefined if no repository had one, and the errors of the repositories that were
 *   tried.
 */
export async function tryRepositories<Repository, T>(
  repositories: readonly Repository[],
  read: (repository: Repository, failures: readonly RepositoryFailure<Repository>[]) => Promise<T | undefined>,
  canFallBack = (error: HoldfastError) => error.code !== 'CANCELLED',
): Promise<{ found: T | undefined; failures: readonly RepositoryFailure<Repository>[] }> {
  const failures: RepositoryFailure<Repository>[] = []
  for (const repository of repositories) {
    try {
      const found = await read(repository, failures)
      if (found !== undefined) return { found, failures }
    } catch (error) {
      if (!(error instanceof HoldfastError) || !canFallBack(error)) throw error
      failures.push({ repository, error })
    }
  }
  return { found: undefined, failures }
}

/**
 * Calls `read` on a WAL archive. After an integrity or signature error, uses each replica of the archive until `read`
 * returns a value.
 *
 * @returns The value in `found`. If a replica supplied the value, `fallback` has the replica and the message of the
 *   first error.
 * @throws The first error if no replica supplies a value.
 */
export async function readWalWithFallback<T>(
  archive: FetchableWalArchive,
  read: (replica: FetchableWalArchive) => Promise<T>,
): Promise<{ found: T; fallback?: { replica: FetchableWalArchive; reason: string } }> {
  try {
    return { found: await read(archive) }
  } catch (error) {
    if (!isIntegrityError(error)) throw error
    const { found: result } = await tryRepositories((await archive.replicas?.()) ?? [], async (replica) => {
      const found = await read(replica)
      return found === undefined ? undefined : { found, fallback: { replica, reason: error.message } }
    })
    if (result) return result
    throw error
  }
}

/**
 * Returns a reader that takes each object from the first store that has it, and merges the listings. An error of the
 * first store is thrown without a fallback, unless it is NOT_FOUND. Any other store that fails is left out, unless a
 * listing has shown the requested object only there: a replay would take that object's absence for the end of the WAL.
 */
export function createUnionReader(stores: readonly StoreReader[]): StoreReader {
  const failed = new Set<StoreReader>()
  const listedIn = new Map<string, StoreReader>()

  async function ask<T>(store: StoreReader, key: string, request: () => Promise<T>): Promise<T | undefined> {
    const isNeeded = store === stores[0] || listedIn.get(key) === store
    if (!isNeeded && failed.has(store)) return undefined
    try {
      return await request()
    } catch (error) {
      if (isNeeded || !(error instanceof HoldfastError) || hasErrorCode(error, 'NOT_FOUND', 'CANCELLED')) throw error
      failed.add(store)
      return undefined
    }
  }
  const find = <T>(key: string, request: (store: StoreReader) => Promise<T>) =>
    tryRepositories(
      stores,
      (store) => ask(store, key, () => request(store)),
      ({ code }) => code === 'NOT_FOUND',
    )

  async function listEach(prefix: string, listOne: (store: StoreReader) => Promise<ObjectInfo[]>) {
    const objects = new Map<string, ObjectInfo>()
    for (const store of stores)
      for (const info of (await ask(store, prefix, () => listOne(store))) ?? []) {
        if (objects.has(info.key)) continue
        objects.set(info.key, info)
        if (store !== stores[0]) listedIn.set(info.key, store)
      }
    return [...objects.values()].sort((a, b) => compareKeys(a.key, b.key))
  }

  return {
    listEach,
    async *list(prefix) {
      yield* await listEach(prefix, (store) => Array.fromAsync(store.list(prefix)))
    },
    head: async (key) => (await find(key, (store) => store.head(key))).found,
    async get(key, options) {
      const { found, failures } = await find(key, (store) => store.get(key, options))
      if (found) return found
      throw failures[0]?.error
    },
  }
}
