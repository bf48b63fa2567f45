/** Runs the server of a preview only while a copy-back needs it. */
import { join } from 'node:path'
import { errors, ignoreErrorCodes, messageOf } from '../../src/core/errors.ts'
import type { DriverContext } from '../../src/core/progress.ts'
import { startInstance, stopInstance } from '../../src/postgres/instance/isolated-instance.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { logger } from '../../src/util/logging/logger.ts'
import { isLocked, withSharedLock } from '../../src/util/process/state-lock.ts'
import type { InstanceRecord } from './instance-records.ts'
import { getUsageLockFile, inspectState, keepIfChanged, withLockedRecord } from './instance-state.ts'

const log = logger('instances')

/** The load has turned these off for speed. With them, the files survive a crash during a later use. */
const CRASH_SAFE_SETTINGS = { fsync: 'on', full_page_writes: 'on' }
/** The time for which the server may still list a session that its client has closed. */
const SESSION_EXIT_MS = 2_000

/**
 * Runs `use` while the server of the instance in `dir` is running. Starts the server of a preview, and stops it after
 * the last of all concurrent calls, in any worker. Meanwhile, the instance neither expires nor is replaced. If the
 * instance does not exist, `use` is called and must report that.
 *
 * @throws NOT_READY if the server is gone and cannot be started again.
 * @throws PROCESS_FAILED if its start fails.
 */
export async function withRunningInstance<T>(dir: string, context: DriverContext, use: () => Promise<T>): Promise<T> {
  try {
    return await withSharedLock(getUsageLockFile(dir), async () => {
      await withLockedRecord(dir, async (record) => {
        if (record && !(await startIfWaiting(record, context))) throw stoppedError(record)
      })
      return use()
    })
  } finally {
    await stopIfUnused(dir)
  }
}

const stoppedError = ({ source, instance }: InstanceRecord) =>
  errors.notReady(`The server of ${instance} has stopped, for example in a reboot`, {
    object: instance,
    next: `restore again, because an instance is not crash-safe. To remove this one: holdfast instance discard ${source} ${instance}`,
    retryable: false,
  })

/**
 * Starts the server of a waiting instance. Returns false if the server is gone and cannot be started. The caller must
 * hold the lock of the record.
 */
export async function startIfWaiting(record: InstanceRecord, context?: DriverContext): Promise<boolean> {
  const { dir, restartOptions } = record
  const state = await inspectState(record)
  if (state !== 'waiting' || !restartOptions) return state !== 'stopped'

  context?.onProgress({ phase: 'start a temporary server' })
  const settings = { ...restartOptions.settings, ...CRASH_SAFE_SETTINGS }
  await startInstance({ dataDir: join(dir, 'data'), binDir: restartOptions.binDir, settings, signal: context?.signal })
  return true
}

/**
 * Stops the server of a preview, unless it is in use, or was kept or changed. A failure is only logged, because the
 * periodic cleanup tries again.
 */
export async function stopIfUnused(dir: string): Promise<void> {
  const stop = async (record: InstanceRecord | undefined) => {
    if (!record?.isOnDemand || (await isLocked(getUsageLockFile(dir)))) return
    const waitOptions = { timeoutMs: SESSION_EXIT_MS, label: `the sessions of ${record.instance} to end` }
    const readSettledState = async () => {
      const state = await inspectState(record)
      return state !== 'in use' && state
    }
    const state = await until(readSettledState, waitOptions).catch(ignoreErrorCodes('PROCESS_TIMEOUT'))
    if (state === 'running' && !(await keepIfChanged(record))) await stopInstance({ dataDir: join(dir, 'data') })
  }
  await withLockedRecord(dir, stop).catch((error: unknown) =>
    log.warn({ dir, error: messageOf(error) }, 'cannot stop the server of a preview'),
  )
}
