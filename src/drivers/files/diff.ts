/** Computes what a restore would change in a live directory tree, without modifying the tree. */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { messageOf } from '../../core/errors.ts'
import { readChunks } from '../../util/concurrency/watchdog.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { filterItems } from '../../driver-kit/sorted-index.ts'
import { filterRequestedEntries, resolveRequestedPaths, type TreeReadJob } from './extract.ts'
import { getRecordedMounts, listMounts } from './mounts.ts'
import { isOwnFolder } from './own-folders.ts'
import { resolveOwners } from './owners.ts'
import { type BytePath, formatPath, isWithin, toFsPath } from './paths.ts'
import { SecretScanner } from './secrets.ts'
import {
  createWalkReport,
  type FileSelection,
  isSelectedByName,
  isWithinAge,
  recordedSelection,
  SELECT_ALL,
  statEntry,
  statIfExists,
  statTree,
} from './selection.ts'
import { formatMode, joinTrees, type TreeEntry } from './tree-index.ts'

interface TreeChange {
  /**
   * The effect of the restore on this path. `kept` marks a live file that backups leave out, which the restore
   * therefore does not delete.
   */
  change: 'added' | 'changed' | 'same' | 'removed' | 'kept'
  /**
   * The file's metadata: from the recovery point's index, or from the live file if the recovery point lacks the path.
   */
  entry: TreeEntry
  /** The metadata of the live file. Set only if `change` is `changed`; `reason` then describes the difference. */
  existing?: TreeEntry
  reason?: string
}

export type TreeComparison = Awaited<ReturnType<typeof createComparison>>

/**
 * Collects the inputs for comparing a backup with the live directory `root`.
 *
 * The result has both the current include and exclude rules (`selection`) and the rules at backup time (`recorded`). A
 * restore needs `recorded` so that it does not delete live files that the backup excluded.
 */
export async function createComparison(
  job: TreeReadJob,
  root: string,
  selection: FileSelection,
  readIndex: () => AsyncIterable<TreeEntry>,
) {
  const requested = await resolveRequestedPaths(job, readIndex)
  const owners = await resolveOwners(job)
  const isBelowRoot = (mount: BytePath) => mount !== '.'
  const mounts = (await listMounts(root)).filter(isBelowRoot)
  const recordedMounts = getRecordedMounts(job.manifest).filter(isBelowRoot)
  return {
    root,
    selection,
    recorded: recordedSelection(job.manifest),
    requested,
    /** Reads the index, with the IDs that its owners have on this machine. */
    readIndex: () => owners.mapEntries(readIndex()),
    mounts,
    /** The backup has never seen the contents of these mounts, so a restore removes nothing from them. */
    newMounts: mounts.filter((mount) => !recordedMounts.includes(mount)),
    missingMounts: recordedMounts.filter((mount) => !mounts.includes(mount)),
  }
}

/**
 * Yields the effect of the restore on each path except the root, with each directory before its contents.
 *
 * @param readsContents - If false, a file of the right size counts as `same`. Never use that result to decide what to
 *   replace.
 */
export async function* listChanges(comparison: TreeComparison, readsContents = true): AsyncGenerator<TreeChange> {
  const { root, selection, recorded, requested, readIndex, newMounts } = comparison
  const live =
    (await statIfExists(root, '.')) && filterItems(statTree(root, selection), ({ path }) => requested.isExtracted(path))
  let ownFolder: BytePath | undefined
  for await (const { key, expected, actual } of joinTrees(filterRequestedEntries(readIndex(), requested), live)) {
    if (key === '.' || (ownFolder !== undefined && isWithin(key, ownFolder))) continue
    // The recovery point has a path that is now Holdfast's own storage.
    if (!actual && (expected?.type === 'folder' || !key.includes('/')) && (await isOwnFolder(root, selection, key))) {
      ownFolder = key
      continue
    }
    if (expected) yield await compareEntry(root, expected, actual, readsContents)
    else if (actual && requested.isRequested(key)) {
      const isKept =
        newMounts.some((mount) => isWithin(key, mount)) ||
        (await wasOmitted(root, recorded, actual)) ||
        (await isSecret(root, selection, actual))
      yield { change: isKept ? 'kept' : 'removed', entry: actual }
    }
  }
}

async function compareEntry(
  root: string,
  entry: TreeEntry,
  walked: TreeEntry | undefined,
  readsContents: boolean,
): Promise<TreeChange> {
  // The source may exclude a file now that the backup contains. It must be kept before it is overwritten, like any
  // other.
  const existing = walked ?? (await statEntry(root, entry.path))
  if (!existing) return { change: 'added', entry }
  const reason =
    (await describeEntryDifference(root, entry, existing)) ??
    (readsContents ? await compareContents(root, entry) : undefined)
  return reason === undefined ? { change: 'same', entry } : { change: 'changed', entry, existing, reason }
}

/**
 * Describes how the metadata of a live entry differs from the index, or returns undefined if it does not. A different
 * modification time alone is ignored.
 */
async function describeEntryDifference(
  root: string,
  expected: TreeEntry,
  actual: TreeEntry,
): Promise<string | undefined> {
  const isHardLink = expected.type === 'hard link'
  if ((isHardLink ? 'file' : expected.type) !== actual.type)
    return `a ${actual.type} instead of a ${isHardLink ? 'file' : expected.type}`
  if (isHardLink && !(await isLinkedToTarget(root, expected)))
    return `is not a hard link to ${formatPath(expected.target ?? '')}`
  if (expected.target !== actual.target && !isHardLink) return 'different link target'
  if (expected.mode !== actual.mode && expected.type !== 'link')
    return `mode ${formatMode(actual.mode)} instead of ${formatMode(expected.mode)}`
  if (process.getuid?.() === 0 && (expected.uid !== actual.uid || expected.gid !== actual.gid))
    return `owner ${actual.uid}:${actual.gid} instead of ${expected.uid}:${expected.gid}`
  return expected.type === 'file' && expected.size !== actual.size
    ? `${actual.size} bytes instead of ${expected.size}`
    : undefined
}

/**
 * Reads every file, because a failing disk or an attacker changes contents without changing the size or the
 * modification time.
 */
async function compareContents(root: string, expected: TreeEntry): Promise<string | undefined> {
  if (expected.type !== 'file') return undefined
  const hasher = new Blake3Hasher()
  try {
    for await (const bytes of readChunks(toFsPath(root, expected.path))) hasher.update(bytes)
  } catch (error) {
    return `cannot be read: ${messageOf(error)}`
  }
  return hasher.digest('hex') === expected.blake3 ? undefined : 'different contents'
}

async function isLinkedToTarget(root: string, { path, target = path }: TreeEntry): Promise<boolean> {
  const link = await statIfExists(root, path)
  const original = await statIfExists(root, target)
  return link !== undefined && link.ino === original?.ino && link.dev === original.dev
}

/** Returns true if a backup with this file selection would leave out the given live file or directory. */
async function wasOmitted(root: string, selection: FileSelection, entry: TreeEntry): Promise<boolean> {
  const { path, type } = entry
  if (!isSelectedByName(selection, path, type)) return true
  if (selection.age && type !== 'folder' && !(await isWithinAge(root, path, selection.age))) return true
  return isSecret(root, selection, entry)
}

async function isSecret(root: string, selection: FileSelection, entry: TreeEntry): Promise<boolean> {
  if (entry.type !== 'file' || !selection.isScanned(entry.path)) return false
  const scan = new SecretScanner()
  try {
    for await (const bytes of readChunks(toFsPath(root, entry.path))) {
      scan.add(bytes)
      if (scan.found !== undefined) return true
    }
  } catch (error) {
    return ifMissing(false)(error)
  }
  return false
}

/**
 * Returns true if the live directory can be replaced as a whole with one rename. This is not possible if it contains
 * anything that the restore must leave where it is, such as a mount, or files that are excluded from backups or were
 * not requested.
 */
export async function canReplaceWholeTree(comparison: TreeComparison): Promise<boolean> {
  if (comparison.mounts.length > 0) return false
  // Start at 1, because the walk below includes the root directory and the changes do not.
  let replaced = 1
  for await (const { change } of listChanges(comparison, false)) {
    if (change === 'kept') return false
    if (change !== 'added') replaced += 1
  }
  const walkReport = createWalkReport()
  const everything = { ...SELECT_ALL, isOwnStorage: comparison.selection.isOwnStorage }
  for await (const _ of statTree(comparison.root, everything, walkReport)) if (--replaced < 0) return false
  return replaced === 0 && walkReport.omissions.list().length === 0
}
