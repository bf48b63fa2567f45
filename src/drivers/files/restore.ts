/** Restores files to a private scratch directory, to the directory given by `--into`, or in place. */
import { basename } from 'node:path'
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { formatWarning } from '../../core/warnings.ts'
import { silentMountError } from '../../util/filesystem/mounts.ts'
import type { InPlace, RestoreDiff } from '../../driver-kit/driver.ts'
import type { Job, RestoredInstance, RestoreJob, RestoreOutput } from '../../driver-kit/job.ts'
import { recordChange } from '../../driver-kit/confirm-in-place.ts'
import { reportSkippedItems } from '../../driver-kit/skipped-items.ts'
import type { FilesSourceConfig } from './config.ts'
import { createComparison, listChanges } from './diff.ts'
import { extractTree, findLostPaths, getTreePath, requireSpace, streamIndex } from './extract.ts'
import { openFileSelection } from './own-folders.ts'
import { describeUnrestoredOwners, type OwnerMapping, resolveOwners } from './owners.ts'
import { createRequestTest, formatPath, isWithin } from './paths.ts'
import { type FileSelection, SELECT_ALL } from './selection.ts'
import { identifyDestination, inspectDestination, removeEmptyKeptDir, removeStagingDir, stageTree } from './staging.ts'
import { commitStagedTree, requireEmpty, resolveMode } from './swap.ts'

/**
 * Restores the files to the scratch directory, or to the directory given by the option `into`. The live tree is never
 * changed.
 */
export async function restore(request: RestoreJob<FilesSourceConfig>): Promise<RestoreOutput> {
  const job = { ...request, lostPaths: request.options.skipUnrestorable ? await findLostPaths(request) : undefined }
  const { config, dir, manifest } = job
  const { into } = job.options
  const skipped = [...(job.lostPaths ?? [])].filter(createRequestTest(job.options))
  const warnings = await reportSkippedItems(dir, skipped.map(formatPath))
  const owners = await resolveOwners(job)
  const notes = await describeUnrestoredOwners(job)
  const describe = (kind: RestoredInstance['kind'], tree: string, original: string): RestoreOutput => ({
    target: {
      kind,
      dir,
      connection: tree,
      database: basename(original) || '/',
      connect: `ls -la ${quoteShellArg(tree)}`,
    },
    bytes: manifest.sizeBytes,
    notes,
    // The files of a verification are removed afterwards, so their owners need no repair.
    warnings: [...warnings, ...(job.depth ? [] : owners.listWarnings(tree))],
  })
  if (into !== undefined) {
    const root = await restoreInto({ ...job, options: { ...job.options, mode: 'empty' } }, into, owners)
    return describe('new-instance', root, root)
  }
  await requireSpace(dir, job)
  await extractTree(job, dir, owners)
  job.signal.throwIfAborted()
  return describe('scratch', getTreePath(dir), config.root)
}

/**
 * Restores files to the new or empty directory given by `--into`: stages and checks them, then moves them into that
 * directory. Returns the directory's path with symlinks resolved. Later cleanup of the restore does not delete the
 * directory.
 */
async function restoreInto(job: RestoreJob<FilesSourceConfig>, into: string, owners: OwnerMapping): Promise<string> {
  const destination = await inspectDestination(into)
  const { root } = destination
  const invalid = (reason: string) =>
    errors.inputInvalid(`Cannot restore into ${into}: it ${reason}`, {
      object: into,
      next: 'give the absolute path of another folder; to replace the live folder, use --in-place',
    })
  if (!into.startsWith('/')) throw invalid('is not an absolute path')

  // Overwriting the live tree requires a restore in place, with confirmation and a safety backup.
  if (!job.isSourceLost) {
    const live = (await inspectDestination(job.config.root)).root
    if (isWithin(root, live) || isWithin(live, root)) throw invalid(`overlaps with the live folder ${live}`)
  }

  await requireSpace(destination.workDir, job)
  const comparison = await createComparison(job, root, SELECT_ALL, () => streamIndex(job))
  await requireEmpty(destination, comparison)
  const token = await stageTree(job, destination, owners)
  try {
    await commitStagedTree({ ...job, confirm: identifyDestination(destination).fingerprint }, root, SELECT_ALL, token)
    // The marker is not needed here, because a retry sees that the directory already has the right contents.
    await removeEmptyKeptDir(destination, basename(job.dir))
  } catch (error) {
    await removeStagingDir(await inspectDestination(into), job.manifest.id)
    throw error
  }
  return root
}

/**
 * The steps that restore a backup over the live directory. `stage` extracts the files to a staging directory on the
 * same file system, and returns a token that identifies the staging directory. `commit` takes the token and moves the
 * files into place.
 */
export const inPlace: InPlace<FilesSourceConfig, string> = {
  restoreOptions: ['parts', 'patterns', 'mode'],
  identify: async ({ config }) => identifyDestination(await inspectDestination(config.root)),
  async check(job) {
    await openLiveSelection(job)
    const { root, workDir } = await inspectDestination(job.config.root)
    await requireSpace(workDir, job)
    return [
      ...(await resolveOwners(job)).listWarnings(root).map(formatWarning),
      ...(await describeUnrestoredOwners(job)),
    ]
  },

  async diff(job) {
    const { root } = await inspectDestination(job.config.root)
    const comparison = await createComparison(job, root, await openLiveSelection(job), () => streamIndex(job))
    const diff: RestoreDiff = { target: root, added: 0, changed: 0, removed: 0, same: 0, changes: [] }
    for await (const { change, entry, reason } of listChanges(comparison)) {
      if (change === 'kept' || (change === 'removed' && resolveMode(job.options) !== 'replace')) continue
      recordChange(diff, change, formatPath(entry.path), reason)
    }
    return diff
  },

  async stage(job) {
    const destination = await inspectDestination(job.config.root)
    const owners = await resolveOwners(job)
    return {
      database: destination.root,
      staged: await stageTree(job, destination, owners),
      bytes: job.manifest.sizeBytes,
      notes: await describeUnrestoredOwners(job),
      warnings: owners.listWarnings(destination.root),
    }
  },

  commit: async (job, token) => commitStagedTree(job, job.config.root, await openLiveSelection(job), token),
  rollback: async ({ config, manifest }) => removeStagingDir(await inspectDestination(config.root), manifest.id),
}

/**
 * Returns the selection of the live tree. Throws SOURCE_UNREACHABLE for a mount that does not answer, because a restore
 * would write to it.
 */
async function openLiveSelection(job: Job<FilesSourceConfig>): Promise<FileSelection> {
  const selection = await openFileSelection(job)
  const [silent] = selection.silentMounts ?? []
  if (silent !== undefined) throw silentMountError(`${job.config.root}/${formatPath(silent)}`, 'SOURCE_UNREACHABLE')
  return selection
}
