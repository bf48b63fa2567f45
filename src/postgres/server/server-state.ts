/**
 * Tells from a data directory whether its server runs. The worker cannot see the processes of another container, so
 * their absence does not guarantee that a server has stopped.
 */
import { readFile, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { until } from '../../util/concurrency/wait.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { inspectFileSystem } from '../../util/filesystem/mounts.ts'
import { processesIn } from '../../util/process/find-processes.ts'
import { run } from '../../util/process/run.ts'

/**
 * - `local`: the server runs in the worker's PID namespace.
 * - `hidden`: it runs in another container or on another host, or was killed there.
 * - `stopped`: it has removed its PID file, or that file is known to be stale.
 */
export type ServerState = 'local' | 'hidden' | 'stopped'

const getPidFile = (dataDir: string): string => join(dataDir, 'postmaster.pid')

const readPidFile = async (dataDir: string): Promise<string[] | undefined> =>
  (await readFile(getPidFile(dataDir), 'utf8').catch(ifMissing(undefined)))?.split('\n')

/** Returns the status line of the PID file: `starting`, `ready`, `standby` or `stopping`. Undefined if there is none. */
export const readPostmasterStatus = async (dataDir: string): Promise<string | undefined> =>
  (await readPidFile(dataDir))?.[7]?.trim()

/** Returns the state of the server of a data directory, without connecting to it. */
export async function readServerState(dataDir: string): Promise<ServerState> {
  const lines = await readPidFile(dataDir)
  if (!lines) return 'stopped'
  if ((await processesIn(dataDir)).some(({ pid }) => pid === Number(lines[0]))) return 'local'
  if (await findAbandonedSharedMemory(lines)) return 'stopped'

  // Only on a network file system can a server outlive a reboot of this machine. A power failure can empty the file.
  const writtenAt = (await stat(getPidFile(dataDir)).catch(ifMissing(undefined)))?.mtimeMs ?? Date.now()
  const isFromEarlierBoot = (Number(lines[2]) || writtenAt / 1000) < (await readBootTime())
  return isFromEarlierBoot && (await inspectFileSystem(dataDir)) === 'local' ? 'stopped' : 'hidden'
}

/** Returns the time of the kernel's start, in epoch seconds. A container may have its own /proc/uptime. */
const readBootTime = async (): Promise<number> =>
  Number(/^btime (\d+)$/m.exec(await readFile('/proc/stat', 'utf8').catch(() => ''))?.[1] ?? 0)

/**
 * Returns the ID of the System V shared memory that a killed server left in the worker's IPC namespace, if no process
 * uses it. PostgreSQL recognizes a stale PID file in the same way.
 *
 * @param pidFile - The lines of postmaster.pid. Line 7 has the segment's key and ID.
 */
export async function findAbandonedSharedMemory(pidFile: readonly string[]): Promise<string | undefined> {
  const [, segmentKey, segmentId] = /^\s*(\d+)\s+(\d+)/.exec(pidFile[6] ?? '') ?? []
  if (segmentId === undefined) return undefined
  const table = await readFile('/proc/sysvipc/shm', 'utf8').catch(() => '')
  for (const line of table.split('\n').slice(1)) {
    const [key, id, , , , , attached] = line.trim().split(/\s+/)
    // Segment IDs are reused, so the key must match too.
    if (id === segmentId && Number(key) === (Number(segmentKey) | 0) && attached === '0') return id
  }
  return undefined
}

/**
 * Returns a function for polling, which returns true once no file in the data directory has changed for `quietMs`. It
 * walks the directory at most once in that time.
 */
export function watchForStandstill(dataDir: string, quietMs: number): () => Promise<boolean> {
  let since = Date.now()
  return async () => {
    if (Date.now() - since < quietMs) return false
    const args = ['-L', dataDir, '-newerct', `@${Math.ceil(since / 1000)}`, '-print', '-quit']
    since = Date.now()
    // Files may vanish during the walk.
    return (await run({ program: 'find', args }, { accept: [0, 1] })).stdout === ''
  }
}

/** How long a hidden server may take to begin its shutdown, and how long a shutdown may go without a write. */
const STOP_TIMEOUT_MS = 120_000
const MAX_SHUTDOWN_MS = 3_600_000

/**
 * Requires that no server in another container uses the data directory.
 *
 * @param wait - Set after the stop command. Then waits for as long as the shutdown makes progress.
 * @throws SOURCE_LOCKED unless the server has stopped.
 */
export async function requireNoHiddenServer(dataDir: string, wait?: { signal?: AbortSignal }): Promise<void> {
  const deadline = Date.now() + STOP_TIMEOUT_MS
  const isAtStandstill = watchForStandstill(dataDir, STOP_TIMEOUT_MS)
  const hasStopped = async () => {
    const isStopping = (await readPostmasterStatus(dataDir)) === 'stopping'
    if ((await readServerState(dataDir)) !== 'hidden') return true
    if (wait && (isStopping ? !(await isAtStandstill()) : Date.now() < deadline)) return false
    throw errors.sourceLocked(
      `Cannot replace ${dataDir}: it has the PID file of a server that the worker cannot see, and that may still run`,
      {
        object: dataDir,
        retryable: false,
        next: `stop that server with a fast shutdown (SIGINT), and start the restore again. If the server was killed and its container is gone: rm ${quoteShellArg(getPidFile(dataDir))}`,
      },
    )
  }
  await until(hasStopped, {
    timeoutMs: MAX_SHUTDOWN_MS,
    everyMs: 250,
    label: `the server on ${dataDir} to stop`,
    ...wait,
  })
}
