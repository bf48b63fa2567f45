/**
 * Notices that the definitions, owners, privileges or comments in a restored instance were changed after the restore. A
 * copy-back would otherwise apply them to the live database as if they came from the backup.
 */
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { toSuperuserConnection, withRestoredSession } from '../../postgres/restore/restore-sessions.ts'
import { type Client, queryValue } from '../../postgres/restore/session-queries.ts'

const inSchema = (column: string): string => `${column} not in (table temporary_schemas)`
const ofRelation = (column: string): string => `${column} not in (table temporary_relations)`

/** The catalogs from which a copy-back takes definitions, each with the condition that leaves out temporary objects. */
const CATALOGS = {
  pg_namespace: inSchema('oid'),
  pg_class: inSchema('relnamespace'),
  pg_constraint: inSchema('connamespace'),
  pg_proc: inSchema('pronamespace'),
  pg_type: inSchema('typnamespace'),
  pg_statistic_ext: ofRelation('stxrelid'),
  pg_attribute: ofRelation('attrelid'),
  pg_attrdef: ofRelation('adrelid'),
  pg_index: ofRelation('indrelid'),
  pg_inherits: ofRelation('inhrelid'),
  pg_policy: ofRelation('polrelid'),
  pg_rewrite: ofRelation('ev_class'),
  pg_sequence: ofRelation('seqrelid'),
  pg_trigger: ofRelation('tgrelid'),
  pg_aggregate: 'true',
  pg_authid: 'true',
  pg_cast: 'true',
  pg_description: 'true',
  pg_largeobject_metadata: 'true',
  pg_operator: 'true',
  pg_publication: 'true',
  pg_publication_rel: 'true',
}

/** Each change of a row gives it a new `xmin`. ANALYZE and VACUUM update the catalogs in place, and keep it. */
const DIGEST_SQL = `with temporary_schemas as (select oid from pg_namespace where nspname ~ '^pg_(toast_)?temp_'),
    temporary_relations as (select oid from pg_class where relnamespace in (table temporary_schemas))
  select count(*) || '/' || sum(xmin::text::int8) from (${Object.entries(CATALOGS)
    .map(([catalog, condition]) => `select xmin from ${catalog} where ${condition}`)
    .join(' union all ')}) catalogs`

/** Returns a text that changes with each definition in a restored database. Takes no locks on its tables. */
export const digestInstanceCatalog = async (connection: string, signal: AbortSignal): Promise<string> =>
  withRestoredSession(await toSuperuserConnection(connection), signal, (restored) => queryValue(restored, DIGEST_SQL))

/**
 * Checks that the instance still has the definitions that it was restored with.
 *
 * @throws SOURCE_UNFIT if they have changed.
 */
export async function requireSameCatalog(
  restored: Client,
  { catalogDigest }: { catalogDigest?: string },
  tables: readonly { name: string }[],
): Promise<void> {
  if (catalogDigest === undefined || catalogDigest === (await queryValue(restored, DIGEST_SQL))) return
  const object = tables.map(({ name }) => name).join(', ')
  throw errors.sourceUnfit(
    `Cannot create objects in the live database for ${object}: definitions, owners or privileges were changed in the instance, and no longer come from the backup`,
    {
      object,
      next: `repeat the restore with ${tables.map(({ name }) => `--table ${quoteShellArg(name)}`).join(' ')}, and copy back from its new instance`,
    },
  )
}
