/**
 * Checks that every name in the `events` section matches something. Each problem that is returned lists the names that
 * do exist.
 */
import { errors } from '../../core/errors.ts'
import { type Client, queryColumn } from '../connection/client.ts'
import {
  HAS_ONLY_TRUSTED_CODE_SQL,
  IS_SAFE_TO_QUERY_SQL,
  SUPERUSERS_SQL,
  withFamilySql,
} from '../privileges/user-code.ts'
import type { EventsConfig } from '../dump-config.ts'
import {
  type CatalogTable,
  coversTable,
  formatNames,
  type Lens,
  listCatalogTables,
  listEventTables,
  listLenses,
  matchesTable,
  splitTableName,
} from './lenses.ts'
import { quoteQualifiedName } from './sql.ts'

export const NAMES_ADVICE = 'correct the "events" section of the source in holdfast.yaml'

/**
 * Refuses an action if there are problems with the configured names.
 *
 * @param action - Completes the sentence "Cannot …".
 * @throws SOURCE_UNFIT unless `problems` is empty.
 */
export function requireNames(action: string, problems: readonly string[], next = NAMES_ADVICE): void {
  if (problems.length > 0)
    throw errors.sourceUnfit(`Cannot ${action}: ${problems.join('; ')}`, { object: 'events', next })
}

/** Checks the tables and columns of the event log, the outbox and the watermarks. */
export const findEventColumnProblems = (
  client: Client,
  { table, sequence, outbox, watermarks }: EventsConfig,
): Promise<string[]> =>
  findColumnProblems(client, [
    [table, [sequence]],
    [outbox.table, [outbox.sequence]],
    [watermarks.table, [watermarks.projector, watermarks.sequence]],
  ])

/**
 * Lists the tables in the family of `$1` on which Holdfast's queries may run another role's code. Unlike a dump, these
 * queries compare columns, so an implicit cast of a column's type counts too.
 */
const UNSAFE_TABLES_SQL = `${withFamilySql('array[$1::regclass]')} select oid::regclass::text from family join pg_class c using (oid)
  where not ${HAS_ONLY_TRUSTED_CODE_SQL} and c.relkind in ('r', 'p') and (not ${IS_SAFE_TO_QUERY_SQL} or exists (select from pg_attribute join pg_cast on castsource = atttypid
    join pg_proc p on p.oid = castfunc where attrelid = c.oid and castcontext = 'i' and proowner not in ${SUPERUSERS_SQL}))`

/** Checks that each table exists, has the given columns, and can be queried without running user-defined code. */
export async function findColumnProblems(
  client: Client,
  expected: readonly [table: string, columns: string[]][],
): Promise<string[]> {
  const sql =
    'select attname::text from pg_attribute where attrelid = to_regclass($1) and attnum > 0 and not attisdropped order by attnum'
  const problems: string[] = []
  for (const [table, columns] of expected) {
    const existing = await queryColumn(client, sql, quoteQualifiedName(table))
    const missing = columns.filter((column) => !existing.includes(column))
    if (existing.length === 0) problems.push(describeUnmatched(table, listTableNames(await listCatalogTables(client))))
    else if (missing.length > 0)
      problems.push(`${table} has no column ${missing.join(', ')} (columns: ${formatNames(existing)})`)
    else
      for (const name of await queryColumn(client, UNSAFE_TABLES_SQL, quoteQualifiedName(table)))
        problems.push(
          `a query on ${name} may run user-defined code: use only built-in functions and no domains in its indexes, statistics and partition key, and no implicit casts`,
        )
  }
  return problems
}

/** Returns the names of the tables, without materialized views. */
export const listTableNames = (tables: readonly CatalogTable[]): string[] =>
  tables.filter(({ isView }) => !isView).map(({ name }) => name)

/** Checks that each `schema.table` pattern matches one of the qualified table names. */
export const findPatternProblems = (patterns: readonly string[], tables: readonly string[]): string[] =>
  patterns
    .filter((pattern) => !tables.some((name) => matchesTable([pattern], name)))
    .map((pattern) => describeUnmatched(pattern, tables))

function describeUnmatched(pattern: string, tables: readonly string[]): string {
  const neighbours = tables.filter((name) => matchesTable([pattern.replace(/\..*/, '.*')], name))
  if (neighbours.length > 0) return `no table matches ${pattern} (tables: ${formatNames(neighbours)})`
  const schemas = [...new Set(tables.map((name) => splitTableName(name)[0]))]
  return `no table matches ${pattern} (schemas with tables: ${formatNames(schemas)})`
}

/**
 * Checks that the projectors of the lenses have watermarks. A restore would otherwise leave the real watermark ahead of
 * the restored lens, and the projector would skip events.
 *
 * @param existing - The projectors in the watermarks table. If there are none, no watermark can be left ahead, and any
 *   name is accepted.
 */
export function findProjectorProblems(lenses: readonly Lens[], existing: readonly string[]): string[] {
  if (existing.length === 0) return []
  return lenses.flatMap(({ name, projectors }) =>
    projectors
      .filter((projector) => !existing.includes(projector))
      .map(
        (projector) =>
          `the projector "${projector}" of ${name} has no watermark (projectors: ${formatNames(existing)})`,
      ),
  )
}

/**
 * Checks that the lenses match only their own tables. A restore empties these tables, so a pattern that is too wide
 * would destroy data.
 */
export function findOverlapProblems(
  events: EventsConfig,
  lenses: readonly Lens[],
  tables: readonly CatalogTable[],
): string[] {
  const all = listLenses(events)
  const findOtherOwner = (lens: Lens, table: CatalogTable) => {
    if (table.isExtensionMember) return 'an extension'
    if (coversTable(listEventTables(events), table)) return 'the event store itself'
    if (coversTable(events.otherTables, table)) return 'events.otherTables'
    return all.find(({ name, patterns }) => name !== lens.name && matchesTable(patterns, table.name))?.name
  }
  return lenses.flatMap((lens) => {
    const table = tables.find(
      (candidate) => matchesTable(lens.patterns, candidate.name) && findOtherOwner(lens, candidate),
    )
    return table ? [`${lens.name} matches ${table.name}, which belongs to ${findOtherOwner(lens, table)}`] : []
  })
}
