/** Creates the ID of a new repository. No other code writes to a store without checking that ID. */
import { randomUUID } from 'node:crypto'
import { chmod, mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import type { RepositoryConfig } from '../config/schema.ts'
import { HoldfastError } from '../core/errors.ts'
import { syncFolder, writeSynced } from './durable.ts'
import { toFolderStoreError, hasErrnoCode } from './folder-errors.ts'
import { openUnguardedStore } from './open.ts'
import { encodeRepositoryId, REPOSITORY_ID_KEY, readRepositoryId } from './repository-id.ts'

/**
 * Stores an ID in the repository unless it already has one. Creates the folder of a `folder` repository if it is missing.
 *
 * @param id - A UUID; random by default.
 * @returns The ID that was read back. It differs from `id` if the repository already had one.
 */
export async function initRepository(config: RepositoryConfig, id: string = randomUUID()): Promise<string> {
  if (config.type === 'folder') await initFolder(config.path, id)
  const store = await openUnguardedStore(config)
  try {
    if ((await readRepositoryId(store)) === undefined) await store.put(REPOSITORY_ID_KEY, encodeRepositoryId(id), { ifAbsent: true })
    const stored = await readRepositoryId(store)
    if (stored !== undefined) return stored
    throw new HoldfastError(
      'STORE_UNSUPPORTED',
      `Cannot initialize ${store.name}: it accepted ${REPOSITORY_ID_KEY}, but does not return it`,
    )
  } finally {
    store.close()
  }
}

/** Returns the ID stored in the repository, or undefined if the ID or the folder is missing. */
export async function findRepositoryId(config: RepositoryConfig): Promise<string | undefined> {
  const store = await openUnguardedStore(config).catch((error: unknown) => {
    if (error instanceof HoldfastError && error.code === 'NOT_FOUND') return undefined
    throw error
  })
  return store && readRepositoryId(store).finally(() => store.close())
}

/** Bypasses the store, which would create a staging directory and a file that only the current user can use. `wal-push` runs as another user. */
async function initFolder(path: string, id: string): Promise<void> {
  const file = join(path, REPOSITORY_ID_KEY)
  try {
    await mkdir(path, { recursive: true })
    await writeSynced(file, encodeRepositoryId(id), 0o644, 'wx')
    await chmod(file, 0o644)
    await syncFolder(path)
  } catch (error) {
    if (!hasErrnoCode(error, 'EEXIST')) throw toFolderStoreError(error, 'initialize', path)
  }
}
