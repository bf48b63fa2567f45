/** Temporary directories that only one process uses. If that process is killed, the next worker removes them. */
import { statSync } from 'node:fs'
import { mkdtemp, readdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { hasErrnoCode } from '../../core/errors.ts'

/** Containers can share a temporary folder, and a process ID has a meaning only in its own namespace. */
const getNamespace = (): number => statSync('/proc/self/ns/pid').ino

/**
 * Creates a private directory in the system's temporary folder. `purpose` is one lower-case word. The caller removes
 * the directory.
 */
export const createProcessTempDir = (purpose: string): Promise<string> =>
  mkdtemp(join(tmpdir(), `holdfast-${purpose}-${getNamespace()}-${process.pid}-`))

/** Removes the directories of {@link createProcessTempDir} whose process has ended. Never throws. */
export async function removeOrphanedTempDirs(): Promise<void> {
  for (const name of await readdir(tmpdir()).catch(() => [])) {
    const [, namespace, pid] = /^holdfast-[a-z]+-(\d+)-(\d+)-\w{6}$/.exec(name) ?? []
    // The directory of another user cannot be removed.
    if (pid && Number(namespace) === getNamespace() && !isRunning(Number(pid)))
      await rm(join(tmpdir(), name), { recursive: true, force: true }).catch(() => {})
  }
}

/** Signal 0 also finds the processes of other users, which /proc may hide. */
function isRunning(pid: number): boolean {
  try {
    return process.kill(pid, 0)
  } catch (error) {
    return !hasErrnoCode(error, 'ESRCH')
  }
}
