/** Where a program of the toolbox is on this machine. */
import { accessSync, constants, existsSync, realpathSync, statSync } from 'node:fs'
import { delimiter, join } from 'node:path'
import { HoldfastError } from '../../src/core/errors.ts'
import { cacheBin, pinnedBin, POSTGRES_BIN, POSTGRES_PACKAGE, PROGRAMS } from './programs.ts'

/** Absolute path of the program. Throws TOOL_MISSING, naming the command that installs it. */
export function findProgram(name: string): string {
  const found = lookUp(name)
  if (found) return found
  const program = PROGRAMS.find((known) => known.name === name)
  throw new HoldfastError('TOOL_MISSING', `the program ${name} is neither on PATH nor in ${cacheBin()}`, {
    object: name,
    next: program ? [...new Set([`npm run toolbox -- ${name}`, program.install])].join(', or: ') : `install ${name} and put it on PATH`,
  })
}

/** The same, or undefined where it is missing. A name that ends in `.so` is an extension of PostgreSQL. */
export function lookUp(name: string): string | undefined {
  if (name.endsWith('.so')) return [join(POSTGRES_BIN, '../lib', name)].find(existsSync)
  const onPath = (process.env.PATH ?? '').split(delimiter).filter((folder) => folder.startsWith('/'))
  const from = PROGRAMS.find((program) => program.name === name)?.from
  const folders = [...onPath, from && 'ready' in from ? pinnedBin(from.ready) : cacheBin(), '/usr/sbin', '/sbin']
  // All of PostgreSQL's programs of one version, whatever else is on PATH.
  if (from && 'debian' in from && from.debian === POSTGRES_PACKAGE) folders.unshift(POSTGRES_BIN)
  return folders.map((folder) => join(folder, name)).find(isExecutable)
}

export function isExecutable(path: string): boolean {
  try {
    accessSync(path, constants.X_OK)
    // Debian's wrapper chooses a version by cluster, and may find none.
    return statSync(path).isFile() && !realpathSync(path).endsWith('/pg_wrapper')
  } catch {
    return false
  }
}
