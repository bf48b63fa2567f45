/**
 * Reads the inventories of the server sources from the repositories, and adds their databases to a configuration. Needs
 * no database server.
 */
import { isDeepStrictEqual } from 'node:util'
import { until } from '../../util/concurrency/wait.ts'
import { viewConfigAsOf } from '../as-of.ts'
import { getConfigEntry } from '../lookup.ts'
import type { Config, ServerSource } from '../schema.ts'
import { expandServerSources, listInventoryRepositories } from './server-sources.ts'
import { messageOf } from '../../core/errors.ts'
import {
  type DatabaseInventory,
  findInventory,
  isRebuilt,
  rebuildInventory,
} from '../../repository/catalog/database-inventory.ts'
import { createVerifier } from '../../repository/catalog/signing.ts'
import { openStore } from '../../repository/stores/open.ts'
import { getCapabilities } from '../../repository/stores/registry.ts'

/** How often a running process looks for new and dropped databases. */
export const DISCOVERY_INTERVAL_MS = 30_000
const READ_TIMEOUT_MS = 8_000
/** How often it reads the inventories from object storage, which charges for requests. */
const METERED_INTERVAL_MS = 900_000

/**
 * Returns a function for a loop that runs every {@link DISCOVERY_INTERVAL_MS}, which says whether this round should read
 * the inventories. They are read in each round while a change by another process is expected: the first inventory, or
 * the acceptance of a drop.
 */
export function createInventoryTimer(): (config: Config) => boolean {
  let readAt = 0
  return ({ serverSources = new Map(), repositories }) => {
    const canWait = ({ settings, inventory }: ServerSource) =>
      getCapabilities(repositories[settings.repository]).isObjectStorage &&
      inventory !== undefined &&
      !isRebuilt(inventory) &&
      inventory.databases.every(({ droppedAt, dropAccepted }) => !droppedAt || dropAccepted)
    if (Math.abs(Date.now() - readAt) < METERED_INTERVAL_MS && [...serverSources.values()].every(canWait)) return false
    readAt = Date.now()
    return true
  }
}

/**
 * Returns the configuration with a source for each database that the repositories record. Returns `config` itself if
 * nothing has changed. Never throws: an unreadable inventory is reported in `problem` of its server source.
 *
 * @param options - `asOf` reads the inventories of that time. `known` is an earlier configuration of this process. Its
 *   inventories are kept unless a repository has newer ones, so that neither an outage nor a hidden record removes a
 *   source.
 */
export async function loadInventories(
  config: Config,
  { asOf, known = config }: { asOf?: string; known?: Config } = {},
): Promise<Config> {
  if (!config.serverSources) return config
  const load = async ([name, { settings }]: [string, ServerSource]): Promise<[string, ServerSource]> => {
    const previous = known.serverSources?.get(name)?.inventory
    const repositories = listInventoryRepositories(settings)
    const { found, problem } = await readNewest(viewConfigAsOf(config, asOf), name, repositories, !previous)
    const inventory = selectNewest([found, previous])
    return [name, { settings, inventory, problem: inventory ? undefined : problem }]
  }
  const serverSources = new Map(await Promise.all(Array.from(config.serverSources, load)))
  return config.discovered && isDeepStrictEqual(serverSources, config.serverSources)
    ? config
    : expandServerSources(config, serverSources)
}

const selectNewest = (inventories: (DatabaseInventory | undefined)[]): DatabaseInventory | undefined =>
  inventories.filter((inventory) => inventory !== undefined).sort((a, b) => b.number - a.number)[0]

/**
 * Reads the first repository, which receives each version first. The others count only if it is unreadable or has no
 * inventory.
 *
 * @param canRebuild - If true, a repository without an inventory returns an inventory that is derived from its backups.
 */
async function readNewest(
  config: Config,
  server: string,
  [own, ...replicas]: [string, ...string[]],
  canRebuild: boolean,
) {
  const read = (repository: string): Promise<{ found?: DatabaseInventory; problem?: string }> =>
    until(async () => ({ found: await readInventory(config, server, repository, canRebuild) }), {
      timeoutMs: READ_TIMEOUT_MS,
      label: `the repository ${repository}`,
    }).catch((error: unknown) => ({ problem: messageOf(error) }))
  const { found, problem } = await read(own)
  if (found && !isRebuilt(found)) return { found, problem }
  const copies = await Promise.all(replicas.map(read))
  return { found: selectNewest([found, ...copies.map((copy) => copy.found)]), problem }
}

async function readInventory(
  config: Config,
  server: string,
  repository: string,
  canRebuild: boolean,
): Promise<DatabaseInventory | undefined> {
  const store = await openStore(repository, getConfigEntry('repository', config.repositories, repository))
  try {
    // An inventory changes rarely, so a rule that deletes old objects takes it long before the backups.
    const context = { store, verifier: createVerifier(config.signing.publicKeys) }
    const found =
      (await findInventory(context, server)) ?? (canRebuild ? await rebuildInventory(context, server) : undefined)
    // An unmounted disk looks like a repository without an inventory.
    if (!found) await store.checkId?.()
    return found
  } finally {
    store.close()
  }
}
