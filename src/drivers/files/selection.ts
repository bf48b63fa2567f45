/** Decides which files belong to a source (by include and exclude patterns, secret names and age), and walks the tree to list them. */
import type { BigIntStats, Dirent } from 'node:fs'
import { lstat, opendir, readlink } from 'node:fs/promises'
import { parseDurationSeconds } from '../../core/format.ts'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { createOmissions, excludedBy, type OmissionCollector, type OmissionReason } from '../../core/omissions.ts'
import type { Manifest } from '../../core/records.ts'
import { noteProgress } from '../../process/watchdog.ts'
import type { FilesSourceConfig } from './config.ts'
import { type TreeEntry, entryFromStat } from './tree-index.ts'
import {
  type BytePath,
  compilePatterns,
  formatPath,
  joinBytePath,
  matchPathOrAncestor,
  type PathPatterns,
  toAbsoluteBytes,
  toFsPath,
  toText,
} from './paths.ts'
import { secretNameReason } from './secrets.ts'
import type { TarMemberType } from '../kit/tar-reader.ts'

export interface FileSelection {
  /** Undefined if all paths are included. */
  include: PathPatterns | undefined
  /** Returns why the path and its descendants are omitted, or undefined if they are not. `own` means that a restore created the path. */
  leftOut(path: BytePath, type: TarMemberType): 'excluded' | 'own' | 'secret' | undefined
  /** The reason to record if `leftOut` returns `secret`. */
  secretName: OmissionReason
  /** True if the file's content must be scanned for secrets. */
  scanned(path: BytePath): boolean
  /** The accepted range of modification times, in nanoseconds since the Unix epoch. */
  age: { from?: bigint; to?: bigint } | undefined
}

/** Matches the directories that a restore creates inside a root. They are never backed up. */
const INTERNAL_DIR = /^\.holdfast_(restore|pre_restore)_[^/]*(\/|$)/
export const getInternalDirName = (kind: 'restore' | 'pre_restore', rest: string): string => `.holdfast_${kind}_${rest}`

/** Selects all files. Used to compare a restored tree with its index. */
export const SELECT_ALL: FileSelection = {
  include: undefined,
  leftOut: () => undefined,
  secretName: excludedBy('secrets.exclude'),
  scanned: () => false,
  age: undefined,
}

type SelectionConfig = Pick<FilesSourceConfig, 'include' | 'exclude' | 'secrets' | 'maxAge' | 'minAge'>

export function createFileSelection({ include, exclude, secrets, maxAge, minAge }: SelectionConfig, now = Date.now()): FileSelection {
  const included = include && compilePatterns(include)
  const excluded = compilePatterns(exclude)
  const secret = compilePatterns(secrets.exclude)
  const allowed = compilePatterns(secrets.allow)
  const before = (duration: string) => BigInt(now - 1000 * parseDurationSeconds(duration)) * 1_000_000n
  return {
    include: included,
    leftOut(path, type) {
      if (excluded.match(path) !== undefined) return 'excluded'
      if (INTERNAL_DIR.test(toText(path))) return 'own'
      // Secret names do not apply to directories, such as a virtual environment called `.env`. The files inside are checked by their own
      // names.
      if (type === 'folder' || secret.match(path) === undefined) return undefined
      return matchPathOrAncestor(allowed, path) === undefined ? 'secret' : undefined
    },
    secretName: secretNameReason({ secrets }),
    scanned: (path) => secrets.detect && matchPathOrAncestor(allowed, path) === undefined,
    age:
      maxAge === undefined && minAge === undefined
        ? undefined
        : { ...(maxAge !== undefined && { from: before(maxAge) }), ...(minAge !== undefined && { to: before(minAge) }) },
  }
}

/** Returns the settings that select files. A manifest stores them as `consistency.selection`. */
export function selectionSettings({ include, exclude, secrets, maxAge, minAge }: SelectionConfig): SelectionConfig {
  return { exclude, secrets, ...(include && { include }), ...(maxAge && { maxAge }), ...(minAge && { minAge }) }
}

/** Returns the selection as it was at the time of the backup. */
export function recordedSelection({ consistency }: Manifest): FileSelection {
  const settings = consistency['selection'] as SelectionConfig | undefined
  return settings ? createFileSelection(settings, Date.parse(consistency.time)) : SELECT_ALL
}

export interface WalkedPath {
  path: BytePath
  type: TarMemberType
}

/** The paths that a walk skipped, and the patterns that it used. */
export interface WalkReport {
  omissions: OmissionCollector
  /** The `include` patterns that matched at least one path. */
  matched: Set<string>
}

export const createWalkReport = (): WalkReport => ({ omissions: createOmissions(), matched: new Set() })

interface WalkFrame {
  path: BytePath
  names: string[]
  at: number
  /** True if the directory or one of its ancestors is included as a whole. */
  whole: boolean
  yielded: boolean
}

/**
 * Yields the selected paths in walk order: a directory before its contents, and siblings in byte order. Keeps only the listings of the
 * current directory and its ancestors in memory. A subdirectory that vanishes is treated as empty.
 */
export async function* walkTree(
  root: string,
  selection: FileSelection,
  report: WalkReport = createWalkReport(),
): AsyncGenerator<WalkedPath> {
  const { include, age } = selection
  const all = include === undefined
  yield { path: '.', type: 'folder' }
  const frames: WalkFrame[] = [{ path: '.', names: await readSortedNames(root, '.'), at: 0, whole: all, yielded: true }]
  for (let frame = frames.at(-1); frame; frame = frames.at(-1)) {
    const item = frame.names[frame.at]
    frame.at += 1
    if (item === undefined) {
      frames.pop()
      continue
    }
    const type: TarMemberType | undefined = TYPE_BY_LETTER[item.at(-1) as keyof typeof TYPE_BY_LETTER]
    const path = joinBytePath(frame.path, item.slice(0, -2))
    const omit = (reason: OmissionReason) => report.omissions.add(reason, [`${formatPath(path)}${type === 'folder' ? '/' : ''}`])
    const pattern = include?.match(path)
    const whole = frame.whole || pattern !== undefined
    if (!whole && !(type === 'folder' && include?.reaches(path))) {
      omit(excludedBy('include'))
      continue
    }
    const why = selection.leftOut(path, type)
    if (why === 'excluded') omit(excludedBy('exclude'))
    if (why === 'own') omit({ cause: 'unsupported', reason: 'files that an earlier restore left behind' })
    if (why === 'secret') omit(selection.secretName)
    if (why !== undefined) continue
    if (pattern !== undefined) report.matched.add(pattern)
    if (type === 'folder') {
      const yielded = whole && age === undefined
      if (yielded) yield* yieldPendingAncestors(frames)
      if (yielded) yield { path, type }
      frames.push({ path, names: await readSortedNames(root, path), at: 0, whole, yielded })
      continue
    }
    if (type === 'device' || type === undefined) {
      omit({ cause: 'unsupported', reason: 'sockets and devices hold no data' })
      continue
    }
    if (age && !(await isWithinAge(root, path, age))) {
      omit(excludedBy('minAge or maxAge'))
      continue
    }
    yield* yieldPendingAncestors(frames)
    yield { path, type }
  }
}

/** Yields the ancestor directories that have not been yielded yet. */
function* yieldPendingAncestors(frames: WalkFrame[]): Generator<WalkedPath> {
  for (const frame of frames) {
    if (frame.yielded) continue
    frame.yielded = true
    yield { path: frame.path, type: 'folder' }
  }
}

const TYPE_BY_LETTER = { d: 'folder', f: 'file', l: 'link', p: 'fifo', v: 'device' } as const satisfies Record<string, TarMemberType>

const SOCKET = 's'

function getTypeLetter(entry: Dirent): keyof typeof TYPE_BY_LETTER | typeof SOCKET {
  if (entry.isDirectory()) return 'd'
  if (entry.isFile()) return 'f'
  if (entry.isSymbolicLink()) return 'l'
  if (entry.isFIFO()) return 'p'
  return entry.isSocket() ? SOCKET : 'v'
}

/**
 * Returns the sorted names in a directory, each followed by NUL and a type letter. One string per entry keeps memory use low for large
 * directories.
 */
async function readSortedNames(root: string, folder: BytePath): Promise<string[]> {
  const names: string[] = []
  try {
    // Latin-1 maps each byte of a name to one character. The `Dirent` type does not reflect the encoding.
    const entries = await opendir(toFsPath(root, folder), { encoding: 'latin1', bufferSize: 1024 })
    for await (const entry of entries) {
      noteProgress()
      names.push(`${entry.name}\0${getTypeLetter(entry)}`)
    }
  } catch (error) {
    if (isMissingPathError(error) && folder !== '.') return []
    throw unreadableDirError(root, folder, error)
  }
  return names.sort()
}

/** True if the error means that the path is missing, or that an ancestor is no longer a directory. */
export const isMissingPathError = (error: unknown): boolean => ['ENOENT', 'ENOTDIR'].includes((error as NodeJS.ErrnoException).code ?? '')

function unreadableDirError(root: string, folder: BytePath, cause: unknown): HoldfastError {
  const path = folder === '.' ? root : `${root}/${formatPath(folder)}`
  if (isMissingPathError(cause))
    return errors.sourceUnreachable(`Cannot back up ${path}: there is no such folder`, {
      object: path,
      cause,
      next: 'correct root of the source, or mount its disk',
    })
  return errors.sourceUnfit(`Cannot read ${path}: ${messageOf(cause)}`, {
    object: path,
    cause,
    next: `let the worker's user read it, or add it to exclude of the source`,
  })
}

export async function isWithinAge(root: string, path: BytePath, { from, to }: NonNullable<FileSelection['age']>): Promise<boolean> {
  const stat = await statIfExists(root, path)
  return stat !== undefined && (from === undefined || stat.mtimeNs >= from) && (to === undefined || stat.mtimeNs <= to)
}

/** Returns the `lstat` result, or undefined if the path does not exist. */
export async function statIfExists(root: string, path: BytePath): Promise<BigIntStats | undefined> {
  return lstat(toAbsoluteBytes(root, path), { bigint: true }).catch((error: unknown) => {
    if (isMissingPathError(error)) return undefined
    throw error
  })
}

/** Number of concurrent `lstat` calls. */
const STAT_BATCH_SIZE = 64

/** Yields index entries for the selected paths, without reading file contents. */
export async function* statTree(root: string, selection: FileSelection, report?: WalkReport): AsyncGenerator<TreeEntry> {
  let batch: WalkedPath[] = []
  const statBatch = async function* (): AsyncGenerator<TreeEntry> {
    const found = await Promise.all(batch.map((one) => statEntry(root, one.path)))
    batch = []
    noteProgress()
    yield* found.filter((entry) => entry !== undefined)
  }
  for await (const one of walkTree(root, selection, report)) {
    batch.push(one)
    if (batch.length === STAT_BATCH_SIZE) yield* statBatch()
  }
  yield* statBatch()
}

/** Returns the current entry for a path, or undefined if the path is missing or is a socket. */
export async function statEntry(root: string, path: BytePath): Promise<TreeEntry | undefined> {
  const stat = await statIfExists(root, path)
  if (!stat) return undefined
  if (stat.isDirectory()) return entryFromStat(path, 'folder', stat)
  if (stat.isFile()) return entryFromStat(path, 'file', stat)
  if (stat.isFIFO()) return entryFromStat(path, 'fifo', stat)
  if (!stat.isSymbolicLink()) return stat.isSocket() ? undefined : entryFromStat(path, 'device', stat)
  const target = await readlink(toAbsoluteBytes(root, path), { encoding: 'latin1' }).catch(() => undefined)
  return target === undefined ? undefined : entryFromStat(path, 'link', stat, target)
}
