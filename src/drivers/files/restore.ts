/** Restores files to a private scratch directory or to the directory given by `--into`, without touching the live tree. */
import { basename, dirname } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { orCancelled } from '../kit/cancelled.ts'
import type { RestoreOutput, DriverRestoreOptions } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { FilesSourceConfig } from './config.ts'
import {
  getDirectoryFingerprint,
  inspectDestination,
  removeEmptyKeptDir,
  removeStagingDir,
  requireSpace,
  stageTree,
  type TreeDestination,
} from './staging.ts'
import {
  createTreeDir,
  extractTree,
  fetchIndex,
  getIndexPath,
  makeScratch,
  readIndexFile,
  removeScratch,
  resolveRequestedPaths,
  streamIndex,
  type TreeRestoreInput,
} from './extract.ts'
import { SELECT_ALL, recordedSelection } from './selection.ts'
import { requireEmpty, commitStagedTree } from './swap.ts'

export async function restoreScratch(
  config: FilesSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, choice = {} }: { dir: string; choice?: DriverRestoreOptions },
): Promise<RestoreOutput> {
  if (choice.into !== undefined) return restoreInto(config, { manifest, source, gpg: config.gpg, context }, choice.into, { dir, choice })
  if (choice.mode !== undefined && choice.mode !== 'empty')
    throw errors.inputInvalid(`--mode ${choice.mode} needs a folder to restore into`, { object: choice.mode, next: 'add --into <folder>' })
  try {
    await makeScratch(dir)
    await requireSpace(dir, manifest)
    const point: TreeRestoreInput = { manifest, source, gpg: config.gpg, context }
    await fetchIndex(point, getIndexPath(dir))
    const picks = await resolveRequestedPaths(choice.parts, () => readIndexFile(getIndexPath(dir)))
    const tree = await createTreeDir(dir)
    await extractTree(point, getIndexPath(dir), tree, picks)
    context.signal.throwIfAborted()
    const name = basename(config.root) || '/'
    return {
      target: { kind: 'scratch', dir, connection: tree, database: name, connect: `ls -la ${quoteShellArg(tree)}` },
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
  point: TreeRestoreInput,
  into: string,
  { dir, choice: { mode = 'empty', parts } }: { dir: string; choice: DriverRestoreOptions },
): Promise<RestoreOutput> {
  const { manifest, context, source } = point
  const destination = await inspectDestination(into)
  await rejectLiveOverlap(config, into, destination)
  const choice: DriverRestoreOptions = { mode, ...(parts && { parts }) }
  await requireSpace(destination.inside ? destination.root : dirname(destination.root), manifest)
  const picks = await resolveRequestedPaths(parts, () => streamIndex(point))
  const target = { root: destination.root, selection: SELECT_ALL, recorded: recordedSelection(manifest) }
  if (mode === 'empty') await requireEmpty(destination, { ...target, picks, entries: streamIndex(point) })
  const { token } = await stageTree(point, destination, choice)
  try {
    await commitStagedTree(target, manifest, { confirm: getDirectoryFingerprint(destination), token }, { context, source, dir, choice })
    // The marker is not needed here, because a retry sees that the directory already has the right contents.
    await removeEmptyKeptDir(destination, basename(dir))
  } catch (error) {
    await removeStagingDir(await inspectDestination(into), manifest.id)
    throw error
  }
  return {
    target: {
      kind: 'new-instance',
      dir,
      connection: destination.root,
      database: basename(destination.root),
      connect: `ls -la ${quoteShellArg(destination.root)}`,
    },
    bytes: manifest.sizeBytes,
  }
}

/**
 * Rejects a relative path, and a destination that overlaps the live tree. Overwriting the live tree requires a restore in place, with
 * confirmation and a safety backup.
 */
async function rejectLiveOverlap(config: FilesSourceConfig, into: string, { root }: TreeDestination): Promise<void> {
  const live = (await inspectDestination(config.root)).root
  const isWithin = (path: string, folder: string) => path === folder || path.startsWith(folder === '/' ? '/' : `${folder}/`)
  const why = !into.startsWith('/')
    ? 'is not a full path'
    : isWithin(root, live) || isWithin(live, root)
      ? `overlaps with the live folder ${live}`
      : undefined
  if (why)
    throw errors.inputInvalid(`Cannot restore into ${into}: it ${why}`, {
      object: into,
      next: 'choose another folder by its full path; to replace the live one, use --in-place',
    })
}
