/**
 * Confines the paths in a request to the folders that the configuration allows. Call these functions on the host that
 * uses the paths.
 */
import { mkdir, readdir } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { errors } from '../core/errors.ts'
import { run } from '../util/process/run.ts'
import type { Config } from './schema.ts'

/**
 * Checks the destination folder of a restore, and creates the allowed folder that contains it.
 *
 * @returns The path without symbolic links and `..`, which the caller must use instead of `path`.
 * @throws PERMISSION_DENIED if the path is not below a folder of `access.restoreDirs`.
 */
export async function resolveRestorePath({ access }: Config, path: string): Promise<string> {
  const { resolved, folder } = await requireAllowed(access, 'restoreDirs', path)
  // If this fails, the driver reports the missing folder.
  await mkdir(folder, { mode: 0o700 }).catch(() => undefined)
  return resolved
}

/**
 * Checks a file or folder to import, and every symbolic link below it.
 *
 * @returns The path without symbolic links and `..`, which the caller must use instead of `path`.
 * @throws PERMISSION_DENIED if the path or a link leads out of `access.importDirs`.
 */
export async function resolveImportPath({ access }: Config, path: string): Promise<string> {
  const { resolved } = await requireAllowed(access, 'importDirs', path)
  // A set also visits the entries that are added during the iteration, and visits each only once.
  const folders = new Set([resolved])
  for (const folder of folders)
    for (const entry of await readdir(folder, { withFileTypes: true }).catch(() => [])) {
      const child = join(folder, entry.name)
      if (entry.isDirectory()) folders.add(child)
      if (entry.isSymbolicLink()) folders.add((await requireAllowed(access, 'importDirs', child)).resolved)
    }
  return resolved
}

async function requireAllowed(access: Config['access'], setting: 'importDirs' | 'restoreDirs', path: string) {
  const allowed = access[setting]
  const isImport = setting === 'importDirs'
  const refusal = `Cannot ${isImport ? 'import from' : 'restore into'} ${path}`
  const next = `use an absolute path below ${allowed.join(' or ') || 'an allowed folder'} on ${hostname()}, or add a folder to access.${setting} in the holdfast.yaml of that worker`
  if (!/^\/[^\0]*$/.test(path))
    throw errors.inputInvalid(`${refusal}: it is not an absolute path`, { object: path, next })
  // Unlike fs.realpath, this program also resolves a path whose last parts do not exist yet.
  const { stdout } = await run({
    program: 'realpath',
    args: ['--canonicalize-missing', '--zero', '--', path, ...allowed],
  })
  const [resolved = '', ...folders] = stdout.split('\0').slice(0, -1)
  // A restore stages its data next to the destination, so the allowed folder itself cannot be one.
  const folder = folders.find((candidate) => (isImport ? `${resolved}/` : resolved).startsWith(join(candidate, '/')))
  if (folder !== undefined) return { resolved, folder }
  throw errors.permissionDenied(`${refusal}: it does not lead into a folder of access.${setting}`, {
    object: path,
    next,
  })
}
