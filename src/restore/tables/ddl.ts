/**
 * Builds the statements that create a table in the live database and grant its privileges. The statements are ordered
 * to minimize the time for which their locks block applications.
 */
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { type Client, queryColumn, queryValue } from '../../postgres/restore/session-queries.ts'
import { createTocParser, qualifiedEntryName, type TocEntry } from '../../postgres/backup/dump-toc.ts'
import { listWorkEntries } from '../../postgres/backup/work-objects.ts'
import { listInstalledExtensions } from '../../postgres/extensions.ts'
import { resolveDumpPrograms } from '../../postgres/programs.ts'
import { blankAttverOptions, quoteIdentifier } from '../../postgres/sql/quote.ts'
import { startChain } from '../../util/process/pipeline.ts'
import { buildInheritedCheckSql } from './constraints.ts'
import type { CreationPlan, TableRestorePlan } from './choose-strategy.ts'
import { buildGrantSql, GRANT_TARGET_SQL } from './privileges.ts'
import {
  getRestoredEnvironment,
  type TableRestoreDatabases,
  type TableRestoreSessions,
} from '../../postgres/restore/restore-sessions.ts'
import { buildPolicySql, hasSameAccess } from './policies.ts'
import { planPublications, type PublicationExclusion } from './publications.ts'
import { findSequencePosition } from './referrers.ts'
import { findTable, type TableColumn, type TableInfo } from './table-info.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'

export interface TableDdl {
  /** Names of the tables and sequences that are created before the rows are inserted. */
  relations: string[]
  /** Statements that create the table's schema. Empty if the schema exists in the live database. */
  schema: string[]
  beforeRows: string[]
  afterRows: string[]
  /** The row-level security of a new table. If the live database rejects it, `grants` must not be applied. */
  policies: string[]
  grants: string[]
  /** The tables to exclude from publications before the rows are inserted. */
  exclusions: PublicationExclusion[]
  /** ATTACH PARTITION statements. They run last because they lock the parent table. */
  attach: string[]
  warnings: Warning[]
}

const EMPTY_DDL: TableDdl = {
  relations: [],
  schema: [],
  beforeRows: [],
  afterRows: [],
  policies: [],
  grants: [],
  exclusions: [],
  attach: [],
  warnings: [],
}

export type SchemaDumpOptions = Pick<TableRestoreDatabases, 'restored' | 'binDir' | 'signal'>

const KINDS_BEFORE_ROWS = new Set(['TABLE', 'TABLE ATTACH', 'SEQUENCE', 'SEQUENCE OWNED BY', 'DEFAULT'])
/**
 * Matches the kinds of dump entries that are unrelated to a table: pg_restore's session settings and the database
 * itself.
 */
const UNRELATED_KINDS = /^(?:ENCODING|STDSTRINGS|SEARCHPATH|DATABASE|DATABASE PROPERTIES)$/

/**
 * Returns the statements that create the target table of a table restore. Foreign keys are not included, because they
 * are added after the commit.
 */
export async function buildTableDdl(
  sessions: TableRestoreSessions,
  plan: CreationPlan,
  options: SchemaDumpOptions,
): Promise<TableDdl> {
  const { restored, live } = sessions
  const { table, target } = plan
  const [hasSchema] = await queryColumn<boolean>(live, 'select to_regnamespace($1) is not null', table.schema)
  const schema = hasSchema || !target.startsWith(`${table.schema}.`) ? [] : await buildSchemaSql(restored, table.schema)
  const { avoided, exclusions } = await planPublications(sessions, plan)
  const own =
    plan.way === 'recreate'
      ? await buildRecreateDdl(sessions, table, options)
      : await buildNewTableDdl(sessions, plan, avoided)
  return { ...EMPTY_DDL, schema, exclusions, ...own }
}

async function buildNewTableDdl(
  sessions: TableRestoreSessions,
  { table, target, reason, advice }: Extract<TableRestorePlan, { way: 'new table' }>,
  avoidedPublications: readonly string[],
): Promise<Partial<TableDdl>> {
  const { restored, live } = sessions
  const { name, columns, tree, isPartitioned } = table
  const warnings = toWarnings(
    'restored-differently',
    reason ? `the rows of ${name} are in ${target} only, because ${reason}${advice ? `. ${advice}` : ''}` : undefined,
  )
  if (tree.length > 1 && !isPartitioned)
    warnings.push({
      id: 'not-restored',
      message: `${target} lacks any columns that these tables add to ${name}; restore them by their own names: ${tree.slice(1).join(', ')}`,
    })
  const isUnlogged = avoidedPublications.length > 0
  if (isUnlogged)
    warnings.push({
      id: 'restored-differently',
      message: `${target} is unlogged, because the publication ${avoidedPublications.join(', ')} would publish rows that it did not publish. A crash empties the table, and standbys do not have its rows. To change that: alter table ${target} set logged;`,
    })
  const beforeRows = [
    `create ${isUnlogged ? 'unlogged ' : ''}table ${target} (${columns.map(formatColumn).join(', ')})`,
  ]
  const created = { relations: [target], beforeRows, warnings }
  if (!(await findTable(live, name)) || (await hasSameAccess(sessions, table)))
    return {
      ...created,
      policies: await buildPolicySql(restored, table, target),
      grants: await buildGrantSql(restored, name, target),
    }
  warnings.push({
    id: 'privileges',
    message: `only its owner may use ${target}, because the privileges or policies of ${name} have changed since the backup`,
  })
  return { ...created, grants: [buildOwnerGrantSql(table, target)] }
}

const formatColumn = ({ name, type, virtualExpression }: TableColumn): string =>
  `${name} ${type}${virtualExpression === null ? '' : ` generated always as (${virtualExpression}) virtual`}`

/** Returns the only grant of a new table that must not have the privileges of the restored table. */
export const buildOwnerGrantSql = ({ bareOwner }: TableInfo, target: string): string =>
  `grant all on ${target} to ${quoteIdentifier(bareOwner)}`

async function buildRecreateDdl(
  sessions: TableRestoreSessions,
  table: TableInfo,
  options: SchemaDumpOptions,
): Promise<Partial<TableDdl>> {
  const { restored } = sessions
  const entries = await dumpSchemaEntries(restored, table, options)
  const queryTree = (sql: string) => queryColumn(restored, sql, table.tree)
  const indexes = await queryTree(
    'select indexrelid::regclass::text from pg_index where indrelid = any($1::regclass[])',
  )
  const stages = Object.groupBy(entries, ({ kind, name, sql }) => {
    if (kind === 'TABLE ATTACH' && name === table.bareName) return 'attach'
    // ATTACH PARTITION itself attaches the partition's indexes to the parent's current indexes.
    if (
      kind === 'INDEX ATTACH' &&
      !indexes.some((index) => unquoteKeywords(sql).startsWith(`ALTER INDEX ${unquoteKeywords(index)} `))
    )
      return 'never'
    return KINDS_BEFORE_ROWS.has(kind) ? 'before' : 'after'
  })
  // `pg_dump --table` omits extended statistics.
  const statistics = await queryTree(
    'select pg_get_statisticsobjdef(oid) from pg_statistic_ext where stxrelid = any($1::regclass[])',
  )
  const toStatements = (stage: TocEntry[] = []) => stage.map(({ sql }) => sql)
  const grants = entries
    .filter(({ kind, owner }) => kind === 'TABLE' && owner !== table.bareOwner)
    .map((entry) => `alter table ${qualifiedEntryName(entry)} owner to ${quoteIdentifier(entry.owner)}`)
  const relations = [...table.tree, ...table.sequences]
  for (const name of relations) grants.push(...(await buildGrantSql(restored, name)))

  // Other tables can still have IDs that the sequence generated after the backup.
  const positions: string[] = []
  const warnings: Warning[] = []
  for (const name of table.sequences) {
    const position = await findSequencePosition(sessions, table, name)
    const sql = `select format('select setval(%L, %L, %L)', $1::text, coalesce($2::int8, last_value), is_called or $2 is not null) from ${name}`
    positions.push(await queryValue(restored, sql, name, position.value))
    warnings.push(...position.warnings)
  }
  return {
    relations,
    warnings,
    beforeRows: [...toStatements(stages.before), ...positions],
    afterRows: [...toStatements(stages.after), ...statistics, ...(await buildInheritedCheckSql(sessions, table))],
    grants,
    attach: toStatements(stages.attach),
  }
}

/**
 * Returns the definitions of `tables` in the restored instance, without privileges. If `tables` is empty, returns all
 * definitions.
 *
 * @param session - A session on the restored instance. Names are quoted as in this session.
 */
export async function dumpSchema(
  session: Client,
  tables: readonly string[],
  { restored, binDir, signal }: SchemaDumpOptions,
): Promise<TocEntry[]> {
  const { binDir: folder } = await resolveDumpPrograms({ binDir }, restored)
  const args = ['--format=custom', '--schema-only', '--no-privileges', '--no-subscriptions', '--encoding=UTF8']
  if ((await queryValue(session, 'show quote_all_identifiers')) === 'on') args.push('--quote-all-identifiers')
  if (tables.length > 0) args.push('--no-publications', ...tables.map((name) => `--table=${name}`))
  const env = await getRestoredEnvironment(restored)
  const head = createTocParser(blankAttverOptions)
  head.take(await buffer(startChain([{ program: join(folder, 'pg_dump'), args, env }], { signal }).stdout))
  return head.entries
}

async function dumpSchemaEntries(
  restored: Client,
  { tree }: TableInfo,
  options: SchemaDumpOptions,
): Promise<TocEntry[]> {
  const entries = await dumpSchema(restored, tree, options)
  const isOmitted = ({ kind }: TocEntry) => UNRELATED_KINDS.test(kind) || ['FK CONSTRAINT', 'STATISTICS'].includes(kind)

  // An instance from a physical backup still has the trigger of a running pg_repack, which would reject every write.
  const installed = await listInstalledExtensions(restored)
  const versions = Object.fromEntries(installed.map(({ name, version }) => [`extension ${name}`, version]))
  const omitted = new Set([...entries.filter(isOmitted), ...listWorkEntries({ versions }, entries)].map(({ id }) => id))

  // Also omit entries that depend on an omitted entry, such as comments.
  return entries.filter(({ id, needs }) => ![id, ...needs].some((needed) => omitted.has(needed)))
}

/** Returns statements that create a schema with its original owner and privileges. */
const buildSchemaSql = (restored: Client, schema: string): Promise<string[]> =>
  queryColumn(
    restored,
    `select format('create schema if not exists %I authorization %s', nspname, nspowner::regrole) from pg_namespace where oid = $1::regnamespace
     union all select format('grant %s on schema %I to %s', a.privilege_type, nspname, ${GRANT_TARGET_SQL}) from pg_namespace, aclexplode(nspacl) a
       where oid = $1::regnamespace`,
    schema,
  )
