/** Finds out whether a restored instance is running, in use or changed. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { ListedInstance } from '../../src/contract/instances.ts'
import { INSTANCE_RECORD_FILE, SCRATCH_MARKER_FILE, shortPath } from '../../src/driver-kit/scratch-dir.ts'
import {
  canRestart,
  checkUnchanged,
  hasClients,
  listCommitDirs,
  wasStartedManually,
} from '../../src/postgres/instance/instance-use.ts'
import { logger } from '../../src/util/logging/logger.ts'
import { isFolderOpen, processesIn } from '../../src/util/process/find-processes.ts'
import { run } from '../../src/util/process/run.ts'
import { isLocked, withFolderLock } from '../../src/util/process/state-lock.ts'
import { type InstanceRecord, readInstanceRecord, writeInstanceRecord } from './instance-records.ts'

const log = logger('instances')

/** Returns the file on which each activity holds a shared lock while it uses the instance in `dir`. */
export const getUsageLockFile = (dir: string): string => join(dir, SCRATCH_MARKER_FILE)

/**
 * Runs `use` with the current record in `dir`. Serializes the removal of an instance with the requests to keep or use
 * it, across workers.
 */
export const withLockedRecord = <T>(dir: string, use: (record: InstanceRecord | undefined) => Promise<T>): Promise<T> =>
  withFolderLock(dir, async () => use(await readInstanceRecord(dir)))

/** Returns the current state of an instance. */
export async function inspectState({
  dir,
  serverNames,
  postgres,
  restartOptions,
}: InstanceRecord): Promise<ListedInstance['state']> {
  if (serverNames.length === 0) return 'stored'
  try {
    if (!(await processesIn(dir)).some(({ name }) => serverNames.includes(name)))
      return restartOptions && (await canRestart(dir)) ? 'waiting' : 'stopped'
    if (await isLocked(getUsageLockFile(dir))) return 'in use'
    const isInUse = postgres
      ? hasClients(postgres.connection).catch(() => hasSocketClients(dir))
      : hasSocketClients(dir)
    return (await isInUse) ? 'in use' : 'running'
  } catch {
    return 'unknown'
  }
}

/** Returns true if a Unix socket in `dir` has a connection. In /proc/net/unix, the state 03 means connected. */
async function hasSocketClients(dir: string): Promise<boolean> {
  const connectedPaths = (await readFile('/proc/net/unix', 'utf8')).matchAll(/^(?:\S+ ){5}03 +\d+ (.+)$/gm)
  return [...connectedPaths].some(([, path]) => path?.startsWith(`${shortPath(dir)}/`))
}

/**
 * Returns true if the instance's server has no client. Without a running server, no process may have the instance's
 * files open.
 */
export async function isIdle(record: InstanceRecord): Promise<boolean> {
  const state = await inspectState(record)
  return ['stored', 'stopped', 'waiting'].includes(state) ? !(await isFolderOpen(record.dir)) : state === 'running'
}

/** Stops the instance from expiring if it may hold data that no backup has. Returns true in that case. */
export async function keepIfChanged(record: InstanceRecord): Promise<boolean> {
  const keptBecause = await findOwnData(record)
  if (!keptBecause) return false
  const { source, instance } = record
  await writeInstanceRecord({ ...record, expiresAt: undefined, keptBecause, isOnDemand: undefined })
  log.warn({ source, instance }, `the restored instance no longer expires, because ${keptBecause}`)
  return true
}

async function findOwnData(record: InstanceRecord): Promise<string | undefined> {
  const { dir, serverNames, postgres } = record
  if (!postgres)
    return serverNames.length === 0 && (await hasNewerFile(dir, [dir]))
      ? 'its files were changed after the restore'
      : undefined
  if (await wasStartedManually(dir)) return 'it was started outside Holdfast'
  if (['stopped', 'waiting'].includes(await inspectState(record))) {
    const folders = await listCommitDirs(dir, postgres.nextTransaction)
    return (await hasNewerFile(dir, folders)) ? 'it may have been changed before its server stopped' : undefined
  }
  const nextTransaction = await checkUnchanged(postgres.connection, postgres.nextTransaction)
  if (nextTransaction === undefined) return 'it was changed after the restore'
  // Always written, because the time of the file is the time of the last check.
  await writeInstanceRecord({ ...record, postgres: { ...postgres, nextTransaction } })
}

/** Returns true if a file below one of `folders` has changed since the record in `dir` was written. */
async function hasNewerFile(dir: string, folders: readonly string[]): Promise<boolean> {
  if (folders.length === 0) return false
  const isNewer = ['-type', 'f', '!', '-name', INSTANCE_RECORD_FILE, '-cnewer', join(dir, INSTANCE_RECORD_FILE)]
  const { stdout } = await run({ program: 'find', args: ['-H', ...folders, ...isNewer, '-print', '-quit'] })
  return stdout.length > 0
}
