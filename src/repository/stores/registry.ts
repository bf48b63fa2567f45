/** The registry of stores. Descriptions are loaded at start-up; a store's code and SDK are loaded on first use. */
import { z } from 'zod'
import { errors } from '../../core/errors.ts'
import { azure } from './azure/config.ts'
import { folder } from './folder/config.ts'
import { gcs } from './gcs/config.ts'
import { s3 } from './s3/config.ts'
import { ssh } from './ssh/config.ts'

/** The description and the lazy loader of each store, by a repository's `type`. Each module exports `openBackend`. */
export const STORES = {
  s3: { ...s3, load: () => import('./s3/store.ts') },
  folder: { ...folder, load: () => import('./folder/store.ts') },
  ssh: { ...ssh, load: () => import('./ssh/store.ts') },
  azure: { ...azure, load: () => import('./azure/store.ts') },
  gcs: { ...gcs, load: () => import('./gcs/store.ts') },
}

const stores = Object.values(STORES)
type StoreSchema = (typeof stores)[number]['schema']

/** An entry of `repositories`. */
export const repositorySchema = z.discriminatedUnion(
  'type',
  stores.map(({ schema }) => schema) as [StoreSchema, ...StoreSchema[]],
)
/** The settings of a repository. `asOf` is not in holdfast.yaml: see `viewConfigAsOf`. */
export type RepositoryConfig = z.infer<typeof repositorySchema> & { asOf?: string }

/** The forms of all repository URLs, for help texts and messages. */
export const URL_FORMATS = stores.map(({ urlFormat }) => urlFormat).join(', ')

/** Returns the capabilities of a repository's type of store. A missing repository has none. */
export const getCapabilities = (repository?: RepositoryConfig) =>
  repository ? STORES[repository.type].capabilities : {}

/** Returns where a repository is. Sends no request. */
export const locateRepository = (repository: RepositoryConfig) => STORES[repository.type].locate(repository as never)

/** Returns the folder of a repository that is in the file system of this machine, and otherwise undefined. */
export const getLocalPath = (repository?: RepositoryConfig) => repository && locateRepository(repository).localPath

/** Returns a location without credentials, such as `/var/backups` or `s3://bucket/prefix at minio:9000`. */
export function formatRepositoryLocation(repository: RepositoryConfig): string {
  const { name, endpoint } = locateRepository(repository)
  return endpoint ? `${name} at ${new URL(endpoint).host}` : name
}

/** Like {@link parseRepository}, but returns undefined if the text is not a repository URL. */
export const tryParseRepository = (url: string) => stores.map((store) => store.parseUrl(url)).find(Boolean)

/**
 * Returns the settings for a repository URL, completed from the environment variables of its provider.
 *
 * @throws INPUT_INVALID if the URL has none of the {@link URL_FORMATS}.
 */
export function parseRepository(url: string): RepositoryConfig {
  const parsed = tryParseRepository(url)
  if (parsed) return parsed
  throw errors.inputInvalid(`"${url}" is not the address of a repository`, {
    object: url,
    next: `use one of ${URL_FORMATS}`,
  })
}
