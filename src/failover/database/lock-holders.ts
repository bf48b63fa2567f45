import { readdir, readFile, stat } from 'node:fs/promises'
import { DENIED, listPids, readAsOwners, readProc, readStatus } from '../../process/proc.ts'
import { until } from '../../process/wait.ts'

/**
 * Lists the processes that hold a flock on the file, excluding waiters. Reads /proc instead of a stored PID, which could have been reused.
 */
export async function listLockHolders(path: string): Promise<number[]> {
  const { dev, ino } = await stat(path)
  const holders: number[] = []
  const denied: number[] = []
  for (const pid of await listPids()) {
    const isHolder = await holdsLock(pid, { dev, ino })
    if (isHolder === DENIED) denied.push(pid)
    else if (isHolder) holders.push(pid)
  }
  const { records } = await readAsOwners(denied, 'sh', (pids) => ['-c', PRINT_HOLDERS, 'sh', path, ...pids.map(String)])
  return [...new Set([...holders, ...records.map(Number)])]
}

/** The check of `holdsLock` as a shell script. Arguments: the file, then the pids. */
const PRINT_HOLDERS = `file=$1; shift
for pid; do for fd in /proc/$pid/fd/*; do
  [ "$fd" -ef "$file" ] && grep -q '^lock:.*FLOCK' "/proc/$pid/fdinfo/\${fd##*/}" && printf '%s\\0' "$pid"
done; done`

async function holdsLock(pid: number, file: { dev: number; ino: number }): Promise<boolean | typeof DENIED> {
  const descriptors = await readProc(readdir(`/proc/${pid}/fd`))
  if (descriptors === DENIED) return DENIED
  for (const fd of descriptors ?? []) {
    // A descriptor on another file system can fail in other ways, such as ESTALE. It is not the lock file then.
    const found = await readProc(stat(`/proc/${pid}/fd/${fd}`)).catch(() => undefined)
    if (found === DENIED) return DENIED
    if (found?.ino !== file.ino || found.dev !== file.dev) continue
    const info = await readProc(readFile(`/proc/${pid}/fdinfo/${fd}`, 'utf8'))
    if (info === DENIED) return DENIED
    if (/^lock:.*FLOCK/m.test(info ?? '')) return true
  }
  return false
}

/** Kills the lock holders and their descendants, and waits until they have released the lock. Returns the killed PIDs. */
export async function killLockHolders(path: string): Promise<number[]> {
  const holders = await listLockHolders(path)
  // Suspend the holders first, so that they cannot start new children while the existing children are killed.
  for (const pid of holders) sendSignal(pid, 'SIGSTOP')
  const all = [...new Set([...(await listDescendants(holders)), ...holders])]
  for (const pid of all) sendSignal(pid, 'SIGKILL')
  await until(async () => (await listLockHolders(path)).every((pid) => !holders.includes(pid)), {
    timeoutMs: 10_000,
    everyMs: 20,
    what: `the holders of ${path} to end`,
  })
  return all
}

async function listDescendants(roots: number[]): Promise<number[]> {
  const parents = new Map<number, number>()
  for (const pid of await listPids()) {
    const status = await readStatus(pid)
    if (status && status !== DENIED) parents.set(pid, status.parent)
  }
  const found: number[] = []
  for (let level = roots; level.length > 0; ) {
    const above = level
    level = [...parents].filter(([, parent]) => above.includes(parent)).map(([pid]) => pid)
    found.push(...level)
  }
  return found
}

function sendSignal(pid: number, signal: NodeJS.Signals): void {
  try {
    process.kill(pid, signal)
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'ESRCH') throw error
  }
}
