/**
 * Turns a repository URL and the user's environment into settings that also work for a service with another
 * environment.
 */
import { createHash } from 'node:crypto'
import { join } from 'node:path'
import { parse } from 'yaml'
import { parseNameValuePairs } from '../core/shell.ts'
import { type RepositoryConfig, repositorySchema } from './config.ts'
import { formatRepositoryLocation, parseRepository, STORES } from './stores/registry.ts'
import { resolveSecret } from '../util/settings/secrets.ts'
import { errors } from '../core/errors.ts'
import { isEmptyStore, openDestination } from './move.ts'
import { writePrivateFile } from '../util/filesystem/durable-files.ts'
import { initRepository } from './stores/open.ts'
import { readRepositoryMarker } from './stores/repository-id.ts'

/** A store that is not in the configuration yet. */
export interface NewLocation {
  /** The complete settings, with which this process can open the store. */
  config: RepositoryConfig
  /** The settings that differ from their defaults. */
  settings: Record<string, unknown>
  /** The keys of `settings` that refer to a secret in the environment of this process. */
  secretKeys: string[]
}

/**
 * Parses a repository URL, and adds the credentials of the environment. Sends no request.
 *
 * @param pairs - Further settings as `key=value`, with values in YAML.
 * @throws INPUT_INVALID if the URL or a setting is invalid, or if a service could not use the credentials.
 */
export function parseNewLocation(url: string, pairs: string[] = []): NewLocation {
  const parsed = parseRepository(url)
  const extra = Object.entries(parseNameValuePairs(pairs, '--setting', 'checksums=false')).map(([key, value]) => [
    key,
    parse(value),
  ])
  const { secretVariables = {}, selectSecrets } = STORES[parsed.type]
  const hasOwnSecrets = extra.some(([key]) => key in secretVariables)
  const available = Object.entries(secretVariables).flatMap(([key, variable]) => (process.env[variable] ? key : []))
  const secretKeys = hasOwnSecrets ? [] : (selectSecrets?.(available) ?? available)
  const given = {
    ...parsed,
    ...Object.fromEntries([...secretKeys.map((key) => [key, `\${env:${secretVariables[key]}}`]), ...extra]),
  }
  const { data: config, error } = repositorySchema.safeParse(given)
  if (!config || config.id) {
    const problems =
      error?.issues.map(({ path, message }) => [...path, message].join(': ')).join('; ') ?? 'id cannot be set'
    throw errors.inputInvalid(`Cannot use ${url}: ${problems}`, {
      object: url,
      next: 'correct --setting or the environment; see docs/config.md',
    })
  }
  const isDefault = (key: string) => {
    const without: Record<string, unknown> | undefined = repositorySchema.safeParse({ ...given, [key]: undefined }).data
    return without !== undefined && without[key] === given[key]
  }
  const settings = Object.fromEntries(Object.entries(given).filter(([key]) => !isDefault(key)))
  return { config, settings, secretKeys }
}

/**
 * Writes the secrets of a location to files with mode 0600 in `folder`. Idempotent. The files of other locations are
 * kept.
 *
 * @returns The settings for the configuration file, which refer to those files.
 */
export async function storeCredentials({ config, settings, secretKeys }: NewLocation, folder: string, name: string) {
  const stored = { ...settings }
  const suffix = createHash('sha256').update(formatRepositoryLocation(config)).digest('hex').slice(0, 8)
  for (const key of secretKeys) {
    const file = join(folder, `${name}-${suffix}-${key}`)
    await writePrivateFile(file, await resolveSecret(String(settings[key])))
    stored[key] = `\${file:${file}}`
  }
  return stored
}

/**
 * Creates the repository of a new installation.
 *
 * @throws REPOSITORY_MISMATCH if the store has backups, which the new keys could not read.
 */
export async function initNewLocation({ config }: NewLocation): Promise<void> {
  const store = await openDestination(config)
  const isUsable = async () => (await isEmptyStore(store)) && !(await readRepositoryMarker(store))?.movedTo
  if (!(await isUsable().finally(() => store.close())))
    throw errors.repositoryMismatch(`Cannot create a repository in ${store.name}: it already holds one`, {
      object: store.name,
      next: 'choose an empty location. To use those backups, see docs/total-loss.md',
    })
  await initRepository(config)
}
