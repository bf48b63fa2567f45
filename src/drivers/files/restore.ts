/** Restores files to a private scratch directory or to the directory given by `--into`, without touching the live tree. */
import { basename, dirname } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { shellWord } from '../../core/shell.ts'
import { orCancelled } from '../common/cancelled.ts'
import type { ArtifactSource, DriverContext, Restored, RestoreChoice } from '../driver.ts'
import type { FilesSourceConfig } from './config.ts'
import { fillAside, removeAside } from './aside.ts'
import { entriesIn, fetchIndex, fillTree, indexOf, type Point } from './fill.ts'
import { EVERYTHING, recordedSelection } from './selection.ts'
import { requireSpace } from './space.ts'
import { requireEmpty, swapIn } from './swap.ts'
import { fingerprintOf, type Place, placeOf, removeNote } from './target.ts'
import { picksOf } from './picks.ts'
import { indexIn, makeScratch, makeTree, removeScratch } from './scratch.ts'

export async function restoreScratch(
  config: FilesSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, choice = {} }: { dir: string; choice?: RestoreChoice },
): Promise<Restored> {
  if (choice.into !== undefined) return restoreInto(config, { manifest, source, gpg: config.gpg, context }, choice.into, { dir, choice })
  if (choice.mode !== undefined && choice.mode !== 'empty')
    throw new HoldfastError('INPUT_INVALID', `--mode ${choice.mode} needs a folder to restore into`, {
      object: choice.mode,
      next: 'add --into <folder>',
    })
  try {
    await makeScratch(dir)
    await requireSpace(dir, manifest)
    const point: Point = { manifest, source, gpg: config.gpg, context }
    await fetchIndex(point, indexIn(dir))
    const picks = await picksOf(choice.parts, () => entriesIn(indexIn(dir)))
    const tree = await makeTree(dir)
    await fillTree(point, indexIn(dir), tree, picks)
    context.signal.throwIfAborted()
    const name = basename(config.root) || '/'
    return {
      target: { kind: 'scratch', dir, connection: tree, database: name, connect: `ls -la ${shellWord(tree)}` },
      bytes: manifest.sizeBytes,
    }
  } catch (error) {
    await removeScratch(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

/**
 * Stages and checks the files, then moves them into the operator's directory. Discarding the instance later does not delete that directory.
 */
async function restoreInto(
  config: FilesSourceConfig,
  point: Point,
  into: string,
  { dir, choice: { mode = 'empty', parts } }: { dir: string; choice: RestoreChoice },
): Promise<Restored> {
  const { manifest, context, source } = point
  const place = await placeOf(into)
  await refuseLive(config, into, place)
  const choice: RestoreChoice = { mode, ...(parts && { parts }) }
  await requireSpace(place.inside ? place.root : dirname(place.root), manifest)
  const picks = await picksOf(parts, () => indexOf(point))
  const goal = { root: place.root, selection: EVERYTHING, recorded: recordedSelection(manifest) }
  if (mode === 'empty') await requireEmpty(place, { ...goal, picks, entries: indexOf(point) })
  const { token } = await fillAside(point, place, choice)
  try {
    await swapIn(goal, manifest, { confirm: fingerprintOf(place), token }, { context, source, dir, choice })
    // The marker is not needed here, because a retry sees that the directory already has the right contents.
    await removeNote(place, basename(dir))
  } catch (error) {
    await removeAside(await placeOf(into), manifest.id)
    throw error
  }
  return {
    target: { kind: 'beside', dir, connection: place.root, database: basename(place.root), connect: `ls -la ${shellWord(place.root)}` },
    bytes: manifest.sizeBytes,
  }
}

/**
 * Rejects a relative path, and a destination that overlaps the live tree. Overwriting the live tree requires a restore in place, with
 * confirmation and a safety backup.
 */
async function refuseLive(config: FilesSourceConfig, into: string, { root }: Place): Promise<void> {
  const live = (await placeOf(config.root)).root
  const within = (path: string, folder: string) => path === folder || path.startsWith(folder === '/' ? '/' : `${folder}/`)
  const why = !into.startsWith('/')
    ? 'is not a full path'
    : within(root, live) || within(live, root)
      ? `overlaps with the live folder ${live}`
      : undefined
  if (why)
    throw new HoldfastError('INPUT_INVALID', `Cannot restore into ${into}: it ${why}`, {
      object: into,
      next: 'choose another folder by its full path; to replace the live one, use --in-place',
    })
}
