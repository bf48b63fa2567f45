/**
 * Adds to package-lock.json the optional packages for other platforms that the registry did not serve when the lockfile
 * was written. `npm ci` rejects a lockfile without them.
 *
 * Run `node scripts/complete-lock.ts` after every `npm install <package>`. A test fails if entries are missing.
 */
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'

interface LockedPackage {
  version?: string
  optional?: boolean
  dev?: boolean
  devOptional?: boolean
  os?: string[]
  cpu?: string[]
  libc?: string[]
  optionalDependencies?: Record<string, string>
}
export interface PackageLock {
  packages: Record<string, LockedPackage>
}

/** The lockfiles of Holdfast and of its documentation site, as paths from the project's root. */
export const LOCK_FILES = ['package-lock.json', 'docs/package-lock.json']

const OS = ['android', 'darwin', 'freebsd', 'linux', 'win32', 'openharmony', 'wasm32']
const CPU = ['arm64', 'arm', 'x64', 'ia32', 'ppc64', 's390x', 'riscv64', 'loong64', 'wasm32']

/** Returns the missing lockfile entries of optional packages, keyed by path. */
export function findMissingPackages(lock: PackageLock): Record<string, LockedPackage> {
  const missing: Record<string, LockedPackage> = {}
  for (const [path, entry] of Object.entries(lock.packages)) {
    for (const [name, version] of Object.entries(entry.optionalDependencies ?? {})) {
      if (!isLocked(lock, path, name))
        missing[`node_modules/${name}`] = {
          version,
          ...sortFields({ ...pickDevFlags(entry), ...parsePlatform(name), optional: true }),
        }
    }
  }
  return missing
}

/**
 * Returns true if the lockfile has the dependency `name` of the package at `path`. Like Node, searches each enclosing
 * `node_modules`.
 */
function isLocked(lock: PackageLock, path: string, name: string): boolean {
  for (let folder = path; ; folder = folder.slice(0, Math.max(0, folder.lastIndexOf('node_modules/') - 1))) {
    if (`${folder ? `${folder}/` : ''}node_modules/${name}` in lock.packages) return true
    if (!folder) return false
  }
}

function pickDevFlags({ dev, devOptional }: LockedPackage): LockedPackage {
  return { ...(dev ? { dev } : {}), ...(devOptional ? { devOptional } : {}) }
}

/**
 * Derives the lockfile fields `os`, `cpu` and `libc` from a package name such as `@swc/core-linux-arm-gnueabihf`. npm
 * uses these fields to skip packages that are built for another platform.
 */
function parsePlatform(name: string): LockedPackage {
  const words = name.split(/[-/]/)
  const os = OS.filter((word) => words.includes(word))
  const cpu = CPU.filter((word) => words.includes(word))
  const libc = words.includes('musl') ? ['musl'] : words.includes('gnu') ? ['glibc'] : []
  return { ...(os.length ? { os } : {}), ...(cpu.length ? { cpu } : {}), ...(libc.length ? { libc } : {}) }
}

/** Sorts the fields of a lockfile entry as npm does, so that npm does not reorder them later. */
function sortFields(entry: LockedPackage): LockedPackage {
  return Object.fromEntries(Object.entries(entry).sort(([a], [b]) => (a < b ? -1 : 1)))
}

function completeLock(path: string): void {
  const file = join(import.meta.dirname, '..', path)
  const lock = JSON.parse(readFileSync(file, 'utf8')) as PackageLock
  const missing = findMissingPackages(lock)
  const names = Object.keys(missing)
  const [root, ...others] = Object.entries({ ...lock.packages, ...missing })
  const ordered = others.sort(([a], [b]) => a.localeCompare(b, 'en'))
  if (names.length)
    writeFileSync(
      file,
      `${JSON.stringify({ ...lock, packages: Object.fromEntries([root, ...ordered] as [string, LockedPackage][]) }, null, 2)}\n`,
    )
  process.stdout.write(`${names.length} optional packages added to ${path}\n`)
}

if (import.meta.main) for (const path of LOCK_FILES) completeLock(path)
