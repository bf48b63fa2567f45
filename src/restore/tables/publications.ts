/**
 * Keeps the tables that a copy-back creates from publishing rows that were not published. A publication of all tables
 * or of a schema includes a new table at once, and DROP TABLE removes a table from the EXCEPT list of PostgreSQL 19.
 *
 * @see https://www.postgresql.org/docs/19/sql-createpublication.html
 */
import { errors } from '../../core/errors.ts'
import { formatRestoreLoginHint } from '../../core/shell.ts'
import { type Client, queryRow, queryRows, queryValue } from '../../postgres/restore/session-queries.ts'
import type { TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import type { TableRestorePlan } from './choose-strategy.ts'
import type { TableInfo } from './table-info.ts'

interface Publication {
  name: string
  isAllTables: boolean
  /** Null before PostgreSQL 19, which is also the first version that can exclude tables. */
  isAllSequences: boolean | null
  schemas: string[]
  /** The tables that are published by name, without a row filter or column list. */
  tables: string[]
  excluded: string[]
}

async function listPublications(client: Client): Promise<Publication[]> {
  const hasSchemas = await queryValue<boolean>(
    client,
    `select to_regclass('pg_catalog.pg_publication_namespace') is not null`,
  )
  const schemas = hasSchemas
    ? 'select pnnspid::regnamespace::text from pg_publication_namespace where pnpubid = p.oid'
    : `select '' limit 0`
  const tables = `select prrelid::regclass::text from pg_publication_rel r, to_jsonb(r) fields where prpubid = p.oid`
  return queryRows<Publication>(
    client,
    `select quote_ident(pubname) as name, puballtables as "isAllTables", to_jsonb(p) -> 'puballsequences' as "isAllSequences",
       array(${schemas}) as schemas, array(${tables} and fields ->> 'prexcept' = 'true') as excluded,
       array(${tables} and not puballtables and coalesce(fields ->> 'prqual', fields ->> 'prattrs') is null) as tables
     from pg_publication p order by 1`,
  )
}

/**
 * The properties of a table that decide whether it is published. The lists start with the table, and continue with its
 * partitioned ancestors.
 */
interface Lineage {
  names: string[]
  schemas: string[]
  isLogged: boolean
}

/** Returns the lineage of each of the tables that exists. */
const readLineages = (client: Client, tables: readonly string[]): Promise<Lineage[]> =>
  queryRows<Lineage>(
    client,
    `select array_agg(a.oid::regclass::text order by at) as names, array_agg(a.relnamespace::regnamespace::text order by at) as schemas,
       c.relpersistence = 'p' as "isLogged"
     from pg_class c, lateral (select c.oid, 1 union select * from pg_partition_ancestors(c.oid) with ordinality) path (oid, at)
       join pg_class a on a.oid = path.oid
     where c.oid in (select to_regclass(unnest($1::text[]))) group by c.oid, c.relpersistence`,
    tables,
  )

const excludes = ({ excluded }: Publication, { names }: Lineage): boolean =>
  names.some((name) => excluded.includes(name))

/** Returns true if the publication has all rows and columns of the table. */
const publishes = (publication: Publication, table: Lineage): boolean =>
  table.isLogged &&
  (publication.isAllTables
    ? !excludes(publication, table)
    : table.schemas.some((schema) => publication.schemas.includes(schema)) ||
      table.names.some((name) => publication.tables.includes(name)))

/** An entry to add to the EXCEPT list of a publication. */
export interface PublicationExclusion {
  publication: string
  table: string
  /** True for a partition, which needs its own entry only until it is attached. */
  isTemporary: boolean
}

interface PublicationPlan {
  /** The publications that publish the copied rows. */
  publishing: string[]
  /** The publications that must not publish a new table. If there are any, the table is created as UNLOGGED. */
  avoided: string[]
  exclusions: PublicationExclusion[]
}

/**
 * Decides how the live publications treat the table that a copy-back creates. Does not write to the live database.
 *
 * @throws SOURCE_UNFIT if a publication would publish a recreated table that it did not publish, and cannot exclude it.
 */
export async function planPublications(
  sessions: TableRestoreSessions,
  plan: TableRestorePlan,
): Promise<PublicationPlan> {
  const now = plan.way === 'merge' ? [] : await listPublications(sessions.live)
  if (now.length === 0) return { publishing: [], avoided: [], exclusions: [] }
  return plan.way === 'recreate' ? planRecreatedTable(sessions, plan.table, now) : planNewTable(sessions, plan, now)
}

async function planNewTable(
  { restored, live }: TableRestoreSessions,
  { table, target }: TableRestorePlan,
  now: Publication[],
) {
  const { schema, exists } = await queryRow<{ schema: string; exists: boolean }>(
    live,
    'select quote_ident((parse_ident($1))[1]) as schema, to_regclass($2) is not null as exists',
    target,
    table.name,
  )
  const sources = await readLineages(exists ? live : restored, table.isPartitioned ? [table.name] : table.tree)
  const known = exists ? now : await listPublications(restored)
  const names = now
    .filter((current) => publishes(current, { names: [], schemas: [schema], isLogged: true }))
    .map(({ name }) => name)
  const avoided = names.filter(
    (name) => !known.some((other) => other.name === name && sources.every((part) => publishes(other, part))),
  )
  return { publishing: avoided.length > 0 ? [] : names, avoided, exclusions: [] }
}

async function planRecreatedTable({ restored, live }: TableRestoreSessions, table: TableInfo, now: Publication[]) {
  const before = await listPublications(restored)
  const publishing = new Set<string>()
  const exclusions: PublicationExclusion[] = []
  for (const part of await readLineages(restored, table.tree)) {
    const [name = '', parent] = part.names
    // The rows are inserted before the table is attached to a live parent, so the parent's exclusion does not cover
    // them.
    const created = { ...part, names: part.names.filter((other) => table.tree.includes(other)) }
    const isTopmost = created.names.length === 1
    const [liveParent] = isTopmost && parent !== undefined ? await readLineages(live, [parent]) : []
    for (const current of now.filter((publication) => publishes(publication, created))) {
      // Only the topmost partitioned table can be excluded, which also excludes its partitions.
      if (current.isAllTables && !isTopmost) continue
      const old = before.find((other) => other.name === current.name)
      // A publication that is not in the backup may be new, or may have been renamed.
      const wasPublished = old ? publishes(old, part) : !before.some((other) => excludes(other, part))
      if (
        liveParent ? publishes(current, liveParent) || (wasPublished && !excludes(current, liveParent)) : wasPublished
      )
        publishing.add(current.name)
      else if (current.isAllTables && current.isAllSequences !== null)
        exclusions.push({ publication: current.name, table: name, isTemporary: parent !== undefined })
      else
        throw errors.sourceUnfit(
          `Cannot recreate ${name}: the publication ${current.name} would publish rows that it did not publish`,
          {
            object: name,
            next: `change the publication, or add --into NAME to get the rows in a table that is not published. To publish them, create ${name} yourself and copy back again`,
          },
        )
    }
  }
  return { publishing: [...publishing], avoided: [], exclusions }
}

/** Returns sentences for the preview of a copy-back. */
export const describePublications = ({ publishing, avoided, exclusions }: PublicationPlan): string[] => [
  ...publishing.map((name) => `The publication ${name} publishes the copied rows`),
  ...avoided.map((name) => `The new table is unlogged, so that the publication ${name} does not publish it`),
  ...exclusions.map(
    ({ table, publication }) => `${table} stays excluded from the publication ${publication}. That needs a superuser`,
  ),
]

/**
 * Adds tables to the EXCEPT lists of their publications, or removes them, in the open transaction. Add them before
 * inserting rows, because logical decoding applies the definition that a publication had at the time of each insert.
 *
 * @throws SOURCE_UNFIT if the session's role may not change a publication.
 */
export async function changeExclusions(
  live: Client,
  change: 'add' | 'remove',
  exclusions: readonly PublicationExclusion[],
): Promise<void> {
  if (exclusions.length === 0) return
  for (const { name, excluded, isAllSequences } of await listPublications(live)) {
    const tables = exclusions.filter(({ publication }) => publication === name).map(({ table }) => table)
    if (tables.length === 0) continue
    const all = change === 'add' ? [...excluded, ...tables] : excluded.filter((table) => !tables.includes(table))
    const except = all.length > 0 ? ` except (${all.map((table) => `table only ${table}`).join(', ')})` : ''
    await live
      .query(`alter publication ${name} set all tables${except}${isAllSequences ? ', all sequences' : ''}`)
      .catch((error: { code?: string; message: string }) => {
        if (error.code !== '42501') throw error
        throw errors.sourceUnfit(
          `Cannot exclude ${tables.join(', ')} from the publication ${name}, and no row was written: ${error.message}`,
          {
            object: name,
            next: `${formatRestoreLoginHint('a superuser')}. To get the rows in a table that is not published, add --into NAME`,
            details: { needsLogin: true },
          },
        )
      })
  }
}
