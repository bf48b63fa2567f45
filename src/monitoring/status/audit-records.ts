/** Reads the union of the audit records of all repositories for reports and the status. Needs no Temporal server. */
import type { Config } from '../../config/schema.ts'
import { ignoreErrorCodes, messageOf } from '../../core/errors.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import {
  type AuditEntry,
  type AuditKey,
  type IndexedAuditKey,
  type Located,
  mergeAuditKeys,
} from '../../repository/catalog/audit-log.ts'
import type { Catalog, CatalogProvider } from '../../repository/catalog/catalog.ts'
import { tryRepositories } from '../../repository/try-repositories.ts'

/** Audit keys, newest first, and the error message of each repository that could not be listed. */
interface AuditListing<Key extends AuditKey> {
  keys: Located<Key>[]
  unreachable: Record<string, string>
}

/** Lists the audit records without reading them: all, or the `newest` so many of each chain. */
export const listAuditRecords = (
  services: CatalogProvider,
  config: Config,
  newest?: number,
): Promise<AuditListing<AuditKey>> =>
  listAcrossRepositories(services, config, (catalog) => catalog.listAuditKeys(newest))

/**
 * Lists the records of drills, failovers, failbacks and restores with their workflow and run ID, without reading them.
 * Takes one request per repository, regardless of the number of backups.
 *
 * @param workflow - Limits the listing to one workflow type.
 */
export const listRecoveryRecords = (
  services: CatalogProvider,
  config: Config,
  workflow?: string,
): Promise<AuditListing<IndexedAuditKey>> =>
  listAcrossRepositories(services, config, (catalog) => catalog.listIndexedAuditKeys(workflow))

async function listAcrossRepositories<Key extends AuditKey>(
  { catalog }: CatalogProvider,
  config: Config,
  list: (catalog: Catalog) => Promise<Key[]>,
): Promise<AuditListing<Key>> {
  const unreachable: Record<string, string> = {}
  const listings = await mapConcurrently(Object.keys(config.repositories), async (repository) => {
    try {
      return [repository, await list(await catalog(repository))] as const
    } catch (error) {
      unreachable[repository] = messageOf(error)
      return [repository, [] as Key[]] as const
    }
  })
  return { keys: mergeAuditKeys(listings), unreachable }
}

/**
 * An audit record with the repository that it was read from. `record` is absent if it is missing or invalid, and
 * `problem` says why.
 */
export type LocatedRecord = AuditEntry & { repository: string }

/**
 * Reads records and checks their signatures, with one request each. Stops reading as soon as the caller stops
 * iterating. To check the link to the previous record as well, use `readChainedRecord`.
 */
export async function* readAuditRecords(
  services: CatalogProvider,
  keys: readonly Located[],
): AsyncGenerator<LocatedRecord> {
  for (let start = 0, size = 4; start < keys.length; start += size, size = Math.min(256, size * 4))
    yield* await mapConcurrently(keys.slice(start, start + size), (key) =>
      readBestCopy(services, key, async (catalog) => {
        const link = await catalog.readAuditLink(key.writer, key.number).catch(ignoreErrorCodes('NOT_FOUND'))
        return { ...key, record: link?.record, problem: link ? link.problem : 'it is missing' }
      }),
    )
}

/** Reads a record, and checks its signature and its link to the previous record. */
export const readChainedRecord = (services: CatalogProvider, key: Located): Promise<LocatedRecord> =>
  readBestCopy(services, key, (catalog) => catalog.readAuditEntry(key))

/**
 * Returns the first copy of a record that has no problem, or else the best copy. Throws if no repository can be read.
 */
async function readBestCopy(
  { catalog }: CatalogProvider,
  key: Located,
  read: (catalog: Catalog) => Promise<AuditEntry>,
) {
  const copies: LocatedRecord[] = []
  const { found, failures } = await tryRepositories(key.repositories, async (repository) => {
    const copy = { ...(await read(await catalog(repository))), repository }
    copies.push(copy)
    return copy.problem ? undefined : copy
  })
  const best = found ?? copies.find(({ record }) => record) ?? copies[0]
  if (!best) throw failures[0]?.error
  return best
}
