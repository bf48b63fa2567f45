/**
 * Finds the repositories of a recovery kit on the new machine, and refuses a store that a repository was moved away
 * from.
 */
import { dirname, join, resolve } from 'node:path'
import { parseConfig } from '../../config/load.ts'
import type { Config, RepositoryConfig } from '../../config/schema.ts'
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { isAccessiblePath } from '../../util/filesystem/missing-files.ts'
import { readRepositoryMarker, REPOSITORY_ID_KEY } from '../../repository/stores/repository-id.ts'
import { STORE_INDEPENDENT_SETTINGS } from '../../repository/config.ts'
import { formatRepositoryLocation, getLocalPath, locateRepository } from '../../repository/stores/registry.ts'
import type { OpenedServices } from '../../history/opened-services.ts'
import { parseNewLocation, storeCredentials } from '../../repository/new-location.ts'
import type { RecoveryKit } from './kit-file.ts'
import type { RecoveredConfig } from './unpack.ts'

const hasRepository = async (path: string) =>
  (await isAccessiblePath(join(path, REPOSITORY_ID_KEY))) || isAccessiblePath(join(path, 'holdfast/v1'))

/**
 * Writes the present location of each repository into the configuration. Without a given location, a folder repository
 * gets the first of its new and its old path that has a repository, or else the answer of `ask`.
 *
 * @param given - A folder or a repository URL, by name. It replaces a store of any type.
 * @throws NOT_FOUND if a folder that is to replace another type of store has no repository.
 */
export async function locateRepositories(
  recovered: RecoveredConfig,
  kit: RecoveryKit,
  given: Record<string, string>,
  ask: (question: string) => Promise<string | undefined>,
): Promise<void> {
  const { repositories: former } = parseConfig(kit.config, kit.configFile)
  for (const [name, repository] of Object.entries((await recovered.load()).repositories)) {
    const old = former[name]
    const [newPath, oldPath] = [repository, old].map(getLocalPath)
    let location = Object.hasOwn(given, name) ? given[name] : undefined
    if (newPath && oldPath) {
      for (const candidate of [newPath, resolve(dirname(kit.configFile), oldPath)])
        if (location === undefined && (await hasRepository(candidate))) location = candidate
      location ??= await ask(
        `The repository ${name} was in ${oldPath}. Where is it now? Leave this empty if it is lost`,
      )
    }
    if (location === undefined) continue
    const at = ['repositories', name]
    const replaceStore = (settings: object) => {
      const kept = STORE_INDEPENDENT_SETTINGS.map((key) => [key, recovered.get([...at, key])])
      return recovered.set(at, { ...settings, ...Object.fromEntries(kept) })
    }
    const path = resolve(location.replace(/^folder:/, ''))
    if (/^\w+:\/\//.test(location))
      await replaceStore(
        await storeCredentials(parseNewLocation(location), join(dirname(recovered.file), 'keys'), name),
      )
    else if (newPath && oldPath) await recovered.set([...at, 'path'], path)
    else await replaceStore({ type: 'folder', path: await findCopy(name, path, old) })
  }
}

/**
 * Returns the repository's folder in a copy of its store. In the copy of a whole bucket or container, it is below the
 * prefix.
 */
async function findCopy(name: string, folder: string, original: RepositoryConfig | undefined): Promise<string> {
  for (const path of [join(folder, (original && locateRepository(original).prefix) ?? ''), folder])
    if (await hasRepository(path)) return path
  throw errors.notFound(
    `Cannot use ${folder} as the repository ${name}: it has neither ${REPOSITORY_ID_KEY} nor holdfast/v1`,
    {
      object: folder,
      next: `name the folder that contains them with --repository ${name}=FOLDER`,
    },
  )
}

/**
 * Checks that no store was closed by `repository move`. Unreadable stores are ignored, because the caller reports them.
 *
 * @param file - The recovered configuration file.
 * @throws REPOSITORY_MISMATCH with the new location.
 */
export async function requireUnmovedRepositories(
  services: OpenedServices,
  config: Config,
  file: string,
): Promise<void> {
  const check = async ([name, repository]: [string, RepositoryConfig]) => {
    const marker = await services
      .store(name)
      .then(readRepositoryMarker)
      .catch(() => undefined)
    if (!marker?.movedTo) return
    const reason = `the repository ${name} has moved to ${marker.movedTo}, and newer backups are there. No source was restored`
    throw errors.repositoryMismatch(`Cannot recover from ${formatRepositoryLocation(repository)}: ${reason}`, {
      object: name,
      next:
        `use a kit from after the move, or add --repository ${name}=LOCATION with the new folder or URL, and its credentials in the environment. ` +
        `If the new store is lost, accept the older backups, and repeat this command: holdfast repository attach ${name} --force --config ${quoteShellArg(file)}`,
    })
  }
  await Promise.all(Object.entries(config.repositories).map(check))
}
