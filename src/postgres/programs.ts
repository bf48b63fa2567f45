/**
 * Finds the installed PostgreSQL programs that match a server or data directory version, so that `binDir` is optional.
 */
import { glob, readFile, realpath, stat } from 'node:fs/promises'
import { delimiter, join } from 'node:path'
import { errors } from '../core/errors.ts'
import { findProgram } from '../util/process/command.ts'
import { run } from '../util/process/run.ts'
import { type Client, queryValue } from './connection/client.ts'

/** A configuration whose `binDir`, the directory of the PostgreSQL programs, is known. */
export type WithPrograms<C> = C & { binDir: string }

export interface PostgresInstallation {
  folder: string
  /** The PostgreSQL version of the installation, for example `15.18`. */
  version: string
  /** True if the installation includes the server, and not only client programs. */
  server: boolean
}

interface ProgramRequirements {
  /** A server version such as `15.18 (Debian …)` or `15`. If omitted, the newest installation is used. */
  version?: string
  /**
   * If true, newer major versions match too. pg_dump can dump an older server, but a data directory works only with the
   * major version that created it.
   */
  newer?: boolean
  /**
   * If true, the installation must include the server programs, which are needed to start an instance or read a data
   * directory.
   */
  server?: boolean
}

const BIN_DIR_PATTERNS = ['/usr/lib/postgresql/*/bin', '/usr/pgsql-*/bin']

/**
 * Returns the bin directory of the best matching installation.
 *
 * @throws VERSION_UNFIT if no installation matches. The hint has the install command.
 */
export async function findBinDir(requirements: ProgramRequirements): Promise<string> {
  const all = await listInstallations()
  const found = selectInstallation(all, requirements)
  if (found) return found.folder
  const major = requirements.version === undefined ? '' : `-${parseMajorVersion(requirements.version)}`
  const required = `PostgreSQL${major.replace('-', ' ')}`
  const installed = all.map(
    ({ version, folder, server }) => `${version}${server ? '' : ' (client programs only)'} in ${folder}`,
  )
  const others = installed.length > 0 ? `; found ${installed.join(', ')}` : ''
  throw errors.versionUnfit(`The programs of ${required} are not installed on this machine${others}`, {
    object: required,
    next: `apt-get install --no-install-recommends postgresql${requirements.server ? '' : '-client'}${major}; if Debian has no such package, see "Versions of PostgreSQL" in docs/sources.md`,
  })
}

/**
 * Selects the PostgreSQL installation with the closest matching major version. Among several minor releases, selects
 * the newest.
 */
export function selectInstallation<T extends PostgresInstallation>(
  all: readonly T[],
  { version, newer = false, server = false }: ProgramRequirements,
): T | undefined {
  const required = version === undefined ? undefined : parseMajorVersion(version)
  const fits = (installation: PostgresInstallation) => {
    const major = parseMajorVersion(installation.version)
    return (
      (installation.server || !server) && (required === undefined || major === required || (newer && major > required))
    )
  }
  const nearest = required === undefined ? -1 : 1
  const byPreference = ({ version: a }: PostgresInstallation, { version: b }: PostgresInstallation) =>
    nearest * (parseMajorVersion(a) - parseMajorVersion(b)) || parseMinorVersion(b) - parseMinorVersion(a)
  return all.filter(fits).toSorted(byPreference)[0]
}

/** Lists the installations in the per-version directories of Debian and Red Hat, and on PATH. */
export async function listInstallations(
  folders = BIN_DIR_PATTERNS,
  path = process.env['PATH'] ?? '',
): Promise<PostgresInstallation[]> {
  const versioned = await Array.fromAsync(glob(folders))
  const onPath = path.split(delimiter).filter((folder) => folder.startsWith('/'))
  const probed = await Promise.all([...new Set([...versioned.sort(), ...onPath])].map(probeInstallation))
  return probed.filter((installation) => installation !== undefined)
}

async function probeInstallation(folder: string): Promise<PostgresInstallation | undefined> {
  const dump = findProgram({ program: join(folder, 'pg_dump') })
  // Skip Debian's pg_wrapper, which selects a version by cluster and may find none.
  if (!dump || (await realpath(dump)).endsWith('/pg_wrapper')) return undefined
  const version = await readProgramVersion(dump).catch(() => undefined)
  return version === undefined
    ? undefined
    : { folder, version, server: findProgram({ program: join(folder, 'postgres') }) !== undefined }
}

const outputCache = new Map<string, string>()

/**
 * Returns what a program prints for an option such as `--version`. The output is cached per file, because every backup
 * asks, and failover sites are probed every second. A package update changes the inode or mtime, which invalidates the
 * cache entry.
 */
export async function readProgramProperty(program: string, option: string, signal?: AbortSignal): Promise<string> {
  const file = await stat(program).catch(() => undefined)
  const key = `${program} ${option} ${file?.ino} ${file?.mtimeMs}`
  const output = outputCache.get(key) ?? (await run({ program, args: [option] }, { signal })).stdout
  if (file) outputCache.set(key, output)
  return output
}

/**
 * Returns the version that `program --version` prints, for example `15.18`.
 *
 * @throws VERSION_UNFIT if the output contains no version.
 */
export async function readProgramVersion(program: string, signal?: AbortSignal): Promise<string> {
  const stdout = await readProgramProperty(program, '--version', signal)
  const found = /(\d+(?:\.\d+)*)/.exec(stdout.replace(/^\S+ /, ''))?.[1]
  if (found) return found
  throw errors.versionUnfit(`Cannot read the version of ${program}: it printed ${stdout.trim()}`, { object: program })
}

/** Returns the major version in a data directory's `PG_VERSION` file, or undefined if the file cannot be read. */
export async function readDataDirVersion(dataDir: string): Promise<string | undefined> {
  return (await readFile(join(dataDir, 'PG_VERSION'), 'utf8').catch(() => undefined))?.trim()
}

/** Returns the major part of a PostgreSQL version, such as 15 for `15.18`. */
export const parseMajorVersion = (version: string): number => Number.parseInt(version, 10)
/** Returns the minor part of a PostgreSQL version, such as 18 for `15.18`, or 0 if that part is missing. */
export const parseMinorVersion = (version: string): number => Number(/^\d+\.(\d+)/.exec(version)?.[1] ?? 0)

/** Returns the `server_version` setting, for example `15.18 (Debian …)`. */
export const readServerVersion = (server: Client | string): Promise<string> => queryValue(server, 'show server_version')

/**
 * Returns `config` with a `binDir` whose pg_dump supports the server.
 *
 * @param server - An open session, or a connection string.
 * @throws VERSION_UNFIT if no such version is installed.
 */
export async function resolveDumpPrograms<C extends { binDir?: string }>(
  config: C,
  server: Client | string,
): Promise<WithPrograms<C>> {
  return {
    ...config,
    binDir: config.binDir ?? (await findBinDir({ version: await readServerVersion(server), newer: true })),
  }
}

/** Parses the output of pg_controldata in the C locale, and returns its values by label. */
export function parseControlData(output: string): Record<string, string> {
  return Object.fromEntries([...output.matchAll(/^([^:\n]+):[ \t]*(.*)$/gm)].map(([, label, value]) => [label, value]))
}
