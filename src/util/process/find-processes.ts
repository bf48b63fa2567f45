/**
 * Finds and stops processes by their working directory or by a marker in their environment, even if their parent has
 * exited.
 */
import { readdir, readFile, readlink, realpath, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { errors } from '../../core/errors.ts'
import { ifMissing } from '../filesystem/missing-files.ts'
import { DENIED, listPids, processExists, readAsOwners, readOwner, readProc, readStatus, sendSignal } from './procfs.ts'
import { mapConcurrently } from '../concurrency/parallel.ts'

/** A process that was found by its working directory. */
interface FolderProcess {
  pid: number
  cwd: string
  name: string
}

/**
 * Maximum number of times to scan /proc if a process that may be using the folder cannot be inspected. A repeated scan
 * often succeeds, because a process is briefly unreadable while it changes its user or exits.
 */
const SCANS = 10
const SCAN_PAUSE_MS = 200
const EXIT_POLL_MS = 50
const KILL_TIMEOUT_MS = 30_000

/**
 * Lists the running processes whose working directory is `folder` or a subdirectory. Zombie processes are ignored.
 *
 * @throws PROCESS_HIDDEN if a process may be a server of this folder, and the worker is not allowed to inspect it.
 */
export async function processesIn(folder: string): Promise<FolderProcess[]> {
  const root = await realpath(folder).catch(ifMissing(folder))
  for (let scan = 1; ; scan++) {
    const { directories, denied, uids } = await readWorkingDirectories()
    const hidden = await findHiddenServer(root, denied, uids)
    if (hidden === undefined) return selectInside(root, directories)
    if (scan === SCANS)
      throw errors.processHidden(
        `Cannot tell whether a server uses ${folder}: the worker may not inspect process ${hidden}`,
        {
          object: folder,
        },
      )
    await delay(SCAN_PAUSE_MS)
  }
}

/**
 * Reads the working directory of every process. In the result, `denied` lists the unreadable processes, and `uids`
 * lists the users whose processes the worker can normally read.
 */
async function readWorkingDirectories(): Promise<{
  directories: Map<number, string>
  denied: number[]
  uids: number[]
}> {
  const directories = new Map<number, string>()
  const denied: number[] = []
  // Reads concurrently, because a failover scans the processes about ten times while clients wait.
  const links = await Promise.all(
    (await listPids()).map(async (pid) => [pid, await readProc(readlink(`/proc/${pid}/cwd`))] as const),
  )
  for (const [pid, cwd] of links) {
    if (cwd === DENIED) denied.push(pid)
    else if (cwd !== undefined) directories.set(pid, cwd)
  }
  const buildArgs = (pids: number[]) => [
    ...pids.map((pid) => `/proc/${pid}/cwd`),
    '-maxdepth',
    '0',
    '-printf',
    '%h %l\\0',
  ]
  const { records, uids } = await readAsOwners(denied, 'find', buildArgs)
  for (const record of records) {
    const [, pid, cwd] = /^\/proc\/(\d+) (.+)$/s.exec(record) ?? []
    if (cwd !== undefined) directories.set(Number(pid), cwd)
  }
  return {
    directories,
    denied: denied.filter((pid) => !directories.has(pid)),
    uids: [...uids, process.getuid?.() ?? 0],
  }
}

async function selectInside(root: string, directories: Map<number, string>): Promise<FolderProcess[]> {
  const found: FolderProcess[] = []
  for (const [pid, link] of directories) {
    // A removed folder reads as `/path (deleted)`.
    const cwd = link.replace(/ \(deleted\)$/, '')
    if (cwd !== root && !cwd.startsWith(`${root}/`)) continue
    const status = await readStatus(pid)
    if (status) found.push({ pid, cwd, name: status === DENIED ? 'unknown' : status.name })
  }
  return found
}

/**
 * Searches the processes that cannot be inspected for a server that may be running in the folder `root`, and returns
 * its PID.
 *
 * @param denied - PIDs of the processes whose working directory is unreadable.
 * @param readableUids - Users whose processes the worker can normally inspect. If the folder's owner is not listed, any
 *   process of the owner counts as a possible server.
 */
async function findHiddenServer(root: string, denied: number[], readableUids: number[]): Promise<number | undefined> {
  const folder = await stat(root).catch(ifMissing(undefined))
  if (!folder) return undefined
  const read = (name: string) => readFile(join(root, name), 'utf8').catch(() => '')
  // A scratch server records the PID that it has in its sandbox, which belongs to an unrelated process of the host.
  const isScratch = (await read('postmaster.opts')).includes('cluster_name=holdfast_scratch')
  // If the PID file is unreadable, the folder belongs to another user. The loop below then matches any process of that
  // user.
  const postmaster = isScratch ? 0 : Number.parseInt(await read('postmaster.pid'), 10)
  // The process may exist although /proc omits it, as with the mount option `hidepid=invisible`.
  if (postmaster > 0 && !(await readOwner(postmaster)) && processExists(postmaster)) return postmaster
  for (const pid of denied) {
    if ((await readOwner(pid))?.uid !== folder.uid || !(await readStatus(pid))) continue
    if (pid === postmaster || !readableUids.includes(folder.uid) || (await hasArgumentIn(root, pid))) return pid
  }
  return undefined
}

async function hasArgumentIn(root: string, pid: number): Promise<boolean> {
  const line = await readProc(readFile(`/proc/${pid}/cmdline`, 'utf8'))
  return typeof line === 'string' && ['\0', '/', ' '].some((end) => line.includes(`${root}${end}`))
}

/**
 * Returns true if a process has an open file or its working directory in `folder`. Ignores processes that the worker
 * may not inspect.
 */
export async function isFolderOpen(folder: string): Promise<boolean> {
  if ((await processesIn(folder)).length > 0) return true
  const root = await realpath(folder)
  // Excludes the folder itself, which its lock keeps open.
  const isInside = (path: unknown) => typeof path === 'string' && path.startsWith(`${root}/`)
  const denied: number[] = []
  for (const pid of await listPids()) {
    const descriptors = (await readProc(readdir(`/proc/${pid}/fd`))) ?? []
    const paths =
      descriptors === DENIED
        ? [DENIED]
        : await Promise.all(descriptors.map((fd) => readProc(readlink(`/proc/${pid}/fd/${fd}`))))
    if (paths.some(isInside)) return true
    if (paths.includes(DENIED)) denied.push(pid)
  }
  const { records } = await readAsOwners(denied, 'find', (pids) => [
    ...pids.map((pid) => `/proc/${pid}/fd`),
    '-printf',
    '%l\\0',
  ])
  return records.some(isInside)
}

/** Sends a signal to each process, and ignores processes that have already exited. */
export function signalAll(processes: readonly FolderProcess[], signal: NodeJS.Signals): void {
  for (const { pid } of processes) sendSignal(pid, signal)
}

/**
 * Stops all processes whose working directory is in the folder: with SIGTERM, and with SIGKILL after `graceMs`.
 *
 * @throws PROCESS_HIDDEN if a possible server of this folder cannot be inspected.
 * @throws PROCESS_TIMEOUT if a process is still running 30 s after SIGKILL.
 */
export async function stopProcessesIn(folder: string, graceMs = 5_000): Promise<void> {
  const listTargets = async () => (await processesIn(folder)).map(({ pid }) => pid)
  await stopProcesses(listTargets, graceMs, `the processes in ${folder} to exit`)
}

/**
 * Stops the listed processes with SIGTERM, and with SIGKILL after `graceMs`. `label` describes the wait in a timeout
 * error.
 */
async function stopProcesses(listTargets: () => Promise<number[]>, graceMs: number, label: string): Promise<void> {
  for (const pid of await listTargets()) sendSignal(pid, 'SIGTERM')
  const graceEndsAt = performance.now() + graceMs
  let killedAt: number | undefined
  for (;;) {
    // A scan can take long on a busy machine. Only a scan that began after the timeout shows that a process outlived it.
    const scannedAt = performance.now()
    const pids = await listTargets()
    if (pids.length === 0) return
    if (killedAt !== undefined && scannedAt - killedAt > KILL_TIMEOUT_MS)
      throw errors.processTimeout(`waited ${KILL_TIMEOUT_MS / 1000} s for ${label} after SIGKILL`, { object: label })
    if (performance.now() >= graceEndsAt) {
      // Signal on every poll, because a process may fork between the scan and the signal.
      for (const pid of pids) sendSignal(pid, 'SIGKILL')
      killedAt ??= performance.now()
    }
    await delay(EXIT_POLL_MS)
  }
}

/** Returns the environment that marks a command and all its descendants, so that `stopMarked` can find them. */
export const markerEnv = (mark: string): Record<string, string> => ({ HOLDFAST_MARK: mark })

/**
 * Stops all processes whose environment has the marker from `markerEnv`. Sends SIGTERM, and SIGKILL after `graceMs`.
 *
 * @throws PROCESS_TIMEOUT if a process is still running 30 s after SIGKILL.
 */
export async function stopMarked(mark: string, graceMs = 5_000): Promise<void> {
  await stopProcesses(() => listMarkedPids(mark), graceMs, `the processes of ${mark} to exit`)
}

/**
 * Lists the processes whose HOLDFAST_MARK environment variable equals `mark`. Zombies have no environment, so they are
 * not listed.
 */
export async function listMarkedPids(mark: string): Promise<number[]> {
  const marker = `HOLDFAST_MARK=${mark}`
  const found: number[] = []
  const denied: number[] = []
  await mapConcurrently(await listPids(), async (pid) => {
    const environment = await readProc(readFile(`/proc/${pid}/environ`, 'utf8'))
    if (environment === DENIED) denied.push(pid)
    else if (environment?.split('\0').includes(marker)) found.push(pid)
  })
  const { records } = await readAsOwners(denied, 'grep', (pids) => [
    '-lZzxF',
    '--',
    marker,
    ...pids.map((pid) => `/proc/${pid}/environ`),
  ])
  return [...found, ...records.map((path) => Number(path.split('/')[2]))].sort((a, b) => a - b)
}
