/** Locates toolbox programs on this machine. */
import { accessSync, constants, existsSync, realpathSync, statSync } from 'node:fs'
import { delimiter, join } from 'node:path'
import { HoldfastError } from '../../src/core/errors.ts'
import { cacheBin } from '../../src/util/process/command.ts'
import { pinnedBin } from '../../src/util/programs/install-pinned.ts'
import { POSTGRES_BIN, POSTGRES_PACKAGE, PROGRAMS } from './programs.ts'

/**
 * Returns the absolute path of the program.
 *
 * @throws TOOL_MISSING if it is not installed. The error names the command that installs it.
 */
export function findProgram(name: string): string {
  const found = lookUpProgram(name)
  if (found) return found
  const program = PROGRAMS.find((candidate) => candidate.name === name)
  throw new HoldfastError('TOOL_MISSING', `the program ${name} is neither on PATH nor in ${cacheBin()}`, {
    object: name,
    next: program
      ? [...new Set([`npm run toolbox -- ${name}`, program.install])].join(', or: ')
      : `install ${name} and put it on PATH`,
  })
}

/**
 * Like `findProgram`, but returns undefined if the program is missing. A name that ends in `.so` is a PostgreSQL
 * extension.
 */
export function lookUpProgram(name: string): string | undefined {
  if (name.endsWith('.so')) return [join(POSTGRES_BIN, '../lib', name)].find(existsSync)
  const onPath = (process.env.PATH ?? '').split(delimiter).filter((folder) => folder.startsWith('/'))
  const from = PROGRAMS.find((program) => program.name === name)?.from
  const folders = [
    ...onPath,
    from && 'pinned' in from ? pinnedBin(from.pinned) : cacheBin(),
    '/usr/sbin',
    '/sbin',
    '/usr/lib/podman',
  ]
  // Take all PostgreSQL programs from one version, regardless of PATH.
  if (from && 'debian' in from && from.debian === POSTGRES_PACKAGE) folders.unshift(POSTGRES_BIN)
  return folders.map((folder) => join(folder, name)).find(isExecutable)
}

export function isExecutable(path: string): boolean {
  try {
    accessSync(path, constants.X_OK)
    // Skip Debian's `pg_wrapper`, which selects a version by cluster and may find none.
    return statSync(path).isFile() && !realpathSync(path).endsWith('/pg_wrapper')
  } catch {
    return false
  }
}
