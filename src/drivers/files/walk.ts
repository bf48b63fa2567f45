import type { BigIntStats, Dirent } from 'node:fs'
import { lstat, opendir, readlink } from 'node:fs/promises'
import { createOmissions, excludedBy, type OmissionReason, type Omissions } from '../../core/omissions.ts'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { noteProgress } from '../../process/watchdog.ts'
import { type Entry, entryOfStat } from './entries.ts'
import { below, type BytePath, join, pathBelow, shown } from './names.ts'
import type { Selection } from './selection.ts'
import type { MemberType } from './tar-header.ts'

export interface Found {
  path: BytePath
  type: MemberType
}

/** The paths that a walk skipped, and the patterns that it used. */
export interface Passed {
  omissions: Omissions
  /** The `include` patterns that matched at least one path. */
  matched: Set<string>
}

export const nothingPassed = (): Passed => ({ omissions: createOmissions(), matched: new Set() })

interface Frame {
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
export async function* walk(root: string, selection: Selection, passed: Passed = nothingPassed()): AsyncGenerator<Found> {
  const { include, age } = selection
  const all = include === undefined
  yield { path: '.', type: 'folder' }
  const frames: Frame[] = [{ path: '.', names: await namesIn(root, '.'), at: 0, whole: all, yielded: true }]
  for (let frame = frames.at(-1); frame; frame = frames.at(-1)) {
    const word = frame.names[frame.at]
    frame.at += 1
    if (word === undefined) {
      frames.pop()
      continue
    }
    const type: MemberType | undefined = TYPES[word.at(-1) as keyof typeof TYPES]
    const path = join(frame.path, word.slice(0, -2))
    const omit = (reason: OmissionReason) => passed.omissions.add(reason, [`${shown(path)}${type === 'folder' ? '/' : ''}`])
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
    if (pattern !== undefined) passed.matched.add(pattern)
    if (type === 'folder') {
      const yielded = whole && age === undefined
      if (yielded) yield* pending(frames)
      if (yielded) yield { path, type }
      frames.push({ path, names: await namesIn(root, path), at: 0, whole, yielded })
      continue
    }
    if (type === 'device' || type === undefined) {
      omit({ cause: 'unsupported', reason: 'sockets and devices hold no data' })
      continue
    }
    if (age && !(await fits(root, path, age))) {
      omit(excludedBy('minAge or maxAge'))
      continue
    }
    yield* pending(frames)
    yield { path, type }
  }
}

/** Yields the ancestor directories that have not been yielded yet. */
function* pending(frames: Frame[]): Generator<Found> {
  for (const frame of frames) {
    if (frame.yielded) continue
    frame.yielded = true
    yield { path: frame.path, type: 'folder' }
  }
}

const TYPES = { d: 'folder', f: 'file', l: 'link', p: 'fifo', v: 'device' } as const satisfies Record<string, MemberType>

const SOCKET = 's'

function letterOf(entry: Dirent): keyof typeof TYPES | typeof SOCKET {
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
async function namesIn(root: string, folder: BytePath): Promise<string[]> {
  const names: string[] = []
  try {
    // Latin-1 maps each byte of a name to one character. The `Dirent` type does not reflect the encoding.
    const entries = await opendir(pathBelow(root, folder), { encoding: 'latin1', bufferSize: 1024 })
    for await (const entry of entries) {
      noteProgress()
      names.push(`${entry.name}\0${letterOf(entry)}`)
    }
  } catch (error) {
    if (isGone(error) && folder !== '.') return []
    throw unreadable(root, folder, error)
  }
  return names.sort()
}

/** True if the error means that the path is missing, or that an ancestor is no longer a directory. */
export const isGone = (error: unknown): boolean => ['ENOENT', 'ENOTDIR'].includes((error as NodeJS.ErrnoException).code ?? '')

function unreadable(root: string, folder: BytePath, cause: unknown): HoldfastError {
  const path = folder === '.' ? root : `${root}/${shown(folder)}`
  if (isGone(cause))
    return new HoldfastError('SOURCE_UNREACHABLE', `Cannot back up ${path}: there is no such folder`, {
      object: path,
      cause,
      next: 'correct root of the source, or mount its disk',
    })
  return new HoldfastError('SOURCE_UNFIT', `Cannot read ${path}: ${messageOf(cause)}`, {
    object: path,
    cause,
    next: `let the worker's user read it, or add it to exclude of the source`,
  })
}

export async function fits(root: string, path: BytePath, { from, to }: NonNullable<Selection['age']>): Promise<boolean> {
  const stat = await lookAt(root, path)
  return stat !== undefined && (from === undefined || stat.mtimeNs >= from) && (to === undefined || stat.mtimeNs <= to)
}

/** Returns the `lstat` result, or undefined if the path does not exist. */
export async function lookAt(root: string, path: BytePath): Promise<BigIntStats | undefined> {
  return lstat(below(root, path), { bigint: true }).catch((error: unknown) => {
    if (isGone(error)) return undefined
    throw error
  })
}

/** Number of concurrent `lstat` calls. */
const TOGETHER = 64

/** Yields index entries for the selected paths, without reading file contents. */
export async function* statTree(root: string, selection: Selection, passed?: Passed): AsyncGenerator<Entry> {
  let batch: Found[] = []
  const look = async function* (): AsyncGenerator<Entry> {
    const found = await Promise.all(batch.map((one) => entryAt(root, one.path)))
    batch = []
    noteProgress()
    yield* found.filter((entry) => entry !== undefined)
  }
  for await (const one of walk(root, selection, passed)) {
    batch.push(one)
    if (batch.length === TOGETHER) yield* look()
  }
  yield* look()
}

/** Returns the current entry for a path, or undefined if the path is missing or is a socket. */
export async function entryAt(root: string, path: BytePath): Promise<Entry | undefined> {
  const stat = await lookAt(root, path)
  if (!stat) return undefined
  if (stat.isDirectory()) return entryOfStat(path, 'folder', stat)
  if (stat.isFile()) return entryOfStat(path, 'file', stat)
  if (stat.isFIFO()) return entryOfStat(path, 'fifo', stat)
  if (!stat.isSymbolicLink()) return stat.isSocket() ? undefined : entryOfStat(path, 'device', stat)
  const target = await readlink(below(root, path), { encoding: 'latin1' }).catch(() => undefined)
  return target === undefined ? undefined : entryOfStat(path, 'link', stat, target)
}
