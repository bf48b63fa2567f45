/** Passes a recovery point to the source's `restore` command, for a scratch directory or for a restore in place. */
import { chmod } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, HoldfastError } from '../../core/errors.ts'
import { createSilentContext } from '../../core/progress.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { startChain } from '../../util/process/pipeline.ts'
import { stopProcessesIn } from '../../util/process/find-processes.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import type { RestoreJob, RestoreOutput, ScratchJob } from '../../driver-kit/job.ts'
import { commitOnce } from '../../driver-kit/commit-once.ts'
import { requireArtifactByRole } from '../../driver-kit/manifest.ts'
import { createMarkedDir, removeMarkedDir, reportFailedRemoval } from '../../driver-kit/scratch-dir.ts'
import type { CommandSourceConfig } from './config.ts'
import { type CommandVariables, runCommand, withStreamingCommand } from './runner.ts'
import { verifyStore } from './verify.ts'
import { formatFailedCheck } from '../../driver-kit/checks.ts'

type CommandRestoreJob = RestoreJob<CommandSourceConfig>

/** Runs the `restore` command with a scratch directory that belongs to `osUser`. */
export async function restore(job: CommandRestoreJob): Promise<RestoreOutput> {
  const { dir } = job
  await createMarkedDir(dir, job.config.osUser)
  await runRestoreCommand(job, { target: 'scratch', dir })
  job.signal.throwIfAborted()
  const connect = `cd ${quoteShellArg(dir)} && ls -la`
  const hasExternalData = job.config.commands.cleanup !== undefined
  return {
    target: { kind: 'scratch', dir, connection: dir, database: job.source, connect, hasExternalData },
    bytes: job.manifest.sizeBytes,
  }
}

/**
 * Pipes the backup data to the source's `restore` command. Resolves when the command has exited with code 0 and the
 * data has passed its integrity check.
 */
async function runRestoreCommand(job: CommandRestoreJob, variables: CommandVariables): Promise<void> {
  const { manifest } = job
  const artifact = requireArtifactByRole(manifest, 'data')
  job.onProgress({ phase: 'restore', totalBytes: manifest.sizeBytes })
  await withStreamingCommand(job, 'restore', { ...variables, point: manifest.id }, async (command, signal) => {
    const stdin = await job.artifacts.read(artifact)
    const chain = startChain([command], { stdin, signal })
    try {
      // Discard the output, so that a full pipe does not block the command.
      for await (const _ of chain.stdout) job.signal.throwIfAborted()
      await chain.done
    } catch (error) {
      throw stdin.errored instanceof HoldfastError ? stdin.errored : error
    } finally {
      stdin.destroy()
      await chain.stop()
    }
  })
}

/** Runs the source's `cleanup` command if a restore into `job.dir` has started. */
export async function cleanup(job: ScratchJob<CommandSourceConfig>): Promise<void> {
  const argv = job.config.commands.cleanup
  if (argv && (await pathExists(job.dir))) await runCommand(job, argv, { target: 'scratch', dir: job.dir })
}

/**
 * Restores a `command` source over its live data, in two steps. `stage` restores the backup into a temporary directory
 * and verifies it. `commit` runs the user's `restore` command against the live data. That command must be idempotent:
 * it runs again if it was interrupted.
 */
export const inPlace = commitOnce<CommandSourceConfig, undefined>({
  /**
   * Runs the source's `fingerprint` command, which prints an identifier of the live data store. The operator confirms
   * the identifier before the store is overwritten. The command must print the same identifier before and after a
   * restore.
   */
  async identify(job) {
    const { stdout } = await runCommand(job, job.config.commands.fingerprint ?? [], { target: 'source' })
    const [fingerprint] = stdout.trim().split('\n')
    if (fingerprint)
      return { fingerprint, name: `the live store of ${job.source}`, condition: 'this is the store to replace' }
    throw errors.sourceUnfit(`Cannot identify ${job.source}: its fingerprint command printed nothing`, {
      object: job.source,
      next: 'make the command print one line that identifies the store',
    })
  },

  async stage(job) {
    await removeTestRestore(job)
    // `osUser` must be able to reach the subdirectory.
    await chmod(job.dir, 0o711)
    const dir = getTestDir(job)
    try {
      await restore({ ...job, dir })
      await requireVerified(job, { target: 'scratch', dir, depth: 'full' }, 'restored to a test folder')
    } catch (error) {
      await removeTestRestore(job).catch(reportFailedRemoval(error, dir))
      throw error
    }
    await removeTestRestore(job)
    return { database: job.source, bytes: job.manifest.sizeBytes, staged: undefined }
  },

  async commit(job, _staged, applyOnce) {
    await job.requireConfirmed()
    const check = () => {
      job.onProgress({ phase: 'verify' })
      return requireVerified(job, { target: 'source', depth: 'restore' }, 'restored in place')
    }
    const warnings = await applyOnce(() => runRestoreCommand(job, { target: 'source' }), check)
    return { database: job.source, overwritten: 'the old data', warnings }
  },

  rollback: removeTestRestore,
})

const getTestDir = (job: CommandRestoreJob) => join(job.dir, 'test')

/**
 * Stops and removes the test restore, even after a cancellation. If the `cleanup` command fails, the directory is kept
 * for a retry.
 */
async function removeTestRestore(job: CommandRestoreJob): Promise<void> {
  const dir = getTestDir(job)
  await cleanup({ ...job, ...createSilentContext(), dir })
  await stopProcessesIn(dir)
  await removeMarkedDir(dir)
}

async function requireVerified(job: CommandRestoreJob, variables: CommandVariables, stage: string): Promise<void> {
  const { source, id } = job.manifest
  const failed = (await verifyStore(job, { ...variables, point: id })).filter(({ ok }) => !ok)
  if (failed.length === 0) return
  const descriptions = failed.slice(0, 5).map(formatFailedCheck)
  throw errors.verifyFailed(`${id} ${stage} failed its checks: ${descriptions.join('; ')}`, {
    object: `${source}/${id}`,
  })
}
