/** Computes what a restore would change in a live directory tree, without modifying the tree. */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { readChunks } from '../../process/watchdog.ts'
import type { RestoreDiff } from '../driver.ts'
import { mergeJoinTrees, type TreeEntry } from './tree-index.ts'
import { formatPath, listAncestors, matchPathOrAncestor, toAbsoluteBytes } from './paths.ts'
import { type RequestedPaths, filterRequestedEntries } from './extract.ts'
import { SecretScanner } from './secrets.ts'
import {
  createWalkReport,
  type FileSelection,
  isMissingPathError,
  isWithinAge,
  SELECT_ALL,
  statEntry,
  statIfExists,
  statTree,
} from './selection.ts'

export type TreeChange =
  | { change: 'added'; wanted: TreeEntry }
  | { change: 'changed'; wanted: TreeEntry; there: TreeEntry; why: string }
  | { change: 'same'; wanted: TreeEntry; there: TreeEntry }
  | { change: 'removed'; there: TreeEntry }
  /** The file is missing from the recovery point because backups omit it, for example as a secret. A restore does not delete it. */
  | { change: 'kept'; there: TreeEntry }

export interface TreeComparison {
  root: string
  selection: FileSelection
  /** The selection at the time of the backup. Live files outside it are kept, even if the source selects them now. */
  recorded: FileSelection
  picks: RequestedPaths
  entries: AsyncIterable<TreeEntry>
}

/** Yields the changes in walk order, excluding the root directory. */
export async function* listChanges({ root, selection, recorded, picks, entries }: TreeComparison): AsyncGenerator<TreeChange> {
  const live = (await statIfExists(root, '.')) ? statTree(root, selection) : noEntries()
  const actual = filterEntries(live, ({ path }) => path !== '.' && picks.takes(path))
  const expected = filterEntries(filterRequestedEntries(entries, picks), ({ path }) => path !== '.')
  for await (const pair of mergeJoinTrees(expected, actual)) {
    const { wanted: indexed } = pair
    // The source may exclude a file now that the backup contains. It must be kept before it is overwritten, like any other.
    const existing = pair.there ?? (indexed && indexed.type !== 'folder' ? await statEntry(root, indexed.path) : undefined)
    if (indexed && existing) {
      const why = await describeEntryDifference(root, indexed, existing)
      yield why === undefined
        ? { change: 'same', wanted: indexed, there: existing }
        : { change: 'changed', wanted: indexed, there: existing, why }
    } else if (indexed) yield { change: 'added', wanted: indexed }
    else if (existing && picks.chosen(existing.path))
      yield {
        change: (await wasOmitted(root, recorded, existing)) || (await isSecret(root, selection, existing)) ? 'kept' : 'removed',
        there: existing,
      }
  }
}

async function* noEntries(): AsyncGenerator<TreeEntry> {}

async function* filterEntries(entries: AsyncIterable<TreeEntry>, predicate: (entry: TreeEntry) => boolean): AsyncGenerator<TreeEntry> {
  for await (const entry of entries) if (predicate(entry)) yield entry
}

/**
 * Describes how a live entry differs from the index, or returns undefined if it does not. A different modification time alone is ignored.
 */
async function describeEntryDifference(root: string, expected: TreeEntry, actual: TreeEntry): Promise<string | undefined> {
  const isHardLink = expected.type === 'hard link'
  if ((isHardLink ? 'file' : expected.type) !== actual.type) return `a ${actual.type} instead of a ${isHardLink ? 'file' : expected.type}`
  if (isHardLink && !(await isLinkedToTarget(root, expected))) return `does not share its file with ${formatPath(expected.target ?? '')}`
  if (expected.target !== actual.target && !isHardLink) return 'links to something else'
  if (expected.mode !== actual.mode && expected.type !== 'link')
    return `mode ${formatMode(actual.mode)} instead of ${formatMode(expected.mode)}`
  if (process.getuid?.() === 0 && (expected.uid !== actual.uid || expected.gid !== actual.gid))
    return `owner ${actual.uid}:${actual.gid} instead of ${expected.uid}:${expected.gid}`
  if (expected.type !== 'file') return undefined
  if (expected.size !== actual.size) return `${actual.size} bytes instead of ${expected.size}`
  // Like rsync, assume that the content is unchanged if the size and the modification time (in nanoseconds) are equal.
  if (expected.mtime === actual.mtime) return undefined
  return (await hashEntryContent(root, actual)) === expected.blake3 ? undefined : 'other contents'
}

const formatMode = (mode: number): string => mode.toString(8).padStart(4, '0')

async function isLinkedToTarget(root: string, { path, target = path }: TreeEntry): Promise<boolean> {
  const [one, other] = [await statIfExists(root, path), await statIfExists(root, target)]
  return one !== undefined && other !== undefined && one.ino === other.ino && one.dev === other.dev
}

const readEntryContent = (root: string, { path }: TreeEntry): AsyncIterable<Buffer> => readChunks(toAbsoluteBytes(root, path))

async function hashEntryContent(root: string, entry: TreeEntry): Promise<string> {
  const hasher = new Blake3Hasher()
  for await (const bytes of readEntryContent(root, entry)) hasher.update(bytes)
  return hasher.digest('hex')
}

/** True if a backup with this selection leaves out the live entry. */
async function wasOmitted(root: string, selection: FileSelection, entry: TreeEntry): Promise<boolean> {
  const { path, type } = entry
  if (selection.leftOut(path, type) || listAncestors(path).some((folder) => selection.leftOut(folder, 'folder'))) return true
  if (selection.include && matchPathOrAncestor(selection.include, path) === undefined) return true
  if (selection.age && type !== 'folder' && !(await isWithinAge(root, path, selection.age))) return true
  return isSecret(root, selection, entry)
}

async function isSecret(root: string, selection: FileSelection, entry: TreeEntry): Promise<boolean> {
  if (entry.type !== 'file' || !selection.scanned(entry.path)) return false
  const scan = new SecretScanner()
  try {
    for await (const bytes of readEntryContent(root, entry)) {
      scan.add(bytes)
      if (scan.found !== undefined) return true
    }
  } catch (error) {
    if (!isMissingPathError(error)) throw error
  }
  return false
}

const MAX_LISTED_CHANGES = 20

export async function summarizeChanges(comparison: TreeComparison, target: string): Promise<RestoreDiff> {
  const difference: RestoreDiff = { target, added: 0, changed: 0, removed: 0, same: 0, changes: [] }
  for await (const one of listChanges(comparison)) {
    if (one.change === 'kept') continue
    difference[one.change] += 1
    if (one.change === 'same' || difference.changes.length >= MAX_LISTED_CHANGES) continue
    const { path } = one.change === 'removed' ? one.there : one.wanted
    difference.changes.push({ change: one.change, name: formatPath(path), ...(one.change === 'changed' && { why: one.why }) })
  }
  return difference
}

/** True if the restore has no existing files to keep, so that it can replace the root directory with a rename. */
export async function canReplaceWholeTree(comparison: TreeComparison): Promise<boolean> {
  const walkReport = createWalkReport()
  let all = 0
  for await (const _ of statTree(comparison.root, SELECT_ALL, walkReport)) all += 1
  // Start at 1, because `all` includes the root directory and the changes do not.
  let seen = 1
  for await (const { change } of listChanges(comparison)) {
    if (change === 'kept') return false
    if (change !== 'added') seen += 1
  }
  return seen === all && walkReport.omissions.list().length === 0
}
