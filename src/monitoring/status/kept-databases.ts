/** Finds the old databases that restores in place have kept on the server of a source. */
import { getSourceConfig } from '../../config/lookup.ts'
import { type Config, isDump } from '../../config/schema.ts'
import { errors } from '../../core/errors.ts'
import { queryRows, withClient } from '../../postgres/connection/client.ts'
import { listRecoveryRecords, readAuditRecords } from './audit-records.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'

export interface KeptDatabase {
  name: string
  oid: string
  owner: string
  /** True if the login has the rights of the owner. */
  canDrop: boolean
  /** Null if the login may not read the size. */
  bytes: number | null
  subscriptions: string[]
  /** The end of the restore that replaced the database (ISO 8601). */
  keptAt: string
}

const CANDIDATES_SQL = `select datname::text as name, oid::text, pg_get_userbyid(datdba)::text as owner, pg_has_role(datdba, 'usage') as "canDrop",
    case when has_database_privilege(oid, 'connect') then pg_database_size(oid)::float8 end as bytes,
    array(select subname::text from pg_subscription where subdbid = d.oid order by 1) as subscriptions
  from pg_database d where datname ~ '_pre_restore_[0-9_]+$' and datname <> current_database() order by 1 desc`
const TIMEOUT_MS = 30_000

/**
 * Lists the kept databases of a source, newest first. A database counts only if the signed audit record of a restore of
 * this source names it. The name alone is not sufficient: anybody can choose it, and the long names of two sources are
 * truncated to the same prefix.
 *
 * @param connect - Returns the connection string of the source.
 * @throws INPUT_INVALID if the source's driver keeps no databases.
 * @throws STORE_UNREACHABLE if a database may have its record in a repository that cannot be read.
 */
export async function listKeptDatabases(
  services: CatalogProvider,
  config: Config,
  source: string,
  connect: () => Promise<string>,
) {
  if (!isDump(getSourceConfig(config, source)))
    throw errors.inputInvalid(`${source} has no kept databases: only the driver postgres-logical keeps them`, {
      object: source,
    })
  const candidates = await withClient(await connect(), { signal: AbortSignal.timeout(TIMEOUT_MS) }, (client) =>
    queryRows<Omit<KeptDatabase, 'keptAt'>>(client, CANDIDATES_SQL),
  )
  if (candidates.length === 0) return []
  const { keys, unreachable } = await listRecoveryRecords(services, config, 'restore')
  const times = new Map<unknown, string>()
  for await (const { record } of readAuditRecords(services, keys))
    if (record?.subject === source) times.set((record.report as { keptAs?: string }).keptAs, record.at)
  const kept = candidates.flatMap((found): KeptDatabase[] => {
    const keptAt = times.get(found.name)
    return keptAt ? [{ ...found, keptAt }] : []
  })
  const [problem] = Object.values(unreachable)
  if (problem && kept.length < candidates.length)
    throw errors.storeUnreachable(`Cannot tell which databases were kept for ${source}: ${problem}`, { object: source })
  return kept
}
