/** Moves a staged tree into its destination, as a whole directory or file by file. A journal lets a retry resume after a crash. */
import { lstat, mkdir, stat } from 'node:fs/promises'
import { basename } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { shellWord } from '../../core/shell.ts'
import { renameDurably } from '../../storage/durable.ts'
import { syncFileSystem } from '../common/sync-file-system.ts'
import type { DriverContext, Filling, RestoreChoice, Swapped } from '../driver.ts'
import { ifMissing } from '../../storage/missing.ts'
import { madeAgain } from './aside.ts'
import { requireFolder } from './confirm.ts'
import { changesOf, type Comparing, isWhole } from './difference.ts'
import { entriesIn } from './fill.ts'
import { picksOf } from './picks.ts'
import { indexIn, removeScratch, treeIn } from './scratch.ts'
import type { Selection } from './selection.ts'
import { dress, swapFiles } from './swap-files.ts'
import {
  ABSENT,
  asideOf,
  isConfirmed,
  isNothing,
  keptBy,
  keptName,
  type Place,
  placeOf,
  readSwapping,
  readToken,
  type Swapping,
  makeNote,
  writeSwapping,
} from './target.ts'

/** The destination of a restore, and the selections that decide which existing files it may remove. */
export interface Goal {
  root: string
  selection: Selection
  /** The selection at the time of the backup. */
  recorded: Selection
}

/**
 * Returns the restore mode. By default, a full restore removes files that are not in the recovery point, and a partial restore keeps them.
 */
export const modeOf = ({ mode, parts }: RestoreChoice): 'empty' | 'replace' | 'upsert' => mode ?? (parts ? 'upsert' : 'replace')

export interface Confirmed {
  confirm: string
  token?: string
}

export async function swapIn(goal: Goal, manifest: Manifest, { confirm, token }: Confirmed, filling?: Filling): Promise<Swapped> {
  if (!filling) throw new HoldfastError('UNEXPECTED', 'a restore of files in place needs the id of its run', { object: goal.root })
  const { context, choice } = filling
  const run = basename(filling.dir)
  const place = await placeOf(goal.root)
  const dir = asideOf(place, manifest.id)
  let swapping = await readSwapping(dir)
  if (!swapping) {
    const done = await keptBy(place, run, confirm)
    if (done) return swapped(place, done)
    await requireFolder(place, manifest, confirm)
    await requireToken(dir, token)
    swapping = { ...(await wayOf(goal, place, dir, choice)), confirmed: confirm }
    // The staged files must be on disk before they replace anything.
    await syncFileSystem(dir)
    await writeSwapping(dir, swapping)
  }
  await requireToken(dir, token)
  context.onProgress({ phase: 'swap' })
  if (swapping.how === 'rename') await renameWhole(place, dir, swapping, run)
  else await renameEach(goal, dir, swapping, { context, choice, run })
  await removeScratch(dir)
  return swapped(place, swapping.kept)
}

async function requireToken(dir: string, token: string | undefined): Promise<void> {
  const found = await readToken(dir)
  if (found === undefined)
    throw new HoldfastError('NOT_FOUND', `Cannot put the restored files in place: ${dir} is missing`, {
      object: dir,
      next: 'start the restore again',
    })
  if (token !== undefined && found !== token) throw madeAgain(dir)
}

/**
 * Chooses `rename` if the root directory can be replaced as a whole. Otherwise chooses `files`, which preserves files outside the
 * selection.
 */
async function wayOf(goal: Goal, place: Place, dir: string, choice: RestoreChoice): Promise<Pick<Swapping, 'how' | 'kept'>> {
  const kept = await keptName(place)
  const comparing = await comparingOf(goal, dir, choice)
  const mode = modeOf(choice)
  if (mode === 'empty') await requireEmpty(place, comparing)
  const whole = comparing.picks.whole && (mode === 'replace' || !place.stat) && !place.inside
  return { how: whole && (!place.stat || (await isWhole(comparing))) ? 'rename' : 'files', kept }
}

export async function requireEmpty({ root, stat: there }: Place, comparing: Comparing): Promise<void> {
  if (!there) return
  for await (const { change } of changesOf(comparing)) {
    // Identical files are allowed, because an earlier attempt of this restore may have written them.
    if (change === 'added' || change === 'same') continue
    throw new HoldfastError('INPUT_INVALID', `Cannot restore into ${root}: it is not empty`, {
      object: root,
      next: 'add --mode replace or --mode upsert, or choose another folder',
    })
  }
}

async function comparingOf({ root, selection, recorded }: Goal, dir: string, { parts }: RestoreChoice): Promise<Comparing> {
  const entries = () => entriesIn(indexIn(dir))
  return { root, selection, recorded, picks: await picksOf(parts, entries), entries: entries() }
}

/**
 * Swaps the directories with two renames. The root is briefly missing in between, because Node.js has no call to exchange two paths
 * atomically.
 */
async function renameWhole({ root }: Place, dir: string, { kept, confirmed }: Swapping, run: string): Promise<void> {
  if (!(await lstat(treeIn(dir)).catch(ifMissing(undefined)))) return
  const old = await stat(root, { bigint: true }).catch(ifMissing(undefined))
  if (old && !isConfirmed(old, confirmed))
    throw new HoldfastError('SOURCE_UNFIT', `${root} is no longer the folder that was confirmed: another one has taken its place`, {
      object: root,
      next: `compare ${root}, ${kept} and ${dir} before you start again`,
    })
  if (old) await renameDurably(root, kept)
  else if (confirmed.endsWith(ABSENT)) await makeNote(kept, run)
  await renameDurably(treeIn(dir), root)
}

async function renameEach(
  goal: Goal,
  dir: string,
  { kept }: Swapping,
  { context, choice, run }: { context: DriverContext; choice: RestoreChoice; run: string },
): Promise<void> {
  await mkdir(goal.root, { recursive: true })
  await mkdir(kept, { recursive: true, mode: 0o700 })
  const swap = {
    root: goal.root,
    tree: treeIn(dir),
    kept,
    remove: modeOf(choice) === 'replace',
    signal: context.signal,
    onDone: (done: number) => {
      if (done % 500 === 0) context.onProgress({ phase: 'swap' })
    },
  }
  const comparing = await comparingOf(goal, dir, choice)
  await swapFiles(changesOf(comparing), swap).catch((error: unknown) => {
    if (context.signal.aborted) throw error
    const said = `${goal.root} was only partly replaced: ${messageOf(error)}`
    throw new HoldfastError(error instanceof HoldfastError ? error.code : 'PROCESS_FAILED', said, {
      object: goal.root,
      cause: error,
      next: `repair what the message names and start the restore again; the files that were replaced so far are in ${kept}`,
    })
  })
  if (comparing.picks.whole && modeOf(choice) !== 'upsert') await dressRoot(goal.root, dir)
  await syncFileSystem(goal.root)
  await makeNote(kept, run)
}

/** Applies the mode and owner of the first index entry, which is the root directory. */
async function dressRoot(root: string, dir: string): Promise<void> {
  for await (const entry of entriesIn(indexIn(dir))) return dress(root, entry)
}

async function swapped({ root }: Place, kept: string): Promise<Swapped> {
  const nothing = await isNothing(kept)
  const [old, now] = [shellWord(kept), shellWord(root)]
  const notes = nothing
    ? `nothing was replaced. To delete the empty copy: rm -r ${old}`
    : `the old files are kept in ${kept}. To compare: diff -r ${old} ${now}. To delete them: rm -r ${old}`
  return { database: root, ...(!nothing && { keptAs: kept }), notes: [notes] }
}
