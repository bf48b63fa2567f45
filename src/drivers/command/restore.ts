/** Passes a recovery point to the source's `restore` command, for a scratch directory or for a restore in place. */
import { stat } from 'node:fs/promises'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { startChain } from '../../process/chain.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { orCancelled } from '../common/cancelled.ts'
import { createMarkedDir, removeMarkedDir } from '../common/own-folder.ts'
import type { ArtifactSource, DriverContext, RestoreOutput } from '../driver.ts'
import { stopProcessesIn } from '../../process/in-folder.ts'
import { ifMissing } from '../../storage/missing.ts'
import type { CommandRunner, CommandVariables } from './call.ts'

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
export async function runRestoreCommand(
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
    if (!command)
      throw new HoldfastError('CONFIG_INVALID', `Cannot restore ${runner.source}: it has no restore command`, { object: runner.source })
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
  throw new HoldfastError('INTEGRITY', `the manifest of ${object} lists no data`, { object })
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
