/** Decides which files belong to a source (by include and exclude patterns, secret names and age), and walks the tree to list them. */
import type { BigIntStats, Dirent } from 'node:fs'
import { lstat, opendir, readlink } from 'node:fs/promises'
import { parseDurationSeconds } from '../../core/format.ts'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { createOmissions, excludedBy, type OmissionCollector, type OmissionReason } from '../../core/omissions.ts'
import type { Manifest } from '../../core/records.ts'
import { noteProgress } from '../../process/watchdog.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import type { FilesSourceConfig } from './config.ts'
import { formatNanoseconds, type TreeEntry } from './tree-index.ts'
import {
  type BytePath,
  compilePatterns,
  formatPath,
  joinBytePath,
  listAncestors,
  matchPathOrAncestor,
  type PathPatterns,
  toFsPath,
} from './paths.ts'
import { secretNameReason } from './secrets.ts'
import type { TarMemberType } from '../kit/tar-reader.ts'

export interface FileSelection {
  /** The patterns of the paths to back up. Undefined if all paths are included. */
  include?: PathPatterns
  /** Returns the reason for excluding a path and its descendants from the backup, or undefined if the path is not excluded. */
  findExclusion(path: BytePath, type: TarMemberType | undefined): OmissionReason | undefined
  /** True if the file's content must be scanned for secrets. */
  isScanned(path: BytePath): boolean
  /** The accepted range of modification times, in nanoseconds since the Unix epoch. */
  age?: { from?: bigint; to?: bigint }
}

/** Matches the working directories that a restore creates inside the source directory. These directories are never backed up. */
const INTERNAL_DIR = /^\.holdfast_(restore|pre_restore)_[^/]*(\/|$)/

/** Selects all files. Used to compare a restored tree with its index. */
export const SELECT_ALL: FileSelection = { findExclusion: () => undefined, isScanned: () => false }

type SelectionConfig = Pick<FilesSourceConfig, 'include' | 'exclude' | 'secrets' | 'maxAge' | 'minAge'>

export function createFileSelection({ include, exclude, secrets, maxAge, minAge }: SelectionConfig, now = Date.now()): FileSelection {
  const excluded = compilePatterns(exclude)
  const secretNames = compilePatterns(secrets.exclude)
  const allowed = compilePatterns(secrets.allow)
  const isAllowed = (path: BytePath) => matchPathOrAncestor(allowed, path) !== undefined
  const toTime = (age: string | undefined) => (age ? BigInt(now - 1000 * parseDurationSeconds(age)) * 1_000_000n : undefined)
  return {
    include: include && compilePatterns(include),
    findExclusion(path, type) {
      if (excluded.match(path) !== undefined) return excludedBy('exclude')
      if (INTERNAL_DIR.test(path)) return { cause: 'unsupported', reason: 'files that an earlier restore left behind' }
      // Secret names do not apply to directories, such as a virtual environment called `.env`. The files inside are checked by their own
      // names.
      if (type === 'folder' || secretNames.match(path) === undefined || isAllowed(path)) return undefined
      return secretNameReason({ secrets })
    },
    isScanned: (path) => secrets.detect && !isAllowed(path),
    age: maxAge || minAge ? { from: toTime(maxAge), to: toTime(minAge) } : undefined,
  }
}

/** True if the patterns select the path and exclude none of its ancestors. Ignores the age and the content of a file. */
export function isSelectedByName({ include, findExclusion }: FileSelection, path: BytePath, type: TarMemberType): boolean {
  if (findExclusion(path, type) || listAncestors(path).some((folder) => findExclusion(folder, 'folder'))) return false
  return !include || matchPathOrAncestor(include, path) !== undefined
}

/** Returns the settings that select files. A manifest stores them as `consistency.selection`. */
export function selectionSettings({ include, exclude, secrets, maxAge, minAge }: SelectionConfig): SelectionConfig {
  return { exclude, secrets, ...(include && { include }), ...(maxAge && { maxAge }), ...(minAge && { minAge }) }
}

/**
 * Rebuilds the file filter (include and exclude patterns, age limits, and rules for files with secrets) from the settings in a backup's
 * manifest. Age limits are relative to the time of the backup.
 */
export function recordedSelection({ consistency }: Manifest): FileSelection {
  const settings = consistency['selection'] as SelectionConfig | undefined
  return settings ? createFileSelection(settings, Date.parse(consistency.time)) : SELECT_ALL
}

/** The result of walking a directory tree: the skipped paths, and the `include` patterns that matched. */
export interface WalkReport {
  omissions: OmissionCollector
  /** The `include` patterns that matched at least one path. */
  matched: Set<string>
}

export const createWalkReport = (): WalkReport => ({ omissions: createOmissions(), matched: new Set() })

interface WalkFrame {
  path: BytePath
  names: Iterator<string, undefined>
  /** True if an `include` pattern matches the directory or one of its ancestors, so that all its contents are included. */
  isIncluded: boolean
  isYielded?: boolean
}

/**
 * Yields the selected paths in walk order: a directory before its contents, and siblings in byte order. Keeps only the listings of the
 * current directory and its ancestors in memory. A subdirectory that vanishes is treated as empty.
 */
export async function* walkTree(root: string, selection: FileSelection, report = createWalkReport()): AsyncGenerator<BytePath> {
  const { include, age } = selection
  const frames: WalkFrame[] = [{ path: '.', names: await readSortedNames(root, '.'), isIncluded: !include }]
  yield* takeUnyieldedFolders(frames)
  for (let frame = frames.at(-1); frame; frame = frames.at(-1)) {
    const item = frame.names.next().value
    if (item === undefined) {
      frames.pop()
      continue
    }
    const type = TYPE_BY_LETTER[item.slice(-1)]
    const path = joinBytePath(frame.path, item.slice(0, -2))
    const omit = (reason: OmissionReason) => report.omissions.add(reason, [`${formatPath(path)}${type === 'folder' ? '/' : ''}`])
    const pattern = include?.match(path)
    const isIncluded = frame.isIncluded || pattern !== undefined
    const isReachable = isIncluded || (type === 'folder' && include?.reaches(path))
    const exclusion = isReachable ? selection.findExclusion(path, type) : excludedBy('include')
    if (exclusion) {
      omit(exclusion)
      continue
    }
    if (pattern !== undefined) report.matched.add(pattern)
    if (type === 'folder') {
      frames.push({ path, names: await readSortedNames(root, path), isIncluded })
      // Any other directory is yielded only if it has a selected file.
      if (isIncluded && !age) yield* takeUnyieldedFolders(frames)
    } else if (type === undefined) omit({ cause: 'unsupported', reason: 'sockets and devices hold no data' })
    else if (age && !(await isWithinAge(root, path, age))) omit(excludedBy('minAge or maxAge'))
    else {
      yield* takeUnyieldedFolders(frames)
      yield path
    }
  }
}

function* takeUnyieldedFolders(frames: WalkFrame[]): Generator<BytePath> {
  for (const frame of frames) {
    if (!frame.isYielded) yield frame.path
    frame.isYielded = true
  }
}

const TYPE_BY_LETTER: Record<string, TarMemberType> = { d: 'folder', f: 'file', l: 'link', p: 'fifo' }

/** Returns the letter for a file type: `d` (directory), `f` (file), `l` (symlink), `p` (FIFO), or `?` (socket or device). */
function getTypeLetter(entry: Dirent | BigIntStats): string {
  if (entry.isDirectory()) return 'd'
  if (entry.isFile()) return 'f'
  if (entry.isSymbolicLink()) return 'l'
  return entry.isFIFO() ? 'p' : '?'
}

/**
 * Returns the sorted names in a directory, each followed by NUL and a type letter. One string per entry keeps memory use low for large
 * directories.
 */
async function readSortedNames(root: string, folder: BytePath): Promise<WalkFrame['names']> {
  const names: string[] = []
  try {
    // Latin-1 maps each byte of a name to one character. The `Dirent` type does not reflect the encoding.
    const entries = await opendir(toFsPath(root, folder), { encoding: 'latin1', bufferSize: 1024 })
    for await (const entry of entries) {
      noteProgress()
      names.push(`${entry.name}\0${getTypeLetter(entry)}`)
    }
  } catch (error) {
    if (isMissingPathError(error) && folder !== '.') return [].values()
    throw unreadableDirError(root, folder, error)
  }
  return names.sort().values()
}

/** True if the error means that the path is missing, or that an ancestor is no longer a directory. */
const isMissingPathError = (error: unknown): boolean => ['ENOENT', 'ENOTDIR'].includes((error as NodeJS.ErrnoException).code ?? '')

function unreadableDirError(root: string, folder: BytePath, cause: unknown): HoldfastError {
  const path = folder === '.' ? root : `${root}/${formatPath(folder)}`
  if (isMissingPathError(cause))
    return errors.sourceUnreachable(`Cannot back up ${path}: there is no such folder`, {
      object: path,
      cause,
      next: 'correct the root setting of the source, or mount its disk',
    })
  return errors.sourceUnfit(`Cannot read ${path}: ${messageOf(cause)}`, {
    object: path,
    cause,
    next: `grant the worker's user read access, or add the path to the source's exclude list`,
  })
}

export async function isWithinAge(root: string, path: BytePath, { from, to }: NonNullable<FileSelection['age']>): Promise<boolean> {
  const stat = await statIfExists(root, path)
  return stat !== undefined && (from === undefined || stat.mtimeNs >= from) && (to === undefined || stat.mtimeNs <= to)
}

/** Returns the `lstat` result, or undefined if the path does not exist. */
export const statIfExists = (root: string, path: BytePath): Promise<BigIntStats | undefined> =>
  lstat(toFsPath(root, path), { bigint: true }).catch(ifMissing(undefined))

/** Number of concurrent `lstat` calls. */
const STAT_BATCH_SIZE = 64

/** Yields index entries for the selected paths, without reading file contents. */
export async function* statTree(root: string, selection: FileSelection, report?: WalkReport): AsyncGenerator<TreeEntry> {
  const batch: BytePath[] = []
  const statBatch = async () => {
    const entries = await Promise.all(batch.splice(0).map((path) => statEntry(root, path)))
    noteProgress()
    return entries.filter((entry) => entry !== undefined)
  }
  for await (const path of walkTree(root, selection, report)) {
    batch.push(path)
    if (batch.length === STAT_BATCH_SIZE) yield* await statBatch()
  }
  yield* await statBatch()
}

/** Returns the current entry for a path, without a content hash. Returns undefined if the path is missing or is a socket. */
export async function statEntry(root: string, path: BytePath): Promise<TreeEntry | undefined> {
  const stat = await statIfExists(root, path)
  if (!stat || stat.isSocket()) return undefined
  const type = TYPE_BY_LETTER[getTypeLetter(stat)] ?? 'device'
  const target = type === 'link' ? await readlink(toFsPath(root, path), { encoding: 'latin1' }).catch(() => undefined) : undefined
  if (type === 'link' && target === undefined) return undefined
  const size = type === 'file' ? Number(stat.size) : 0
  const mode = Number(stat.mode) & 0o7777
  return { path, type, mode, uid: Number(stat.uid), gid: Number(stat.gid), size, mtime: formatNanoseconds(stat.mtimeNs), target }
}
