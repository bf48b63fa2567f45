/** Restores a directory tree in place: stages the recovery point, checks it, and then swaps it in. */
import { dirname } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { RestoreDiff } from '../driver.ts'
import type { InPlaceRestore, PointReadContext } from '../legacy.ts'
import type { DriverRestoreOptions } from '../job.ts'
import {
  getDirectoryFingerprint,
  inspectDestination,
  removeStagingDir,
  requireConfirmedDirectory,
  requireSpace,
  stageTree,
} from './staging.ts'
import type { FilesSourceConfig } from './config.ts'
import { summarizeChanges } from './diff.ts'
import { resolveRequestedPaths, streamIndex, type TreeRestoreInput } from './extract.ts'
import { recordedSelection, createFileSelection } from './selection.ts'
import { type TreeSwapTarget, resolveMode, commitStagedTree } from './swap.ts'

const getSwapTarget = (config: FilesSourceConfig, manifest: Manifest): TreeSwapTarget => ({
  root: config.root,
  selection: createFileSelection(config),
  recorded: recordedSelection(manifest),
})

export function createInPlaceRestore(config: FilesSourceConfig): InPlaceRestore {
  return {
    fingerprint: async () => getDirectoryFingerprint(await inspectDestination(config.root)),
    async check(manifest, confirm, choice = {}, looking) {
      rejectIntoOption(choice)
      const destination = await inspectDestination(config.root)
      await requireConfirmedDirectory(destination, manifest, confirm, looking && (() => diffFiles(config, manifest, choice, looking)))
      await requireSpace(destination.inside ? destination.root : dirname(destination.root), manifest)
    },
    async stage(context, manifest, source, { choice = {} } = { dir: '', choice: {} }) {
      const destination = await inspectDestination(config.root)
      const { token } = await stageTree({ manifest, source, gpg: config.gpg, context }, destination, choice)
      return { database: destination.root, stagedId: token, bytes: manifest.sizeBytes }
    },
    commit: (manifest, confirm, stagedId, filling) =>
      commitStagedTree(getSwapTarget(config, manifest), manifest, { confirm, ...(stagedId !== undefined && { token: stagedId }) }, filling),
    rollback: async (manifest) => removeStagingDir(await inspectDestination(config.root), manifest.id),
  }
}

/** Reports what a restore would change, without modifying the live tree. */
export async function diffFiles(
  config: FilesSourceConfig,
  manifest: Manifest,
  choice: DriverRestoreOptions,
  { context, source }: PointReadContext,
): Promise<RestoreDiff> {
  const point: TreeRestoreInput = { manifest, source, gpg: config.gpg, context }
  const { root } = await inspectDestination(config.root)
  const picks = await resolveRequestedPaths(choice.parts, () => streamIndex(point))
  const found = await summarizeChanges({ ...getSwapTarget(config, manifest), root, picks, entries: streamIndex(point) }, root)
  return resolveMode(choice) === 'replace'
    ? found
    : { ...found, removed: 0, changes: found.changes.filter(({ change }) => change !== 'removed') }
}

function rejectIntoOption({ into }: DriverRestoreOptions): void {
  if (into !== undefined)
    throw errors.inputInvalid(`Cannot combine --in-place with --into ${into}: a restore in place goes to the folder of the source`, {
      object: into,
      next: 'leave out one of them',
    })
}
