/** Finds foreign files: objects in Holdfast's part of a store whose names are not Holdfast's, such as `.DS_Store`. */
import { ignoreErrorCodes } from '../core/errors.ts'
import { isCatalogKey } from './catalog/layout.ts'
import type { RepositoryConfig } from './config.ts'
import { openUnguardedStore } from './stores/open.ts'
import { PROBE_ROOT } from './stores/probe.ts'
import type { StoreReader } from './stores/store.ts'
import { isWalKey } from './wal/layout.ts'

/** The prefix of all objects of a repository, apart from its ID. Other programs may use the rest of the store. */
export const REPOSITORY_ROOT = 'holdfast/'

/** Returns true if a key is below {@link REPOSITORY_ROOT}, and has none of Holdfast's forms. */
export const isForeignKey = (key: string): boolean =>
  key.startsWith(REPOSITORY_ROOT) && !isCatalogKey(key) && !isWalKey(key)

/** Lists the whole repository. Returns the number of foreign files, and the keys of the first `limit` of them. */
export async function findForeignFiles(store: StoreReader, limit: number): Promise<{ count: number; keys: string[] }> {
  const found = { count: 0, keys: [] as string[] }
  for await (const { key } of store.list(REPOSITORY_ROOT)) {
    // Some stores list their folders as empty objects.
    if (key.endsWith('/') || !isForeignKey(key)) continue
    found.count += 1
    if (found.keys.length < limit) found.keys.push(key)
  }
  return found
}

/** Returns true if the location of a repository has one of Holdfast's objects, apart from its ID and from test objects. */
export async function hasRepositoryObjects(config: RepositoryConfig): Promise<boolean> {
  const store = await openUnguardedStore(config).catch(ignoreErrorCodes('NOT_FOUND'))
  try {
    for await (const { key } of store?.list(REPOSITORY_ROOT) ?? [])
      if (!isForeignKey(key) && !key.startsWith(PROBE_ROOT)) return true
    return false
  } finally {
    store?.close()
  }
}
