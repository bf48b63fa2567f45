/**
 * Recognizes Holdfast's repositories, state folder and scratch folders inside a source. No backup contains them, and no
 * restore changes them.
 */
import { readdir, realpath } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../core/errors.ts'
import type { OmissionReason } from '../core/points/omissions.ts'
import { STATE_LOCK_FILE } from '../util/process/state-lock.ts'
import { REPOSITORY_ID_KEY } from '../repository/stores/repository-id.ts'
import { SCRATCH_MARKER_FILE } from './scratch-dir.ts'

/** The storage that the configuration names. */
export interface OwnStorage {
  /** The absolute paths of the folder repositories. */
  repositories: string[]
  scratchDirs: string[]
  buckets: { bucket: string; prefix: string }[]
  /**
   * The pgBackRest stanzas. Their repositories are recognized by their layout, because only pgBackRest knows where they
   * are.
   */
  stanzas: string[]
}

/** For a source without a configuration. Folders are then recognized only by their contents. */
export const NO_OWN_STORAGE: OwnStorage = { repositories: [], scratchDirs: [], buckets: [], stanzas: [] }

/** The omission reason for Holdfast's storage. */
export const OWN_STORAGE: OmissionReason = { id: 'own-storage', cause: 'unsupported', reason: "Holdfast's own storage" }

/**
 * Returns true if the names in a folder identify it as a repository, a state folder or a restored instance, by
 * whichever path it is reached.
 */
export const hasOwnMarker = (has: (name: string) => boolean): boolean => has(REPOSITORY_ID_KEY) || isPrivateFolder(has)

/**
 * Returns true for a folder whose contents all belong to Holdfast. A repository may share its folder with other files.
 */
export const isPrivateFolder = (has: (name: string) => boolean): boolean =>
  has(SCRATCH_MARKER_FILE) || (has(STATE_LOCK_FILE) && has('last-valid.yaml'))

/** Returns the configured folders. Does not access the repositories, because their mounts may not answer. */
export async function listOwnFolders({ repositories, scratchDirs }: OwnStorage): Promise<string[]> {
  return [
    ...repositories,
    ...scratchDirs,
    ...(await Promise.all(scratchDirs.map((dir) => realpath(dir).catch(() => dir)))),
  ]
}

/** The contents of a stanza's two folders. See "Repository" in pgBackRest's user guide. */
const PGBACKREST_KEY =
  /(?:^|\/)(?:archive|backup)\/([^/]+)\/(?:(?:archive|backup)\.(?:info|history)|\d+(?:\.\d)?-\d+\/|\d{8}-\d{6}F)/

/** Returns true if an object key or a path is in the pgBackRest repository of a configured stanza. */
export const isPgBackRestKey = ({ stanzas }: OwnStorage, key: string): boolean =>
  stanzas.length > 0 && stanzas.includes(PGBACKREST_KEY.exec(key)?.[1] ?? '')

/**
 * Returns a test for the keys of `bucket` that belong to a repository. Ignores the endpoint, because one server can
 * have several names.
 */
export function createOwnKeyTest(own: OwnStorage, bucket: string): (key: string) => boolean {
  const roots = own.buckets
    .filter((repository) => repository.bucket === bucket)
    .map(({ prefix }) => prefix.replace(/^\/+|\/+$/g, ''))
  const prefixes = roots.flatMap((root) =>
    ['holdfast/', REPOSITORY_ID_KEY].map((name) => (root ? `${root}/${name}` : name)),
  )
  return (key) => prefixes.some((prefix) => key.startsWith(prefix)) || isPgBackRestKey(own, key)
}

/**
 * Returns the path of the first of Holdfast's folders that is `dir` or lies below it. Does not follow links below
 * `dir`.
 */
async function findOwnFolder(own: OwnStorage, dir: string, skipped?: string): Promise<string | undefined> {
  const root = await realpath(dir).catch(() => dir)
  const configured = (await listOwnFolders(own)).find((path) =>
    [dir, root].some((parent) => `${path}/`.startsWith(`${parent}/`)),
  )
  if (configured !== undefined) return configured
  const folders = [root]
  for (const folder of folders) {
    const entries = await readdir(folder, { withFileTypes: true }).catch(() => [])
    if (hasOwnMarker((marker) => entries.some(({ name }) => name === marker))) return folder
    if (entries.some(({ name }) => isPgBackRestKey(own, join(folder, name)))) return folder
    for (const entry of entries)
      if (entry.isDirectory() && entry.name !== skipped) folders.push(join(folder, entry.name))
  }
  return undefined
}

/**
 * Throws SOURCE_UNFIT if a directory that a restore would move away contains Holdfast's own storage.
 *
 * @param skipped - The name of a subdirectory that the restore does not move.
 */
export async function requireNoOwnStorage(own: OwnStorage | undefined, dir: string, skipped?: string): Promise<void> {
  const folder = await findOwnFolder(own ?? NO_OWN_STORAGE, dir, skipped)
  if (folder === undefined) return
  throw errors.sourceUnfit(`Cannot replace ${dir}: the restore would move Holdfast's own storage in ${folder} away`, {
    object: folder,
    next: `move that folder out of ${dir} and update holdfast.yaml, or restore to a new instance`,
  })
}
