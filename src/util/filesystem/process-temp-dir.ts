/**
 * Temporary directories that only one process uses. Their names identify that process, so that they can be removed after
 * it was killed. Never put a result there.
 */
import { hash, randomBytes } from 'node:crypto'
import { statSync } from 'node:fs'
import { mkdir, readdir } from 'node:fs/promises'
import { hostname, tmpdir } from 'node:os'
import { join } from 'node:path'
import { hasErrnoCode } from '../../core/errors.ts'

/** Containers and hosts can share a folder, and a process ID has a meaning only in its own namespace. */
const getNamespace = (): string => hash('sha256', `${hostname()} ${statSync('/proc/self/ns/pid').ino}`).slice(0, 8)

/** Returns a new path for a directory of this process in `root`. `purpose` is one lower-case word. */
export const nameProcessTempDir = (purpose: string, root = tmpdir()): string =>
  join(root, `holdfast-${purpose}-${getNamespace()}-${process.pid}-${randomBytes(3).toString('hex')}`)

/** Creates a private directory with the path of {@link nameProcessTempDir}. The caller removes the directory. */
export async function createProcessTempDir(purpose: string, root?: string): Promise<string> {
  const dir = nameProcessTempDir(purpose, root)
  await mkdir(dir, { mode: 0o700 })
  return dir
}

/** Lists the paths of {@link nameProcessTempDir} in `root` whose process has ended. Never throws. */
export async function listOrphanedTempDirs(root: string): Promise<string[]> {
  const own = getNamespace()
  return (await readdir(root).catch(() => [])).flatMap((name) => {
    const [, namespace, pid] = /^holdfast-[a-z]+-(\w{8})-(\d+)-\w{6}$/.exec(name) ?? []
    return namespace === own && !isRunning(Number(pid)) ? join(root, name) : []
  })
}

/** Signal 0 also finds the processes of other users, which /proc may hide. */
function isRunning(pid: number): boolean {
  try {
    return process.kill(pid, 0)
  } catch (error) {
    return !hasErrnoCode(error, 'ESRCH')
  }
}
