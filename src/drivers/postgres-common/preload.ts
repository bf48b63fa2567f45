import { readdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'

/** Libraries that only observe the server. Any other library could affect systems outside the restored instance. */
const SAFE_PRELOAD_LIBRARIES = ['pg_stat_statements', 'pgaudit']
/** File in the data directory that lists the libraries to preload at every start. */
const PRELOAD_FILE = 'holdfast.preload'

/**
 * Records the `shared_preload_libraries` for an isolated instance, because some extensions cannot be created or used without their library.
 * Selects the safe libraries that the source had and that are installed on this machine.
 *
 * @param versions - The manifest's versions, with keys such as `extension pgaudit`.
 * @param more - Additional libraries to allow. The caller must prevent their side effects.
 */
export async function configurePreloadLibraries(
  dataDir: string,
  binDir: string,
  versions: Readonly<Record<string, string>>,
  more: readonly string[] = [],
): Promise<void> {
  const wanted = [...SAFE_PRELOAD_LIBRARIES, ...more].filter((name) => versions[`extension ${name}`] !== undefined)
  const installed = wanted.length > 0 ? await listInstalledLibraries(binDir) : []
  await writeFile(join(dataDir, PRELOAD_FILE), wanted.filter((name) => installed.includes(`${name}.so`)).join())
}

export const readPreloadLibraries = (dataDir: string): Promise<string> => readFile(join(dataDir, PRELOAD_FILE), 'utf8').catch(() => '')

/** The library folder differs between packages and builds. It is recognized by `plpgsql.so`, which every server has. */
async function listInstalledLibraries(binDir: string): Promise<string[]> {
  for (const folder of ['lib', 'lib/postgresql', 'lib64/pgsql']) {
    const found = await readdir(join(binDir, '..', folder)).catch(() => [] as string[])
    if (found.includes('plpgsql.so')) return found
  }
  return []
}
