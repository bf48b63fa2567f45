/**
 * Decides which files belong to a source (by include and exclude patterns, secret names and age), and walks the tree to
 * list them.
 */
import { type BigIntStats, constants, type Dirent, lstatSync } from 'node:fs'
import { lstat, opendir, readlink } from 'node:fs/promises'
import { setImmediate } from 'node:timers/promises'
import { parseDurationSeconds } from '../../core/format.ts'
import { hasErrnoCode, errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import {
  createOmissions,
  excludedBy,
  type OmissionCollector,
  type OmissionReason,
  VANISHED,
} from '../../core/points/omissions.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { noteProgress } from '../../util/concurrency/watchdog.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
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
import { OWN_STORAGE } from '../../driver-kit/own-storage.ts'
import type { TarMemberType } from '../../driver-kit/tar-reader.ts'

export interface FileSelection {
  /** The patterns of the paths to back up. Undefined if all paths are included. */
  include?: PathPatterns
  /**
   * Returns the reason for excluding a path and its descendants from the backup, or undefined if the path is not
   * excluded.
   */
  findExclusion(path: BytePath, type: TarMemberType | undefined): OmissionReason | undefined
  /** True if the path is Holdfast's own storage. `has` tells whether it is a directory with a file of that name. */
  isOwnStorage?(path: BytePath, has: (name: string) => boolean): boolean
  /** The mount points that `findExclusion` excludes because they do not answer. */
  silentMounts?: BytePath[]
  /** True if the file's content must be scanned for secrets. */
  isScanned(path: BytePath): boolean
  /** The accepted range of modification times, in nanoseconds since the Unix epoch. */
  age?: { from?: bigint; to?: bigint }
}

/**
 * Matches the working directories that a restore creates inside the source directory. These directories are never
 * backed up.
 */
const INTERNAL_DIR = /^\.holdfast_(restore|pre_restore)_[^/]*(\/|$)/

/** Selects all files. Used to compare a restored tree with its index. */
export const SELECT_ALL: FileSelection = { findExclusion: () => undefined, isScanned: () => false }

type SelectionConfig = Pick<FilesSourceConfig, 'include' | 'exclude' | 'secrets' | 'maxAge' | 'minAge'>

export function createFileSelection(
  { include, exclude, secrets, maxAge, minAge }: SelectionConfig,
  now = Date.now(),
): FileSelection {
  const excluded = compilePatterns(exclude)
  const secretNames = compilePatterns(secrets.exclude)
  const allowed = compilePatterns(secrets.allow)
  const isAllowed = (path: BytePath) => matchPathOrAncestor(allowed, path) !== undefined
  const toTime = (age: string | undefined) =>
    age ? BigInt(now - 1000 * parseDurationSeconds(age)) * 1_000_000n : undefined
  return {
    include: include && compilePatterns(include),
    findExclusion(path, type) {
      if (excluded.match(path) !== undefined) return excludedBy('exclude')
      if (INTERNAL_DIR.test(path))
        return { id: 'restore-leftover', cause: 'unsupported', reason: 'files that an earlier restore left behind' }
      // Secret names do not apply to directories, such as a virtual environment called `.env`. The files inside are
      // checked by their own names.
      if (type === 'folder' || secretNames.match(path) === undefined || isAllowed(path)) return undefined
      return secretNameReason({ secrets })
    },
    isScanned: (path) => secrets.detect && (secrets.allow.length === 0 || !isAllowed(path)),
    age: maxAge || minAge ? { from: toTime(maxAge), to: toTime(minAge) } : undefined,
  }
}

/**
 * True if the patterns select the path and exclude none of its ancestors. Ignores the age and the content of a file.
 */
export function isSelectedByName(
  { include, findExclusion }: FileSelection,
  path: BytePath,
  type: TarMemberType,
): boolean {
  if (findExclusion(path, type) || listAncestors(path).some((folder) => findExclusion(folder, 'folder'))) return false
  return !include || matchPathOrAncestor(include, path) !== undefined
}

/** Returns the settings that select files. A manifest stores them as `consistency.selection`. */
export function selectionSettings({ include, exclude, secrets, maxAge, minAge }: SelectionConfig): SelectionConfig {
  return { exclude, secrets, ...(include && { include }), ...(maxAge && { maxAge }), ...(minAge && { minAge }) }
}

/**
 * Rebuilds the file filter (include and exclude patterns, age limits, and rules for files with secrets) from the
 * settings in a backup's manifest. Age limits are relative to the time of the backup.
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
  /** The paths that were left out as Holdfast's own storage. */
  ownFolders: BytePath[]
}

export const createWalkReport = (): WalkReport => ({ omissions: createOmissions(), matched: new Set(), ownFolders: [] })

/** A selected path and its `lstat` result. */
export interface WalkedPath {
  path: BytePath
  stat: BigIntStats
  /** The time just before the `lstat` call, in milliseconds since the Unix epoch. */
  seenAt: number
}

interface WalkFrame {
  folder: WalkedPath
  names: Iterator<string, undefined>
  /**
   * True if an `include` pattern matches the directory or one of its ancestors, so that all its contents are included.
   */
  isIncluded: boolean
  isYielded?: boolean
  hasFile(name: string): boolean
}

/**
 * Yields the selected paths in walk order: a directory before its contents, and siblings in byte order. Keeps only the
 * listings of the current directory and its ancestors in memory. A path that vanishes during the walk is reported as an
 * omission.
 */
export async function* walkTree(
  root: string,
  selection: FileSelection,
  report = createWalkReport(),
): AsyncGenerator<WalkedPath> {
  const { include, age } = selection
  const timeSlice = new TimeSlice()
  const top = await openFolder(root, '.', !include)
  if (!top) throw missingRootError(root)
  const frames = [top]
  yield* takeUnyieldedFolders(frames)
  for (let frame = frames.at(-1); frame; frame = frames.at(-1)) {
    if (timeSlice.isOver()) await timeSlice.renew()
    const item = frame.names.next().value
    if (item === undefined) {
      frames.pop()
      continue
    }
    const type = TYPE_BY_LETTER[item.slice(-1)]
    const path = joinBytePath(frame.folder.path, item.slice(0, -2))
    const omit = (reason: OmissionReason) =>
      report.omissions.add(reason, [`${formatPath(path)}${type === 'folder' ? '/' : ''}`])
    const pattern = include?.match(path)
    const isIncluded = frame.isIncluded || pattern !== undefined
    const isReachable = isIncluded || (type === 'folder' && include?.reaches(path))
    const exclusion = isReachable ? selection.findExclusion(path, type) : excludedBy('include')
    if (exclusion) {
      omit(exclusion)
      continue
    }
    if (pattern !== undefined) report.matched.add(pattern)
    const isOwn = (type === 'folder' || frames.length === 1) && selection.isOwnStorage?.(path, () => false)
    const opened = type === 'folder' && !isOwn ? await openFolder(root, path, isIncluded) : undefined
    if (isOwn || (opened && selection.isOwnStorage?.(path, opened.hasFile))) {
      omit(OWN_STORAGE)
      report.ownFolders.push(path)
    } else if (type === 'folder') {
      if (opened) frames.push(opened)
      else omit(VANISHED)
      // Any other directory is yielded only if it has a selected file.
      if (opened && isIncluded && !age) yield* takeUnyieldedFolders(frames)
    } else if (type === undefined)
      omit({ id: 'special-files', cause: 'unsupported', reason: 'sockets and devices hold no data' })
    else {
      const file = statFile(root, path)
      if (!file) omit(VANISHED)
      else if (age && !hasAge(file.stat, age)) omit(excludedBy('minAge or maxAge'))
      else {
        if (!frame.isYielded) yield* takeUnyieldedFolders(frames)
        yield file
      }
    }
  }
}

function* takeUnyieldedFolders(frames: WalkFrame[]): Generator<WalkedPath> {
  for (const frame of frames) {
    if (!frame.isYielded) yield frame.folder
    frame.isYielded = true
  }
}

const TIME_SLICE_MS = 20

/**
 * Limits how long synchronous file system calls block the event loop. They cost a fraction of the CPU time of
 * asynchronous calls.
 */
class TimeSlice {
  #start = performance.now()

  isOver = (): boolean => performance.now() - this.#start > TIME_SLICE_MS

  async renew(): Promise<void> {
    noteProgress()
    await setImmediate()
    this.#start = performance.now()
  }
}

const TYPE_BY_LETTER: Record<string, TarMemberType> = { d: 'folder', f: 'file', l: 'link', p: 'fifo' }

/**
 * Returns the letter for a file type: `d` (directory), `f` (file), `l` (symlink), `p` (FIFO), or `?` (socket or
 * device).
 */
function getTypeLetter(entry: Dirent): string {
  if (entry.isDirectory()) return 'd'
  if (entry.isFile()) return 'f'
  if (entry.isSymbolicLink()) return 'l'
  return entry.isFIFO() ? 'p' : '?'
}

/** Returns undefined if the file is missing. */
export function statFile(root: string, path: BytePath): WalkedPath | undefined {
  try {
    const seenAt = Date.now()
    return { path, stat: lstatSync(toFsPath(root, path), { bigint: true }), seenAt }
  } catch (error) {
    if (isMissingPathError(error)) return undefined
    throw unreadablePathError(root, path, error)
  }
}

/**
 * Lists a directory, or returns undefined if it is missing. Each name is followed by NUL and a type letter, because one
 * string per entry keeps memory use low for large directories. The first calls are asynchronous, so that an
 * unresponsive mount does not block the worker.
 */
async function openFolder(root: string, path: BytePath, isIncluded: boolean): Promise<WalkFrame | undefined> {
  // The trailing slash resolves a root that is a symbolic link.
  const fsPath = path === '.' ? `${root}/` : toFsPath(root, path)
  try {
    const seenAt = Date.now()
    const stat = await lstat(fsPath, { bigint: true })
    if (!stat.isDirectory()) return undefined
    // Latin-1 maps each byte of a name to one character. The `Dirent` type does not reflect the encoding.
    const entries = await opendir(fsPath, { encoding: 'latin1', bufferSize: 1024 })
    const names: string[] = []
    const timeSlice = new TimeSlice()
    try {
      for (let entry = await entries.read(); entry; entry = entries.readSync()) {
        names.push(`${entry.name}\0${getTypeLetter(entry)}`)
        if (timeSlice.isOver()) await timeSlice.renew()
      }
    } finally {
      entries.closeSync()
    }
    return {
      folder: { path, stat, seenAt },
      names: names.sort().values(),
      isIncluded,
      hasFile: (name) => names.includes(`${name}\0f`),
    }
  } catch (error) {
    if (isMissingPathError(error)) return undefined
    throw unreadablePathError(root, path, error)
  }
}

/** True if the error means that the path is missing, or that an ancestor is no longer a directory. */
const isMissingPathError = (error: unknown): boolean => hasErrnoCode(error, 'ENOENT', 'ENOTDIR')

const missingRootError = (root: string): HoldfastError =>
  errors.sourceUnreachable(`Cannot back up ${root}: there is no such folder`, {
    object: root,
    next: 'correct the root setting of the source, or mount its disk',
  })

function unreadablePathError(root: string, relative: BytePath, cause: unknown): HoldfastError {
  const path = relative === '.' ? root : `${root}/${formatPath(relative)}`
  return errors.sourceUnfit(`Cannot read ${path}: ${messageOf(cause)}`, {
    object: path,
    cause,
    next: `grant the worker's user read access, or add the path to the source's exclude list`,
  })
}

type AgeRange = NonNullable<FileSelection['age']>

const hasAge = ({ mtimeNs }: BigIntStats, { from, to }: AgeRange): boolean =>
  (from === undefined || mtimeNs >= from) && (to === undefined || mtimeNs <= to)

export async function isWithinAge(root: string, path: BytePath, age: AgeRange): Promise<boolean> {
  const stat = await statIfExists(root, path)
  return stat !== undefined && hasAge(stat, age)
}

/** Returns the `lstat` result, or undefined if the path does not exist. */
export const statIfExists = (root: string, path: BytePath): Promise<BigIntStats | undefined> =>
  lstat(toFsPath(root, path), { bigint: true }).catch(ifMissing(undefined))

/** Yields index entries for the selected paths, without reading file contents. */
export async function* statTree(
  root: string,
  selection: FileSelection,
  report?: WalkReport,
): AsyncGenerator<TreeEntry> {
  for await (const { path, stat } of walkTree(root, selection, report)) {
    const entry = await addLinkTarget(root, entryFromStat(path, stat))
    if (entry) yield entry
  }
}

/**
 * Returns the current entry for a path, without a content hash. Returns undefined if the path is missing or is a
 * socket.
 */
export async function statEntry(root: string, path: BytePath): Promise<TreeEntry | undefined> {
  const stat = await statIfExists(root, path)
  return !stat || stat.isSocket() ? undefined : addLinkTarget(root, entryFromStat(path, stat))
}

/** Adds the target to the entry of a symbolic link. Returns undefined if the link has vanished. */
async function addLinkTarget(root: string, entry: TreeEntry): Promise<TreeEntry | undefined> {
  if (entry.type !== 'link') return entry
  const target = await readlink(toFsPath(root, entry.path), { encoding: 'latin1' }).catch(() => undefined)
  return target === undefined ? undefined : { ...entry, target }
}

/** Returns the fields of an entry that `lstat` provides. */
export function entryFromStat(path: BytePath, stat: BigIntStats): TreeEntry {
  const mode = Number(stat.mode)
  const type = TYPE_BY_MODE[mode & constants.S_IFMT] ?? 'device'
  const size = type === 'file' ? Number(stat.size) : 0
  return {
    path,
    type,
    mode: mode & 0o7777,
    uid: Number(stat.uid),
    gid: Number(stat.gid),
    size,
    mtime: formatNanoseconds(stat.mtimeNs),
  }
}

const TYPE_BY_MODE: Record<number, TarMemberType> = {
  [constants.S_IFDIR]: 'folder',
  [constants.S_IFREG]: 'file',
  [constants.S_IFLNK]: 'link',
  [constants.S_IFIFO]: 'fifo',
}
