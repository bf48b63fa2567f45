/** Leaves Holdfast's own storage out of a source's tree. */
import { readdir, realpath } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { basename, dirname, join, relative } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { OmissionReason } from '../../core/points/omissions.ts'
import { findMount, listSilentMounts, readMountTable } from '../../util/filesystem/mounts.ts'
import { isAccessiblePath } from '../../util/filesystem/missing-files.ts'
import { REPOSITORY_ID_KEY } from '../../repository/stores/repository-id.ts'
import type { SourceContext } from '../../driver-kit/job.ts'
import { listMountPoints } from '../../driver-kit/directory-swap.ts'
import {
  hasOwnMarker,
  isPgBackRestKey,
  isPrivateFolder,
  listOwnFolders,
  NO_OWN_STORAGE,
} from '../../driver-kit/own-storage.ts'
import type { FilesSourceConfig } from './config.ts'
import {
  type BytePath,
  formatPath,
  fromText,
  isWithin,
  joinBytePath,
  listAncestors,
  toFsPath,
  toText,
} from './paths.ts'
import { createFileSelection, type FileSelection, isSelectedByName, type WalkReport } from './selection.ts'

/** Matches what Holdfast stores directly in a repository or a scratch directory, except for restored instances. */
const OWN_NAME = /^(holdfast|\.?holdfast-[^.]*|holdfast-repository\.json|\.uploads)$/

const SILENT_MOUNT: OmissionReason = {
  id: 'unresponsive-mount',
  cause: 'unavailable',
  reason: 'mounted file systems that do not answer',
  next: 'Check their servers, or exclude their folders',
}

const listNames = (root: string, folder: BytePath): Promise<string[]> =>
  readdir(toFsPath(root, folder), { encoding: 'latin1' }).catch(() => [])

/**
 * Returns the selection of a source, without Holdfast's own storage and without the mounts that do not answer.
 *
 * @throws SOURCE_UNFIT if the root is inside a repository.
 */
export async function openFileSelection({
  config,
  ownStorage = NO_OWN_STORAGE,
}: SourceContext<FilesSourceConfig>): Promise<FileSelection> {
  const roots = [config.root, await realpath(config.root).catch(() => config.root)].map((root) => join(root, '.'))
  const isConfigured = ownStorage.repositories.some((path) =>
    roots.some((root) => isWithin(root, join(path, 'holdfast'))),
  )
  if (isConfigured || (await isInRepository(config.root)))
    throw errors.sourceUnfit(`Cannot use ${config.root} as a source: it is inside a repository`, {
      object: config.root,
      next: 'to copy backups to a second place, add replicas to their sources',
    })
  const folders = await listOwnFolders(ownStorage)
  const selection = createFileSelection(config)
  const resolvedRoot = roots[1] ?? ''
  const toTreePath = (mount: string) => fromText(relative(resolvedRoot, mount))
  const isRead = (mount: string) =>
    ![...listAncestors(toTreePath(mount)), toTreePath(mount)].some((path) => selection.findExclusion(path, 'folder'))
  const silentMounts = (await listSilentMounts(resolvedRoot, isRead)).map(toTreePath)
  for (const mount of await listMountPoints(config.root))
    if (
      isRead(mount) &&
      !silentMounts.includes(toTreePath(mount)) &&
      (await isInRepository(mount, { isResolved: true }))
    )
      folders.push(mount)
  // The root and the system's temporary folder are never left out as a whole.
  const shared = [
    ...folders,
    tmpdir(),
    ...((await listNames(config.root, '.')).includes(REPOSITORY_ID_KEY) ? roots : []),
  ]
  const isOwnPath = (path: string, has: (name: string) => boolean) =>
    (folders.includes(path) && path !== tmpdir()) ||
    (shared.includes(dirname(path)) && OWN_NAME.test(basename(path))) ||
    ['archive.info', 'backup.info'].some((name) => isPgBackRestKey(ownStorage, join(path, name)) && has(name))
  return {
    ...selection,
    silentMounts,
    findExclusion: (path, type) => (silentMounts.includes(path) ? SILENT_MOUNT : selection.findExclusion(path, type)),
    isOwnStorage: (path, has) => hasOwnMarker(has) || roots.some((root) => isOwnPath(join(root, toText(path)), has)),
  }
}

/** Returns true if `folder` is part of the objects of a repository, also through a link or a bind mount. */
async function isInRepository(folder: string, { isResolved = false } = {}): Promise<boolean> {
  const path = isResolved ? folder : await realpath(folder).catch(() => folder)
  const mounts = await readMountTable()
  const mount = findMount(mounts, path)
  if (!mount) return false
  const origin = join(mount.origin, relative(mount.path, path))
  for (const { index } of origin.matchAll(/\/holdfast(?=\/|$)/g)) {
    const idFile = join(origin.slice(0, index) || '/', REPOSITORY_ID_KEY)
    for (const view of mounts.filter(({ device, origin: shown }) => device === mount.device && isWithin(idFile, shown)))
      if (await isAccessiblePath(join(view.path, relative(view.origin, idFile)))) return true
  }
  return false
}

/** Returns true if the path is one of Holdfast's folders in the live tree. Does not check its ancestors. */
export async function isOwnFolder(root: string, { isOwnStorage }: FileSelection, path: BytePath): Promise<boolean> {
  if (!isOwnStorage) return false
  if (isOwnStorage(path, () => false)) return true
  const names = await listNames(root, path)
  return isOwnStorage(path, (name) => names.includes(name))
}

/** Returns true if the path is or lies in one of Holdfast's folders. */
export async function isInOwnFolder(root: string, selection: FileSelection, path: BytePath): Promise<boolean> {
  for (const folder of [...listAncestors(path), path]) if (await isOwnFolder(root, selection, folder)) return true
  return false
}

const FOREIGN_FILES: OmissionReason = {
  id: 'foreign-files',
  cause: 'unavailable',
  reason: "other files in a folder of Holdfast's own storage",
  next: 'Move them out of that folder, or add them to exclude',
}

/** Matches the expected entries of a repository and a scratch directory. */
const EXPECTED_NAME = /^(\.?holdfast($|-)|(pitr|rehearsal|restore|verify)-|(\.uploads|lost\+found)$)/

/** Reports the user's files that were left out because they share a folder with a repository or with scratch files. */
export async function reportForeignFiles(
  root: string,
  selection: FileSelection,
  { ownFolders, omissions }: WalkReport,
): Promise<void> {
  for (const folder of ownFolders) {
    const names = await listNames(root, folder)
    const isStanza = names.includes('archive.info') || names.includes('backup.info')
    if (isStanza || OWN_NAME.test(basename(folder)) || isPrivateFolder((name) => names.includes(name))) continue
    if (await isInRepository(join(root, toText(folder)))) continue
    const paths = names.filter((name) => !EXPECTED_NAME.test(name)).map((name) => joinBytePath(folder, name))
    omissions.add(FOREIGN_FILES, paths.filter((path) => isSelectedByName(selection, path, 'folder')).map(formatPath))
  }
}
