/** Passes a recovery point to the source's `restore` command, for a scratch directory or for a restore in place. */
import { stat } from 'node:fs/promises'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { Artifact, Manifest, VerificationCheck } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { startChain } from '../../process/chain.ts'
import { stopProcessesIn } from '../../process/find-processes.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import { orCancelled } from '../kit/cancelled.ts'
import { requireConfirmed } from '../kit/confirm.ts'
import { createMarkedDir, removeMarkedDir } from '../kit/scratch-dir.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { InPlaceCommitContext, InPlaceRestore } from '../legacy.ts'
import type { RestoreOutput } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { CommandRunner, CommandVariables } from './runner.ts'
import { verify } from './verify.ts'

export async function restoreScratch(
  runner: CommandRunner,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  dir: string,
): Promise<RestoreOutput> {
  await destroyInstance(runner, dir)
  await createMarkedDir(dir, runner.config.osUser)
  try {
    await runRestoreCommand(runner, context, manifest, source, { target: 'scratch', dir })
    context.signal.throwIfAborted()
    const connect = `cd ${quoteShellArg(dir)} && ls -la`
    return { target: { kind: 'scratch', dir, connection: dir, database: runner.source, connect }, bytes: manifest.sizeBytes }
  } catch (error) {
    const cleanupError = await destroyInstance(runner, dir).then(() => '', messageOf)
    if (context.signal.aborted || cleanupError === '' || !(error instanceof HoldfastError))
      throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
    throw new HoldfastError(error.code, `${error.message}; and the partly restored data could not be removed: ${cleanupError}`, {
      object: dir,
      next: error.next,
      details: error.details,
    })
  }
}

/**
 * Streams the backup data to the `restore` command. Resolves when the command has exited with code 0 and the data has passed its integrity
 * check.
 */
async function runRestoreCommand(
  runner: CommandRunner,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  variables: CommandVariables,
): Promise<void> {
  const artifact = getDataArtifact(manifest)
  context.onProgress({ phase: 'restore', totalBytes: manifest.sizeBytes })
  await runner.withinTime('restore', context.signal, async (signal) => {
    const command = await runner.command('restore', { ...variables, point: manifest.id })
    if (!command) throw errors.configInvalid(`Cannot restore ${runner.source}: it has no restore command`, { object: runner.source })
    const stdin = await source.read(artifact)
    let readError: unknown
    stdin.once('error', (error) => {
      readError = error
    })
    const chain = startChain([command], { stdin, signal })
    try {
      // Discard the output, so that a full pipe does not block the command.
      for await (const _ of chain.stdout) context.signal.throwIfAborted()
      await chain.done
    } catch (error) {
      throw readError instanceof HoldfastError ? readError : error
    } finally {
      stdin.destroy()
      await chain.stop()
    }
  })
}

function getDataArtifact(manifest: Manifest): Artifact {
  const found = manifest.artifacts.find(({ role }) => role === 'data')
  if (found) return found
  const object = `${manifest.source}/${manifest.id}`
  throw errors.integrity(`the manifest of ${object} lists no data`, { object })
}

/**
 * Runs the source's `destroy` command, which cleans up outside `dir`, and then removes `dir`. If the command fails, the directory is kept
 * for a retry.
 */
export async function destroyInstance(runner: CommandRunner, dir: string): Promise<void> {
  if (!(await stat(dir).catch(ifMissing(undefined)))) return
  await runner.call('destroy', { target: 'scratch', dir }, {})
  await stopProcessesIn(dir)
  await removeMarkedDir(dir)
}

/**
 * Creates the in-place restore, which first restores and verifies the recovery point in a scratch directory. Returns undefined if the
 * source has no `fingerprint` command to identify the live store.
 */
export function createInPlaceRestore(runner: CommandRunner): InPlaceRestore | undefined {
  if (!runner.config.commands.fingerprint) return undefined
  return {
    fingerprint: () => getStoreFingerprint(runner),
    check: (manifest, confirm) => requireConfirmedStore(runner, manifest, confirm),
    async stage(context, manifest, source, place) {
      if (!place) throw errors.unexpected('a restore in place needs a folder to check the recovery point in', { object: runner.source })
      const { target, bytes } = await restoreScratch(runner, context, manifest, source, place.dir)
      try {
        await requireChecksPassed(
          await verify(runner, context, manifest, { target: 'scratch', dir: target.dir }, { depth: 'full', checks: [] }),
          manifest,
          'restored to a test folder',
        )
      } finally {
        await destroyInstance(runner, place.dir)
      }
      return { database: runner.source, bytes }
    },
    commit: (manifest, confirm, _oid, filling) => restoreOverLiveStore(runner, manifest, confirm, filling),
    rollback: async (_manifest, place) => place && destroyInstance(runner, place.dir),
  }
}

/**
 * Returns the first output line of the `fingerprint` command. It identifies the store and must not depend on the contents, so that a
 * restore does not change it.
 */
async function getStoreFingerprint(runner: CommandRunner): Promise<string> {
  const result = await runner.call('fingerprint', { target: 'live' }, {})
  const line = result?.stdout.trim().split('\n')[0] ?? ''
  if (line !== '') return line
  throw errors.sourceUnfit(`Cannot identify ${runner.source}: its fingerprint command printed nothing`, {
    object: runner.source,
    next: 'make it print one line that identifies the store',
  })
}

async function requireConfirmedStore(runner: CommandRunner, manifest: Manifest, confirm: string): Promise<void> {
  const target = `the live store of ${runner.source}`
  requireConfirmed(manifest, confirm, {
    fingerprint: await getStoreFingerprint(runner),
    name: target,
    meaning: 'this is the store to replace',
  })
}

/** Restores over the live store and verifies the result. A retry runs the `restore` command again, so that command must be idempotent. */
async function restoreOverLiveStore(
  runner: CommandRunner,
  manifest: Manifest,
  confirm: string,
  filling?: InPlaceCommitContext,
): Promise<InPlaceCommitResult> {
  if (!filling) throw errors.unexpected('a restore in place needs the data of the recovery point', { object: runner.source })
  const { context, source } = filling
  await requireConfirmedStore(runner, manifest, confirm)
  await runRestoreCommand(runner, context, manifest, source, { target: 'live' })
  await requireChecksPassed(await verifyLiveStore(runner, context, manifest), manifest, 'restored in place')
  return { database: runner.source, notes: ['the old data is only in the safety backup'] }
}

const verifyLiveStore = (runner: CommandRunner, context: DriverContext, manifest: Manifest) =>
  verify(runner, context, manifest, { target: 'live' }, { depth: 'restore', checks: [] })

function requireChecksPassed(checks: VerificationCheck[], manifest: Manifest, where: string): void {
  const failed = checks.filter(({ ok }) => !ok)
  if (failed.length === 0) return
  const descriptions = failed.slice(0, 5).map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
  throw errors.verifyFailed(`${manifest.id} ${where} failed its checks: ${descriptions.join('; ')}`, {
    object: `${manifest.source}/${manifest.id}`,
  })
}
