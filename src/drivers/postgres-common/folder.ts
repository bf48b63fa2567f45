import { mkdir } from 'node:fs/promises'
import { HoldfastError } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { createMarkedDir } from '../common/own-folder.ts'

/**
 * Returns the OS user to run PostgreSQL programs as. PostgreSQL refuses to run as root, so a root worker uses `osUser` (default
 * `postgres`). Any other worker cannot switch users and gets undefined.
 */
export function resolvePostgresUser(osUser: string | undefined): string | undefined {
  return process.getuid?.() === 0 ? (osUser ?? 'postgres') : undefined
}

/**
 * Creates a scratch folder that is marked as Holdfast's and owned by the PostgreSQL OS user.
 *
 * @throws SOURCE_UNFIT if that user cannot write to the folder, usually because a parent folder is not accessible.
 */
export async function makeScratchFolder(dir: string, osUser?: string): Promise<void> {
  const user = resolvePostgresUser(osUser)
  await createMarkedDir(dir, user)
  if (!user) return
  const reached = await run({ program: 'test', args: ['-w', dir], user, cwd: '/' }, { accept: [0, 1] })
  if (reached.exitCode !== 0) {
    throw new HoldfastError('SOURCE_UNFIT', `Cannot use ${dir}: the user ${user} may not enter it`, {
      object: dir,
      next: `make every folder above it accessible (chmod o+x), or choose another scratchDir`,
    })
  }
}

/** Creates a folder with mode 0700, owned by the PostgreSQL OS user. Missing parents are created too. */
export async function makePostgresFolder(path: string, osUser?: string): Promise<void> {
  await mkdir(path, { recursive: true, mode: 0o700 })
  const user = resolvePostgresUser(osUser)
  if (user) await changeOwner(user, path)
}

/** Changes the owner of `path`, without recursing or following symbolic links. Requires root. */
export async function changeOwner(user: string, path: string): Promise<void> {
  await run({ program: 'chown', args: ['--no-dereference', user, path] })
}
