/** Selects the PostgreSQL programs for a dump or restore if the configuration has no `binDir`. */
import type { Manifest } from '../../core/records.ts'
import { type WithPrograms, findBinDir, parseMajorVersion, readServerVersion } from '../../postgres/programs.ts'
import type { LogicalSourceConfig } from './config.ts'

export type ResolvedLogicalConfig = WithPrograms<LogicalSourceConfig>

interface OptionalBinDir {
  binDir?: string | undefined
}

/**
 * Returns `config` with a `binDir` that can read the dump and start a server. Uses the versions in the manifest, because the source may be
 * down.
 *
 * @throws VERSION_UNFIT if no such version is installed.
 */
export async function resolveRestorePrograms<C extends OptionalBinDir>(config: C, { versions }: Manifest): Promise<WithPrograms<C>> {
  return withBinDir(config, () =>
    findBinDir({ version: newestVersion(versions['postgresql'], versions['pg_dump']), newer: true, server: true }),
  )
}

/**
 * Returns `config` with a `binDir` that can load the dump into the live server.
 *
 * @throws VERSION_UNFIT if no such version is installed.
 */
export async function resolveLoadPrograms<C extends OptionalBinDir>(
  config: C,
  connection: string,
  { versions }: Manifest,
): Promise<WithPrograms<C>> {
  return withBinDir(config, async () =>
    findBinDir({ version: newestVersion(await readServerVersion(connection), versions['pg_dump']), newer: true }),
  )
}

/** Returns `config` with the newest installed programs, to read a dump of unknown version. */
export async function resolveNewestPrograms<C extends OptionalBinDir>(config: C): Promise<WithPrograms<C>> {
  return withBinDir(config, () => findBinDir({}))
}

async function withBinDir<C extends OptionalBinDir>(config: C, find: () => Promise<string>): Promise<WithPrograms<C>> {
  return { ...config, binDir: config.binDir ?? (await find()) }
}

/** An archive can be read only by the version that wrote it or a newer version. */
function newestVersion(...versions: (string | undefined)[]): string | undefined {
  return versions.filter((version) => version !== undefined).toSorted((a, b) => parseMajorVersion(b) - parseMajorVersion(a))[0]
}
