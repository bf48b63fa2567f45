import { HoldfastError } from '../../core/errors.ts'
import { renameDurably } from '../../storage/durable.ts'
import { orCancelled } from '../common/cancelled.ts'
import type { RestoreChoice } from '../driver.ts'
import type { Entry } from './entries.ts'
import { entriesIn, fetchIndex, fillTree, type Point } from './fill.ts'
import { type Picks, picked, picksOf } from './picks.ts'
import { indexIn, makeScratch, makeTree, removeScratch, treeIn } from './scratch.ts'
import { asideOf, type Place, readSwapping, readToken, writeToken } from './target.ts'
import { differencesOf, treeEntries } from './verify.ts'

export interface Aside {
  dir: string
  /** Identifies the attempt that created the staging directory. */
  token: string
}

/** Extracts the recovery point into a staging directory on the destination's file system, and checks it against the index. */
export async function fillAside(point: Point, place: Place, choice: RestoreChoice): Promise<Aside> {
  const { manifest, context } = point
  const dir = asideOf(place, manifest.id)
  await makeScratch(dir)
  const token = await writeToken(dir)
  try {
    await fetchIndex(point, indexIn(dir))
    const picks = await picksOf(choice.parts, () => entriesIn(indexIn(dir)))
    const tree = await makeTree(dir)
    await fillTree(point, indexIn(dir), tree, picks)
    await requireEqual(point, dir, picks)
    if ((await readToken(dir)) !== token) throw madeAgain(dir)
    return { dir, token }
  } catch (error) {
    // Do not remove a directory that a later attempt has created under the same name.
    if ((await readToken(dir)) === token) await removeScratch(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

async function requireEqual({ context, manifest }: Point, dir: string, picks: Picks): Promise<void> {
  const there = treeEntries(treeIn(dir), 'full', context)
  const assertions = await differencesOf(picked(entriesIn(indexIn(dir)), picks), picks.whole ? there : withoutRoot(there), {
    depth: 'full',
    whole: picks.whole,
  })
  const red = assertions.filter(({ ok }) => !ok)
  if (red.length === 0) return
  throw new HoldfastError(
    'VERIFY_FAILED',
    `the files in ${treeIn(dir)} differ from the index: ${red.map(({ name, actual }) => `${name}: ${actual}`).join('; ')}`,
    {
      object: `${manifest.source}/${manifest.id}`,
    },
  )
}

async function* withoutRoot(entries: AsyncIterable<Entry>): AsyncGenerator<Entry> {
  for await (const entry of entries) if (entry.path !== '.') yield entry
}

/** Removes the staging directory. If a swap was interrupted between its two renames, first moves the old tree back. */
export async function removeAside(place: Place, id: string): Promise<void> {
  const dir = asideOf(place, id)
  const swapping = await readSwapping(dir)
  if (swapping?.how === 'rename' && !place.stat)
    await renameDurably(swapping.kept, place.root).catch((error: NodeJS.ErrnoException) => {
      if (error.code !== 'ENOENT') throw error
    })
  await removeScratch(dir)
}

export const madeAgain = (dir: string): HoldfastError =>
  new HoldfastError('STORE_CONFLICT', `Cannot continue with ${dir}: another attempt of this restore replaced it`, {
    object: dir,
    next: 'start the restore again',
  })
