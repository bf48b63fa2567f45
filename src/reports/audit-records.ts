/** Reads the audit records of all repositories for reports and the status. Needs no Temporal server. */
import type { Config } from '../config/schema.ts'
import { ignoreErrorCodes, messageOf } from '../core/errors.ts'
import type { AuditRecord } from '../core/records.ts'
import { mapConcurrently } from '../process/concurrency.ts'
import type { AuditKey, IndexedAuditKey } from '../repository/catalog/audit-log.ts'
import type { Catalog } from '../repository/catalog/catalog.ts'
import type { CatalogProvider } from '../status/list-points.ts'

/** The position of an audit record among all repositories. */
export type Located<Key extends AuditKey = AuditKey> = Key & { repository: string }

/** Audit keys, newest first, and the error message of each repository that could not be listed. */
export interface AuditListing<Key extends AuditKey> {
  keys: Located<Key>[]
  unreachable: Record<string, string>
}

/** Lists all audit records without reading them. */
export const listAuditRecords = (services: CatalogProvider, config: Config): Promise<AuditListing<AuditKey>> =>
  listAcrossRepositories(services, config, (catalog) => catalog.listAuditKeys())

/**
 * Lists the records of drills, failovers, failbacks and restores with their workflow and run ID, without reading them. Takes one request per
 * repository, regardless of the number of backups.
 *
 * @param workflow - Limits the listing to one workflow type.
 */
export const listRecoveryRecords = (services: CatalogProvider, config: Config, workflow?: string): Promise<AuditListing<IndexedAuditKey>> =>
  listAcrossRepositories(services, config, (catalog) => catalog.listIndexedAuditKeys(workflow))

async function listAcrossRepositories<Key extends AuditKey>(
  { catalog }: CatalogProvider,
  config: Config,
  list: (catalog: Catalog) => Promise<Key[]>,
): Promise<AuditListing<Key>> {
  const unreachable: Record<string, string> = {}
  const listings = await mapConcurrently(Object.keys(config.repositories), async (repository) => {
    try {
      return (await list(await catalog(repository))).map((key) => ({ ...key, repository }))
    } catch (error) {
      unreachable[repository] = messageOf(error)
      return []
    }
  })
  return { keys: listings.flat().sort((a, b) => b.storedAt - a.storedAt || b.number - a.number), unreachable }
}

/** An audit record with its position. `record` is absent if the record is missing or its signature is invalid, and `problem` says why. */
export type LocatedRecord = Located & { record?: AuditRecord; problem?: string }

/**
 * Reads records and checks their signatures, with one request each. Stops reading as soon as the caller stops iterating. To check the link
 * to the previous record as well, use `Catalog.readAuditEntry`.
 */
export async function* readAuditRecords({ catalog }: CatalogProvider, keys: readonly Located[]): AsyncGenerator<LocatedRecord> {
  for (let start = 0, size = 4; start < keys.length; start += size, size = Math.min(256, size * 4))
    yield* await mapConcurrently(keys.slice(start, start + size), async (key) => {
      const link = await (await catalog(key.repository)).readAuditLink(key.writer, key.number).catch(ignoreErrorCodes('NOT_FOUND'))
      return { ...key, record: link?.record, problem: link ? link.problem : 'it is missing' }
    })
}
