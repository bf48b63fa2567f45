/** Computes what a restore would change in a live directory tree, without modifying the tree. */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { readChunks } from '../../process/local-files.ts'
import type { Difference } from '../driver.ts'
import { sideBySide } from './compare.ts'
import type { Entry } from './entries.ts'
import { ancestorsOf, below, shown } from './names.ts'
import { matchAbove } from './patterns.ts'
import { type Picks, picked } from './picks.ts'
import { SecretScan } from './secrets.ts'
import { EVERYTHING, type Selection } from './selection.ts'
import { entryAt, fits, isGone, lookAt, nothingPassed, statTree } from './walk.ts'

export type Change =
  | { change: 'added'; wanted: Entry }
  | { change: 'changed'; wanted: Entry; there: Entry; why: string }
  | { change: 'same'; wanted: Entry; there: Entry }
  | { change: 'removed'; there: Entry }
  /** The file is missing from the recovery point because backups omit it, for example as a secret. A restore does not delete it. */
  | { change: 'kept'; there: Entry }

export interface Comparing {
  root: string
  selection: Selection
  /** The selection at the time of the backup. Live files outside it are kept, even if the source selects them now. */
  recorded: Selection
  picks: Picks
  entries: AsyncIterable<Entry>
}

/** Yields the changes in walk order, excluding the root directory. */
export async function* changesOf({ root, selection, recorded, picks, entries }: Comparing): AsyncGenerator<Change> {
  const live = (await lookAt(root, '.')) ? statTree(root, selection) : nothing()
  const there = only(live, ({ path }) => path !== '.' && picks.takes(path))
  const wanted = only(picked(entries, picks), ({ path }) => path !== '.')
  for await (const pair of sideBySide(wanted, there)) {
    const { wanted: one } = pair
    // The source may exclude a file now that the backup contains. It must be kept before it is overwritten, like any other.
    const other = pair.there ?? (one && one.type !== 'folder' ? await entryAt(root, one.path) : undefined)
    if (one && other) {
      const why = await differs(root, one, other)
      yield why === undefined ? { change: 'same', wanted: one, there: other } : { change: 'changed', wanted: one, there: other, why }
    } else if (one) yield { change: 'added', wanted: one }
    else if (other && picks.chosen(other.path))
      yield {
        change: (await wasOmitted(root, recorded, other)) || (await isSecret(root, selection, other)) ? 'kept' : 'removed',
        there: other,
      }
  }
}

async function* nothing(): AsyncGenerator<Entry> {}

async function* only(entries: AsyncIterable<Entry>, fits: (entry: Entry) => boolean): AsyncGenerator<Entry> {
  for await (const entry of entries) if (fits(entry)) yield entry
}

/**
 * Describes how a live entry differs from the index, or returns undefined if it does not. A different modification time alone is ignored.
 */
async function differs(root: string, wanted: Entry, there: Entry): Promise<string | undefined> {
  const shared = wanted.type === 'hard link'
  if ((shared ? 'file' : wanted.type) !== there.type) return `a ${there.type} instead of a ${shared ? 'file' : wanted.type}`
  if (shared && !(await sameFile(root, wanted))) return `does not share its file with ${shown(wanted.target ?? '')}`
  if (wanted.target !== there.target && !shared) return 'links to something else'
  if (wanted.mode !== there.mode && wanted.type !== 'link') return `mode ${octal(there.mode)} instead of ${octal(wanted.mode)}`
  if (process.getuid?.() === 0 && (wanted.uid !== there.uid || wanted.gid !== there.gid))
    return `owner ${there.uid}:${there.gid} instead of ${wanted.uid}:${wanted.gid}`
  if (wanted.type !== 'file') return undefined
  if (wanted.size !== there.size) return `${there.size} bytes instead of ${wanted.size}`
  // Like rsync, assume that the content is unchanged if the size and the modification time (in nanoseconds) are equal.
  if (wanted.mtime === there.mtime) return undefined
  return (await digestBelow(root, there)) === wanted.blake3 ? undefined : 'other contents'
}

const octal = (mode: number): string => mode.toString(8).padStart(4, '0')

async function sameFile(root: string, { path, target = path }: Entry): Promise<boolean> {
  const [one, other] = [await lookAt(root, path), await lookAt(root, target)]
  return one !== undefined && other !== undefined && one.ino === other.ino && one.dev === other.dev
}

const read = (root: string, { path }: Entry): AsyncIterable<Buffer> => readChunks(below(root, path))

async function digestBelow(root: string, entry: Entry): Promise<string> {
  const hasher = new Blake3Hasher()
  for await (const bytes of read(root, entry)) hasher.update(bytes)
  return hasher.digest('hex')
}

/** True if a backup with this selection leaves out the live entry. */
async function wasOmitted(root: string, selection: Selection, entry: Entry): Promise<boolean> {
  const { path, type } = entry
  if (selection.leftOut(path, type) || ancestorsOf(path).some((folder) => selection.leftOut(folder, 'folder'))) return true
  if (selection.include && matchAbove(selection.include, path) === undefined) return true
  if (selection.age && type !== 'folder' && !(await fits(root, path, selection.age))) return true
  return isSecret(root, selection, entry)
}

async function isSecret(root: string, selection: Selection, entry: Entry): Promise<boolean> {
  if (entry.type !== 'file' || !selection.scanned(entry.path)) return false
  const scan = new SecretScan()
  try {
    for await (const bytes of read(root, entry)) {
      scan.add(bytes)
      if (scan.found !== undefined) return true
    }
  } catch (error) {
    if (!isGone(error)) throw error
  }
  return false
}

const NAMED = 20

export async function differenceOf(comparing: Comparing, target: string): Promise<Difference> {
  const difference: Difference = { target, added: 0, changed: 0, removed: 0, same: 0, changes: [] }
  for await (const one of changesOf(comparing)) {
    if (one.change === 'kept') continue
    difference[one.change] += 1
    if (one.change === 'same' || difference.changes.length >= NAMED) continue
    const { path } = one.change === 'removed' ? one.there : one.wanted
    difference.changes.push({ change: one.change, name: shown(path), ...(one.change === 'changed' && { why: one.why }) })
  }
  return difference
}

/** True if the restore has no existing files to keep, so that it can replace the root directory with a rename. */
export async function isWhole(comparing: Comparing): Promise<boolean> {
  const passed = nothingPassed()
  let all = 0
  for await (const _ of statTree(comparing.root, EVERYTHING, passed)) all += 1
  // Start at 1, because `all` includes the root directory and the changes do not.
  let seen = 1
  for await (const { change } of changesOf(comparing)) {
    if (change === 'kept') return false
    if (change !== 'added') seen += 1
  }
  return seen === all && passed.omissions.list().length === 0
}
