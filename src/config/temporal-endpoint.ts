/**
 * Finds the Temporal server and the names of the sources for a command that only starts a run. Validating holdfast.yaml
 * takes longer than starting the run.
 */
import { hash } from 'node:crypto'
import { readFile, writeFile } from 'node:fs/promises'
import { getCompileCacheDir } from 'node:module'
import { join, resolve } from 'node:path'
import { VERSION } from '../core/version.ts'
import type { TemporalEndpoint } from '../util/network/temporal-connection.ts'
import { readConfigFile } from './read-file.ts'

/**
 * Returns the Temporal server of a configuration file, and the names of its sources. Validates the whole file, unless
 * this user has validated the same text before.
 *
 * @param cacheDir - The directory that remembers the last valid text of each file, as a hash. Without it, the file is
 *   always validated.
 * @throws CONFIG_INVALID if the file is unreadable or invalid.
 */
export async function readConfigSummary(
  path: string,
  cacheDir = getCompileCacheDir(),
): Promise<{ endpoint: TemporalEndpoint; sources: string[] }> {
  const text = await readConfigFile(path)
  // The validation of relative paths depends on the working directory.
  const digest = hash('sha256', JSON.stringify([VERSION, process.cwd(), text]))
  const cacheFile = cacheDir && join(cacheDir, `config-${hash('sha256', resolve(path)).slice(0, 32)}.json`)
  // The cache is optional: its file may be missing, partly written or read-only.
  const cached =
    cacheFile &&
    (await readFile(cacheFile, 'utf8')
      .then(JSON.parse)
      .catch(() => undefined))
  if (cached?.digest === digest && cached.sources) return { endpoint: cached.endpoint, sources: cached.sources }
  const { temporal, sources } = await (await import('./load.ts')).loadConfigText(text, path)
  const summary = { endpoint: temporal, sources: Object.keys(sources) }
  if (cacheFile) await writeFile(cacheFile, JSON.stringify({ digest, ...summary }), { mode: 0o600 }).catch(() => {})
  return summary
}
