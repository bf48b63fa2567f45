/**
 * Decides which libraries a release has in `node_modules`, and which of their files. The lock file determines their
 * versions.
 */
import { readFileSync } from 'node:fs'
import { join } from 'node:path'

export const ROOT = join(import.meta.dirname, '..', '..')

/** The processors of a release, as Node names them, with the names that Debian and Temporal's native library use. */
export const ARCHITECTURES = {
  x64: { debian: 'amd64', rust: 'x86_64-unknown-linux-gnu' },
  arm64: { debian: 'arm64', rust: 'aarch64-unknown-linux-gnu' },
} as const
export type Architecture = keyof typeof ARCHITECTURES

interface LockedPackage {
  version: string
  integrity?: string
  os?: string | string[]
  cpu?: string | string[]
  dependencies?: Record<string, string>
  optionalDependencies?: Record<string, string>
}

/** The packages of the lock file, by folder, such as `node_modules/pg`. The key of Holdfast itself is empty. */
export const LOCKED: Record<string, LockedPackage> = JSON.parse(
  readFileSync(join(ROOT, 'package-lock.json'), 'utf8'),
).packages

/**
 * The libraries that are compiled into one file each, together with their dependencies. They have thousands of files
 * otherwise. Unlike the code in `dist`, they are read only by the commands that use them.
 */
export const SINGLE_FILE_LIBRARIES = [
  '@aws-sdk/client-route-53',
  '@aws-sdk/client-s3',
  '@azure/identity',
  '@azure/storage-blob',
  '@google-cloud/storage',
  '@qdrant/js-client-rest',
  'google-auth-library',
  'ioredis',
  'memfs',
  'nats',
  'pg',
  'undici',
]

/** The libraries that have native code or read their own files, and are therefore copied as they are. */
const COPIED_LIBRARIES = [
  '@fastify/swagger-ui',
  '@napi-rs/blake-hash',
  '@swc/core',
  '@temporalio/activity',
  '@temporalio/client',
  '@temporalio/common',
  '@temporalio/envconfig',
  '@temporalio/proto',
  '@temporalio/worker',
  '@temporalio/workflow',
  'protobufjs',
  'uplot',
]

/** The libraries that a release loads from `node_modules`. All other dependencies are bundled into `dist`. */
export const EXTERNAL_LIBRARIES = [...SINGLE_FILE_LIBRARIES, ...COPIED_LIBRARIES]

/** Returns the file that the build writes for one of {@link SINGLE_FILE_LIBRARIES}. */
export const getCompiledLibraryPath = (name: string): string => join(ROOT, 'dist/libraries', name, 'index.js')

/**
 * Lists the folders of the packages that a release for this processor has as they are, apart from their unused files.
 */
export function listCopiedPackages(architecture: Architecture): string[] {
  const found = new Set([''])
  for (const parent of found) {
    const { dependencies = {}, optionalDependencies = {} } = LOCKED[parent] as LockedPackage
    const required = parent === '' ? COPIED_LIBRARIES : Object.keys(dependencies)
    for (const name of [...required, ...Object.keys(optionalDependencies)]) {
      const folder = resolveFolder(parent, name)
      const { os = 'linux', cpu = architecture } = LOCKED[folder] as LockedPackage
      const fits = [os].flat().includes('linux') && [cpu].flat().includes(architecture) && !name.endsWith('-musl')
      const isCompiled = SINGLE_FILE_LIBRARIES.includes(name) && folder === `node_modules/${name}`
      if (fits && !isCompiled && !name.startsWith('@types/')) found.add(folder)
    }
  }
  return [...found].slice(1).sort()
}

/** Finds a dependency as Node does, in the nearest enclosing `node_modules`. */
function resolveFolder(parent: string, name: string): string {
  const folder = join(parent, 'node_modules', name)
  if (folder in LOCKED) return folder
  if (parent === '') throw new Error(`package-lock.json lacks ${name}. Run: node scripts/complete-lock.ts`)
  return resolveFolder(parent.slice(0, Math.max(0, parent.lastIndexOf('/node_modules/'))), name)
}

/** Matches the files that Node never loads. `LICENSES.txt` has the texts of the licenses. */
const UNUSED_FILE =
  /(^|\/)(\.[^/]*|(licen[cs]e|notice)(-[\w-]+|\.txt)?)$|\.([cm]?ts|map|md|markdown|flow|tsbuildinfo)$/i
const UNUSED_FOLDER = /^(node_modules|bin|tests?|docs?|examples?|benchmarks?)$/

/**
 * The folders and files of single packages that are for other platforms, other module systems, or the compiler of a
 * native library.
 */
const UNUSED_PATHS: Record<string, RegExp> = {
  '@grpc/grpc-js': /^build\/src\/generated$/,
  '@temporalio/core-bridge': /^(sdk-core|bridge-macros|src|scripts|Cargo\..*)$/,
  'caniuse-lite': /^data\/(features|regions)$/,
  rxjs: /^(src|dist\/(esm|esm5|types|bundles))$/,
  uplot: /^(src|demos)$/,
  uuid: /^dist\/.*-browser$/,
  yaml: /^browser$/,
  yargs: /^locales\/(?!en\.)/,
}

/** Returns true if a release leaves out this file or folder of a package. `path` is relative to the package. */
export function isUnusedPath(name: string, path: string, architecture: Architecture): boolean {
  if (name.startsWith('node-linux-')) return !['bin', 'bin/node', 'package.json'].includes(path)
  if (name === '@temporalio/core-bridge' && path.startsWith('releases/'))
    return !path.includes(ARCHITECTURES[architecture].rust)
  return UNUSED_FILE.test(path) || UNUSED_FOLDER.test(path) || UNUSED_PATHS[name]?.test(path) === true
}
