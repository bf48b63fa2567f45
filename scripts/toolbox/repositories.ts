/** Initializes repositories for scripts and tests, as `holdfast repository init` does for users. */
import { loadConfig } from '../../src/config/load.ts'
import { saveRepositoryId } from '../../src/config/edit-repository.ts'
import { repositorySchema } from '../../src/repository/config.ts'
import { initRepository } from '../../src/repository/stores/open.ts'

/**
 * Initializes or attaches every repository of a configuration file, and writes the IDs into the file. Returns its path.
 */
export async function initRepositories(configFile: string): Promise<string> {
  for (const [name, repository] of Object.entries((await loadConfig(configFile)).repositories))
    await saveRepositoryId(configFile, name, await initRepository(repository, repository.id))
  return configFile
}

/** Initializes a repository in a folder, which is created if it is missing. Returns its entry for `repositories`. */
export async function initFolderRepository(path: string): Promise<{ type: 'folder'; path: string; id: string }> {
  return { type: 'folder', path, id: await initRepository(repositorySchema.parse({ type: 'folder', path })) }
}
