/** Opens the repositories of a restore that has no worker, and perhaps no configuration. */
import { getSourceConfig, listEngineRepositories, selectRepositories } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { readStanzaSettings } from '../../drivers/postgres-physical/pgbackrest/config-file.ts'
import { createCatalog } from '../../repository/catalog/catalog.ts'
import { sourcePrefix } from '../../repository/catalog/layout.ts'
import { createCatalogCache } from '../../repository/catalog/memory-cache.ts'
import { createVerifier } from '../../repository/catalog/signing.ts'
import { openStore } from '../../repository/stores/open.ts'
import type { Store } from '../../repository/stores/store.ts'
import { createArtifactSource } from '../../repository/stream/artifact-source.ts'
import { parseRepository } from '../../repository/stores/registry.ts'
import { type SourceRepositories, cachePerRepository } from '../source-repositories.ts'
import { type OfflinePoint, openRecordedWal } from './pgbackrest-cluster.ts'

/** Where the backups of a source are, and the keys that open them. */
export interface OfflineAccess {
  source: string
  /** Needed unless `repository` is a URL. */
  config?: Config
  /** The name or the URL of the only repository to read. By default, all repositories of the source are read. */
  repository?: string
  /** Reads the repositories as they were at this time (ISO 8601). */
  asOf?: string
  identityFile: string
  /** The trusted signing keys in base64, by their IDs. */
  publicKeys: Record<string, string>
  /**
   * pgBackRest options that override the options of the manifest and of this machine. They describe one repository, by
   * default the source's own.
   */
  engineSettings?: Record<string, string>
}

/** Returns true for the URL of a repository, and false for its name. */
export const isRepositoryUrl = (repository = ''): boolean => /[:/]/.test(repository)

/** The result of {@link openOfflineRepositories}. */
export type OfflineRepositories = ReturnType<typeof openOfflineRepositories>

/**
 * Returns the repositories of a source. Each store is opened on first use, and stays open until `close`.
 *
 * @throws INPUT_INVALID if the URL is malformed.
 * @throws NOT_FOUND if the configuration lacks the source or the repository.
 */
export function openOfflineRepositories({
  source,
  config,
  repository,
  asOf,
  identityFile,
  publicKeys,
  engineSettings,
}: OfflineAccess) {
  const verifier = createVerifier(publicKeys)
  const settings = config && !isRepositoryUrl(repository) ? getSourceConfig(config, source) : undefined
  const only = repository ?? (engineSettings && settings?.repository)
  const names = settings ? selectRepositories(settings, source, only) : ([only ?? ''] as const)
  const locate = (name: string) => (settings && config?.repositories[name]) || parseRepository(name)

  const stores: Store[] = []
  const store = cachePerRepository(async (name) => {
    const opened = await openStore(name, { ...locate(name), asOf })
    stores.push(opened)
    return opened
  })
  const catalog = cachePerRepository(async (name) =>
    createCatalog({ store: await store(name), verifier, repositoryId: locate(name).id, cache: createCatalogCache() }),
  )

  /**
   * Opens a recovery point for reading. The pgBackRest configuration of this machine, if it has one, supplies the
   * credentials.
   */
  async function openPoint(name: string, id: string, signal?: AbortSignal): Promise<OfflinePoint> {
    const { readManifest, headers } = await catalog(name)
    const engine = settings && listEngineRepositories(settings).find((found) => found.repository === name)
    const local = engine ? await readStanzaSettings(engine.pgbackrestConfig, engine.stanza).catch(() => ({})) : {}
    return {
      manifest: (await readManifest(source, id)).manifest,
      artifacts: createArtifactSource({ store: await store(name), identityFile, findHeaders: headers(), signal }),
      settings: {
        ...Object.fromEntries(Object.entries<string>(local).filter(([option]) => option.startsWith('repo1-'))),
        ...engineSettings,
      },
      asOf,
    }
  }

  const repositories: SourceRepositories = {
    source,
    own: names[0],
    names,
    store,
    catalog,
    // Only a manifest says where its pgBackRest repository is.
    openWal: cachePerRepository(async (name) => {
      const newest = (await (await catalog(name)).scan(source)).points.findLast(({ label }) => label)
      return newest && openRecordedWal(await openPoint(name, newest.id))
    }),
    listHiddenKeys: async (name) => (asOf ? [] : listHiddenKeys(await store(name), sourcePrefix(source))),
  }
  const close = () => {
    for (const opened of stores) opened.close()
  }
  return { ...repositories, openPoint, close }
}

/**
 * Lists the records below `prefix` that have a delete marker. Empty if the store has no versions, or the key may not
 * list them.
 */
async function listHiddenKeys({ versions }: Store, prefix: string): Promise<string[]> {
  const histories = await Array.fromAsync(versions?.list(prefix) ?? []).catch(() => [])
  const hidden = histories.filter(
    ({ key, markers }) => markers.some(({ isCurrent }) => isCurrent) && key.endsWith('.json'),
  )
  return hidden.map(({ key }) => key.slice(prefix.length))
}
