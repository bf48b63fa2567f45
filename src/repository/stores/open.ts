/** Opens and initializes the store of a configured repository, with secrets resolved and retries enabled. */
import { randomUUID } from 'node:crypto'
import { chmod, link, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrnoCode, ignoreErrorCodes } from '../../core/errors.ts'
import { renameDurably, syncFolder, writeSynced } from '../../util/filesystem/durable-files.ts'
import { toFolderStoreError } from './folder/store.ts'
import {
  encodeRepositoryId,
  guardWrites,
  readRepositoryId,
  readRepositoryMarker,
  REPOSITORY_ID_KEY,
  type RepositoryMarker,
  requireWriterVersion,
} from './repository-id.ts'
import { createRetryingStore } from './retrying.ts'
import type { Store } from './store.ts'
import { noVersionsError } from './versions.ts'
import type { BackoffOptions } from './backoff.ts'
import {
  getCapabilities,
  getLocalPath,
  locateRepository,
  type RepositoryConfig,
  repositorySchema,
  STORES,
} from './registry.ts'
import { createFolders } from '../../util/filesystem/ownership.ts'
import { isCredential, listSettings, type Setting } from '../../util/settings/setting-kinds.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'

/**
 * Opens a repository. Writes throw REPOSITORY_MISMATCH if the ID stored in the repository is not `config.id`. Reads
 * skip this check.
 *
 * @param name - The name of the repository in the configuration, for error messages.
 */
export async function openStore(name: string, config: RepositoryConfig, retryOptions?: BackoffOptions): Promise<Store> {
  return guardWrites(await openUnguardedStore(config, retryOptions), {
    name,
    id: config.id,
    canBeUnmounted: !getCapabilities(config).isObjectStorage,
  })
}

/** Opens a repository without checking its ID. Use it only to create, read or move that ID. */
export async function openUnguardedStore(config: RepositoryConfig, retryOptions?: BackoffOptions): Promise<Store> {
  const { capabilities, load } = STORES[config.type]
  if (config.asOf && !capabilities.hasVersions) throw noVersionsError(locateRepository(config).name, capabilities)
  const { openBackend } = await load()
  // The cast is safe, because each entry pairs a store with its own schema.
  const credentialOrigins = listCredentials(config).map(({ value }) => value)
  return createRetryingStore(await openBackend(config as never), { ...retryOptions, credentialOrigins })
}

/** Lists the settings that refer to a repository's credentials. Credentials in the configuration itself are left out. */
export const listCredentials = (config: RepositoryConfig): Setting[] =>
  listSettings(repositorySchema, config).filter(
    ({ kind, value }) => kind === 'credentialFile' || (isCredential(kind) && /^\$\{[^}]*\}$/.test(value)),
  )

/**
 * Stores an ID in the repository unless it already has one. Creates the folder of a `folder` repository if it is
 * missing.
 *
 * @param id - A UUID; random by default.
 * @returns The ID that was read back. It differs from `id` if the repository already had one.
 */
export async function initRepository(config: RepositoryConfig, id: string = randomUUID()): Promise<string> {
  const path = getLocalPath(config)
  if (path) await initFolder(path, id)
  const store = await openUnguardedStore(config)
  try {
    if ((await readRepositoryId(store)) === undefined)
      await store.put(REPOSITORY_ID_KEY, encodeRepositoryId(id), { ifAbsent: true })
    const stored = await readRepositoryId(store)
    if (stored !== undefined) return stored
    throw errors.storeUnsupported(
      `Cannot initialize ${store.name}: it accepted ${REPOSITORY_ID_KEY}, but does not return it`,
    )
  } finally {
    store.close()
  }
}

/** Returns the ID stored in the repository, or undefined if the ID or the folder is missing. */
export const findRepositoryId = async (config: RepositoryConfig): Promise<string | undefined> =>
  (await findRepositoryMarker(config))?.id

/** Returns the marker stored in the repository, or undefined if the marker or the folder is missing. */
export async function findRepositoryMarker(config: RepositoryConfig): Promise<RepositoryMarker | undefined> {
  const store = await openUnguardedStore(config).catch(ignoreErrorCodes('NOT_FOUND'))
  return store && readRepositoryMarker(store).finally(() => store.close())
}

/**
 * Replaces the marker of a repository atomically. With `movedTo`, the store then refuses all writes; without, it
 * accepts them again.
 */
export async function replaceRepositoryMarker(
  config: RepositoryConfig,
  { id, movedTo }: RepositoryMarker,
): Promise<void> {
  requireWriterVersion(`the repository ${id}`, await findRepositoryMarker(config))
  const bytes = encodeRepositoryId(id, movedTo)
  const path = getLocalPath(config)
  if (!path) {
    const store = await openUnguardedStore(config)
    await store.put(REPOSITORY_ID_KEY, bytes, { ifAbsent: false }).finally(() => store.close())
    return
  }
  // As in `initFolder`, the file must be readable by all users.
  const file = join(path, REPOSITORY_ID_KEY)
  try {
    await writeSynced(`${file}.new`, bytes, 0o644)
    await chmod(`${file}.new`, 0o644)
    await renameDurably(`${file}.new`, file)
  } catch (error) {
    throw toFolderStoreError(error, 'write', file)
  }
}

/**
 * Creates the directory of a `folder` repository and writes its ID file, readable by all users. The store API is
 * bypassed, because it would create files that only the current user can use, and `wal push` runs as another user.
 */
async function initFolder(path: string, id: string): Promise<void> {
  const file = join(path, REPOSITORY_ID_KEY)
  try {
    await createFolders(path)
    if (!(await pathExists(file))) await requireHardLinks(path)
    await writeSynced(file, encodeRepositoryId(id), 0o644, 'wx')
    await chmod(file, 0o644)
    await syncFolder(path)
  } catch (error) {
    if (!hasErrnoCode(error, 'EEXIST')) throw toFolderStoreError(error, 'initialize', path)
  }
}

/** Creates and removes a hard link, as every later write to a folder does. */
async function requireHardLinks(path: string): Promise<void> {
  const file = join(path, `.probe-${randomUUID()}`)
  await writeFile(file, '', { flag: 'wx' })
  await link(file, `${file}-link`).finally(() => rm(file))
  await rm(`${file}-link`)
}
