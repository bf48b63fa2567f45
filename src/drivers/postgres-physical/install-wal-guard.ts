/**
 * Installs wal-guard.mjs, which rewrites tablespace locations in the WAL so that replay cannot write to the source's
 * directories.
 *
 * The script is copied next to the restored instance, so that its `restore_command` does not depend on the Holdfast
 * installation.
 */
import { existsSync } from 'node:fs'
import { copyFile, readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../util/process/run.ts'
import { giveToPostgres, resolvePostgresUser } from '../../postgres/instance/isolated-instance.ts'
import type { InstanceDirs } from './engine.ts'
import { quoteCommandWord } from './recovery-settings.ts'
import { GUARD } from './wal-guard.mjs'

/**
 * Extends a PostgreSQL `restore_command` to run wal-guard.mjs on each fetched WAL file. The script clears tablespace
 * paths, so that replay cannot write outside the data directory.
 *
 * Set `mayLackNode` if the command may run without Node.js, such as in a database container. The script is skipped
 * there.
 */
type RestoreCommandGuard = (restoreCommand: string, options?: { mayLackNode: boolean }) => string

/**
 * Installs wal-guard.mjs, the script that clears tablespace paths in the WAL, and returns a function that adds the
 * script to a `restore_command`. Also runs the script on the segments already in `pg_wal`, because PostgreSQL reads
 * those without calling `restore_command`.
 */
export async function installGuard({ dataDir, workDir }: InstanceDirs, osUser?: string): Promise<RestoreCommandGuard> {
  const user = resolvePostgresUser(osUser)
  const program = join(workDir, GUARD)
  await copyFile(new URL('./wal-guard.mjs', import.meta.url), program)
  await giveToPostgres(program, user)
  const node = await ensureExecutableNode(workDir, user)
  const folder = join(dataDir, 'pg_wal')
  const existingSegments = (await readdir(folder))
    .filter((name) => /^[0-9A-F]{24}$/.test(name))
    .map((name) => join(folder, name))
  await runGuard(workDir, existingSegments, osUser)
  const [interpreter, script] = [node, program].map(quoteCommandWord)
  // Exit code 255 stops the server. PostgreSQL would treat an ordinary failure of the script as the end of the archive.
  return (restoreCommand, { mayLackNode } = { mayLackNode: false }) =>
    `(${restoreCommand}) && { ${mayLackNode ? `[ ! -x ${interpreter} ] || ` : ''}NODE_OPTIONS= ${interpreter} ${script} "%p" || exit 255; }`
}

/** Runs the installed script on WAL files that belong to `osUser`. */
export async function runGuard(workDir: string, files: string[], osUser: string | undefined): Promise<void> {
  const program = existsSync(join(workDir, 'node')) ? join(workDir, 'node') : process.execPath
  const args = [join(workDir, GUARD), ...files]
  await run({ program, args, env: { NODE_OPTIONS: '' }, user: resolvePostgresUser(osUser), cwd: '/' })
}

/** Returns the paths that the script needs in a sandbox, after `installGuard`. */
export const listGuardPaths = (workDir: string): string[] =>
  existsSync(join(workDir, 'node')) ? [workDir] : [workDir, process.execPath]

/**
 * Returns the path of a Node.js binary that `user` can execute. Copies the worker's binary if that is inaccessible, for
 * example in root's home directory.
 */
async function ensureExecutableNode(workDir: string, user: string | undefined): Promise<string> {
  const { exitCode } = await run(
    { program: 'test', args: ['-x', process.execPath], user, cwd: '/' },
    { accept: [0, 1] },
  )
  if (exitCode === 0) return process.execPath
  const copy = join(workDir, 'node')
  await copyFile(process.execPath, copy)
  await giveToPostgres(copy, user)
  return copy
}
