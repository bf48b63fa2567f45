/** Chooses the preloaded libraries and the settings of a scratch instance, and saves them for every start of the instance. */
import { readdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { RestoreJob } from '../drivers/job.ts'
import { ifMissing } from '../repository/stores/missing-files.ts'
import { EXTENSIONS } from './extensions.ts'
import type { ServerSettings } from './server-settings.ts'

/** The file in the data directory that holds the chosen settings. */
export const SCRATCH_SETTINGS_FILE = 'holdfast_settings.json'

/** Disables the jobs of known libraries. A server in recovery needs this, because it cannot lower `max_worker_processes`. */
const JOBS_OFF: ServerSettings = {
  'cron.launch_active_jobs': 'off',
  'timescaledb.max_background_workers': '0',
  'timescaledb.telemetry_level': 'off',
}

/** Saves the settings for the extensions of a recovery point in `dataDir`. `startInstance` applies them. */
export async function configureScratchInstance(
  { manifest }: Pick<RestoreJob<unknown>, 'manifest'>,
  { dataDir, binDir, database }: { dataDir: string; binDir: string; database: string },
): Promise<void> {
  const used = Object.entries(EXTENSIONS).flatMap(([name, support]) => (`extension ${name}` in manifest.versions ? [support] : []))
  const installed = await listInstalledLibraries(binDir)
  const libraries = used.flatMap(({ preload }) => (preload && installed.includes(`${preload}.so`) ? [preload] : []))
  const settings: ServerSettings = {
    ...Object.assign({}, ...used.map(({ scratchSettings }) => scratchSettings?.(database))),
    ...(libraries.length > 0 && { ...JOBS_OFF, max_worker_processes: '0' }),
    shared_preload_libraries: libraries.join(),
  }
  await writeFile(join(dataDir, SCRATCH_SETTINGS_FILE), JSON.stringify(settings), { mode: 0o600 })
}

/** Returns the settings that `configureScratchInstance` saved, or none. They can contain secrets. */
export const readScratchSettings = async (dataDir: string): Promise<ServerSettings> =>
  JSON.parse(await readFile(join(dataDir, SCRATCH_SETTINGS_FILE), 'utf8').catch(ifMissing('{}')))

/** Returns the lists of preloaded libraries. A missing list is returned as empty, so that it overrides a restored configuration file. */
export const selectPreloadSettings = (settings: ServerSettings): ServerSettings => ({
  shared_preload_libraries: settings['shared_preload_libraries'] ?? '',
})

/**
 * Lists the files in the library folder of a PostgreSQL installation. The location differs between packages, so the folder is recognized by
 * `plpgsql.so`, which every server has.
 */
async function listInstalledLibraries(binDir: string): Promise<string[]> {
  for (const folder of ['lib', 'lib/postgresql', 'lib64/pgsql']) {
    const found = await readdir(join(binDir, '..', folder)).catch(() => [] as string[])
    if (found.includes('plpgsql.so')) return found
  }
  return []
}
