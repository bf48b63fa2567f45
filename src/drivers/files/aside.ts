import { HoldfastError } from '../../core/errors.ts'
import { renameDurably } from '../../storage/durable.ts'
import { orCancelled } from '../common/cancelled.ts'
import type { DriverRestoreOptions } from '../driver.ts'
import type { TreeEntry } from './entries.ts'
import { readIndexFile, fetchIndex, extractTree, type TreeRestoreInput } from './fill.ts'
import { type RequestedPaths, filterRequestedEntries, resolveRequestedPaths } from './picks.ts'
import { getIndexPath, makeScratch, createTreeDir, removeScratch, getTreePath } from './scratch.ts'
import { getStagingDir, type TreeDestination, readSwapJournal, readToken, writeToken } from './target.ts'
import { compareTrees, scanTree } from './verify.ts'

export interface StagedTree {
  dir: string
  /** Identifies the attempt that created the staging directory. */
  token: string
}

/** Extracts the recovery point into a staging directory on the destination's file system, and checks it against the index. */
export async function stageTree(point: TreeRestoreInput, destination: TreeDestination, choice: DriverRestoreOptions): Promise<StagedTree> {
  const { manifest, context } = point
  const dir = getStagingDir(destination, manifest.id)
  await makeScratch(dir)
  const token = await writeToken(dir)
  try {
    await fetchIndex(point, getIndexPath(dir))
    const picks = await resolveRequestedPaths(choice.parts, () => readIndexFile(getIndexPath(dir)))
    const tree = await createTreeDir(dir)
    await extractTree(point, getIndexPath(dir), tree, picks)
    await requireMatchesIndex(point, dir, picks)
    if ((await readToken(dir)) !== token) throw staleAttemptError(dir)
    return { dir, token }
  } catch (error) {
    // Do not remove a directory that a later attempt has created under the same name.
    if ((await readToken(dir)) === token) await removeScratch(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

async function requireMatchesIndex({ context, manifest }: TreeRestoreInput, dir: string, picks: RequestedPaths): Promise<void> {
  const stagedEntries = scanTree(getTreePath(dir), 'full', context)
  const assertions = await compareTrees(
    filterRequestedEntries(readIndexFile(getIndexPath(dir)), picks),
    picks.whole ? stagedEntries : withoutRoot(stagedEntries),
    {
      depth: 'full',
      whole: picks.whole,
    },
  )
  const failed = assertions.filter(({ ok }) => !ok)
  if (failed.length === 0) return
  throw new HoldfastError(
    'VERIFY_FAILED',
    `the files in ${getTreePath(dir)} differ from the index: ${failed.map(({ name, actual }) => `${name}: ${actual}`).join('; ')}`,
    {
      object: `${manifest.source}/${manifest.id}`,
    },
  )
}

async function* withoutRoot(entries: AsyncIterable<TreeEntry>): AsyncGenerator<TreeEntry> {
  for await (const entry of entries) if (entry.path !== '.') yield entry
}

/** Removes the staging directory. If a swap was interrupted between its two renames, first moves the old tree back. */
export async function removeStagingDir(destination: TreeDestination, id: string): Promise<void> {
  const dir = getStagingDir(destination, id)
  const journal = await readSwapJournal(dir)
  if (journal?.how === 'rename' && !destination.stat)
    await renameDurably(journal.kept, destination.root).catch((error: NodeJS.ErrnoException) => {
      if (error.code !== 'ENOENT') throw error
    })
  await removeScratch(dir)
}

export const staleAttemptError = (dir: string): HoldfastError =>
  new HoldfastError('STORE_CONFLICT', `Cannot continue with ${dir}: another attempt of this restore replaced it`, {
    object: dir,
    next: 'start the restore again',
  })
