/**
 * Finds the tables that lost rows together with the restored tables, by following the foreign keys of the live
 * database.
 *
 * A row that referred to a missing row must have been deleted or changed too. This holds for every foreign key, so the
 * same check covers ON DELETE CASCADE, TRUNCATE … CASCADE, and applications that delete the referencing rows
 * themselves.
 */
import { plural } from '../../core/format.ts'
import { formatRevertOptions, quoteShellArg } from '../../core/shell.ts'
import type { Warning } from '../../core/warnings.ts'
import { type Client, queryRows } from '../../postgres/restore/session-queries.ts'
import {
  buildRowTextSql,
  countRows,
  hasRestoredRows,
  type TableRestoreDatabases,
  type TableRestoreSessions,
} from '../../postgres/restore/restore-sessions.ts'
import { getTypeFamily } from './choose-strategy.ts'
import { hasPlainEquality, readLiveRows } from './compare-rows.ts'
import type { LossTracker, MissingRows } from './loss-tracker.ts'
import { findTable, pickColumns, type TableInfo } from './table-info.ts'
import { FIRST_USER_OID } from '../../postgres/restore/dependencies.ts'

/** A foreign key. Its names are SQL. */
export interface LiveForeignKey {
  parent: string
  /** The referencing table. */
  child: string
  columns: string[]
  referencedColumns: string[]
  /** The SQL condition under which the row `t` of the child refers to the row `p` of the parent. */
  match: string
  /** The ON DELETE action, if it changes the referencing rows instead of deleting them. */
  resetAction: 'SET NULL' | 'SET DEFAULT' | null
  /** See {@link ORPHANS_QUERY_SQL}. */
  orphansQuery: string
}

/** SQL expression for a query that a user can run to list the rows that violate the foreign key `k`. */
export const ORPHANS_QUERY_SQL = `(select format('select c.* from %s c where num_nulls(%s) = 0 and not exists (select from %s p where %s)',
    k.conrelid::regclass, string_agg(format('c.%I', own.attname), ', '), k.confrelid::regclass, string_agg(format('p.%I = c.%I', other.attname, own.attname), ' and '))
  from unnest(k.confkey, k.conkey) pair (referenced, referencing), pg_attribute other, pg_attribute own
  where (other.attrelid, other.attnum, own.attrelid, own.attnum) = (k.confrelid, referenced, k.conrelid, referencing))`

/** Says what to do before a foreign key that rows violate can be validated. */
export const formatOrphanAdvice = ({ orphansQuery }: { orphansQuery: string }): string =>
  `First insert the missing parents, or change or delete the rows that this query lists: ${orphansQuery};`

const buildColumnsSql = (table: string, numbers: string) => `array(select quote_ident(attname)
  from unnest(${numbers}) with ordinality key (number, at) join pg_attribute on (attrelid, attnum) = (${table}, number) order by at)`

/**
 * Uses the operators of the foreign key, because equal keys can differ as text, like 'A' and 'a' in citext. Compares the
 * text if an operator is polymorphic, or if a cast could run user-defined code.
 */
const MATCH_SQL = `select string_agg(case when l.typtype = 'b' and not exists (select from pg_cast join pg_proc f on f.oid = castfunc
      where casttarget in (oprleft, oprright) and f.oid >= ${FIRST_USER_OID} and prolang not in (12, 13))
    then format('p.%I::%s.%I %s operator(%s.%s) t.%I::%s.%I', p.attname, l.typnamespace::regnamespace, l.typname,
      'collate ' || nullif(p.attcollation, 0)::regcollation::text, oprnamespace::regnamespace, oprname, c.attname, r.typnamespace::regnamespace, r.typname)
    else format('num_nulls(t.%2$I) = 0 and textin(record_out(row(p.%1$I))) = textin(record_out(row(t.%2$I)))', p.attname, c.attname) end, ' and ')
  from unnest(confkey, conkey, conpfeqop) pair (referenced, referencing, equality) join pg_operator o on o.oid = equality
    join pg_attribute p on (p.attrelid, p.attnum) = (confrelid, referenced) join pg_type l on l.oid = oprleft
    join pg_attribute c on (c.attrelid, c.attnum) = (conrelid, referencing) join pg_type r on r.oid = oprright`

const buildKeysSql = (
  side: 'conrelid' | 'confrelid',
) => `select confrelid::regclass::text as parent, conrelid::regclass::text as child,
    ${buildColumnsSql('conrelid', 'conkey')} as columns, ${buildColumnsSql('confrelid', 'confkey')} as "referencedColumns",
    (${MATCH_SQL}) as match, case confdeltype when 'n' then 'SET NULL' when 'd' then 'SET DEFAULT' end as "resetAction",
    ${ORPHANS_QUERY_SQL} as "orphansQuery"
  from pg_constraint k where contype = 'f' and conparentid = 0 and ${side} in (
    select to_regclass($1) union select relid from pg_partition_tree(to_regclass($1)) union select pg_partition_ancestors(to_regclass($1)))
  order by 2, conname`

/** Lists the foreign keys that refer to a table, to its partitions or to its partitioned ancestors. */
export const listIncomingKeys = (client: Client, table: string) =>
  queryRows<LiveForeignKey>(client, buildKeysSql('confrelid'), table)

/** Lists the foreign keys of a table, of its partitions and of its partitioned ancestors. */
export const listOutgoingKeys = (client: Client, table: string) =>
  queryRows<LiveForeignKey>(client, buildKeysSql('conrelid'), table)

/**
 * Returns the live tables that refer to the named tables, directly or indirectly. No table refers to a dropped table.
 */
export async function listReferencingTables(live: Client, typedNames: readonly string[]): Promise<string[]> {
  const found = new Set<string>()
  for (const typed of typedNames) {
    const table = await findTable(live, typed)
    if (table) found.add(table.name)
  }
  const namedCount = found.size
  for (const name of found) for (const { child } of await listIncomingKeys(live, name)) found.add(child)
  return [...found].slice(namedCount)
}

/** A table that lost rows together with the rows of `parent` that come back. */
export interface RelatedTable {
  name: string
  parent: string
  rows: number
}

/** Describes the loss of a related table in a sentence without a full stop. */
export const describeRelatedLoss = ({ name, parent, rows }: RelatedTable): string =>
  `${name} lost ${plural(rows, 'row')} together with ${parent}`

/**
 * Selects in `tracker` the missing rows whose parent comes back, starting from the selected rows of `requested`.
 *
 * @returns The other tables with such rows, and warnings about the losses that a copy-back cannot repair or check.
 */
export async function selectRelatedRows(
  sessions: TableRestoreSessions,
  databases: TableRestoreDatabases & { where?: string },
  tracker: LossTracker,
  requested: readonly TableInfo[],
): Promise<{ related: RelatedTable[]; warnings: Warning[] }> {
  const isRequested = (name: string) => requested.some(({ tree }) => tree.includes(name))
  const related = new Map<string, RelatedTable>()
  const warnings = new Map<string, Warning>()

  // A table is visited again whenever it gains rows, because foreign keys can form cycles.
  const queue = requested.filter(({ name }) => tracker.find(name)?.selectedCount)
  for (const parent of queue)
    for (const key of await listIncomingKeys(sessions.live, parent.name)) {
      const child = await findTable(sessions.restored, key.child)
      if (!child || !hasColumns(child, key.columns) || !hasColumns(parent, key.referencedColumns)) continue
      const warn = (id: Warning['id'], message: string) => warnings.set(message, { id, message })
      const option = `--table ${quoteShellArg(child.name)}`
      const parentRows = tracker.find(parent.name)
      if (!parentRows || !hasRestoredRows(databases, child.name)) {
        const advice = parentRows
          ? `. To check, restore it with ${option}`
          : `, but the rows of ${parent.name} cannot be matched with the live table. To check, add ${option}`
        if (!isRequested(child.name))
          warn('not-checked', `${child.name} refers to ${parent.name} and may have lost rows too${advice}`)
        continue
      }

      const mayBeTruncated = parentRows.isEmptied && databases.where === undefined
      const found = await followKey(sessions, tracker, { key, child, parentRows, mayBeTruncated })
      if (found.unlinked > 0)
        warn(
          'not-restored',
          `ON DELETE ${key.resetAction} changed ${key.columns.join(', ')} in ${plural(found.unlinked, 'row')} of ${child.name}. After the copy-back, restore ${option} ${formatRevertOptions(key.columns).join(' ')}`,
        )
      const isNew = !isRequested(child.name) && !related.has(child.name) && (found.deleted > 0 || found.isTruncated)
      if (isNew) related.set(child.name, { name: child.name, parent: parent.name, rows: found.deleted })
      if (isNew || found.added > 0) queue.push(child)
    }

  await deselectOrphans(sessions, tracker, [...related.keys()])
  for (const table of related.values()) table.rows = tracker.find(table.name)?.selectedCount ?? table.rows
  return { related: [...related.values()], warnings: [...warnings.values()] }
}

const hasColumns = (table: TableInfo, names: readonly string[]) => pickColumns(table, names).length === names.length

/** Returns an SQL condition for the rows `t` that refer to a row that comes back. */
const refersToSql = ({ referencedColumns, match }: LiveForeignKey, { selected }: MissingRows): string =>
  `exists (select from (select ${referencedColumns.map((name) => `t.${name}`).join(', ')} from ${selected}) p where ${match})`

/** Selects the missing rows of `child` that refer to the selected rows of its parent, and counts the unlinked rows. */
async function followKey(
  { restored }: TableRestoreSessions,
  tracker: LossTracker,
  link: { key: LiveForeignKey; child: TableInfo; parentRows: MissingRows; mayBeTruncated: boolean },
) {
  const { key, child, parentRows, mayBeTruncated } = link
  const refers = refersToSql(key, parentRows)
  const referring = await countRows(restored, `${child.name} t where ${refers}`)
  const own =
    referring > 0 || mayBeTruncated ? await tracker.compare(child, { allowsNoKey: !key.resetAction }) : undefined

  // TRUNCATE … CASCADE also removes rows whose foreign key is null, and continues through empty tables.
  if (mayBeTruncated && own?.isEmptied)
    return { added: await own.mark(true, 'true'), deleted: own.count, unlinked: 0, isTruncated: true }

  // Without a key, an unlinked row looks like a missing one.
  if (key.resetAction && !own?.plan.key.length) return { added: 0, deleted: 0, unlinked: referring }
  const deleted = own ? await countRows(restored, `${own.missing} and ${refers}`) : referring
  return { added: (await own?.mark(true, refers)) ?? 0, deleted, unlinked: key.resetAction ? referring - deleted : 0 }
}

/**
 * Deselects the rows that also refer to a lost row that is not restored, because the live database would refuse them.
 */
async function deselectOrphans(sessions: TableRestoreSessions, tracker: LossTracker, tables: readonly string[]) {
  let removed: number
  do {
    removed = 0
    for (const rows of tables.flatMap((name) => tracker.find(name) ?? []))
      for (const key of await listOutgoingKeys(sessions.live, rows.plan.target)) {
        const isOrphan = await findOrphans(sessions, key, rows, tracker.find(key.parent))
        if (isOrphan) removed += await rows.mark(false, isOrphan)
      }
  } while (removed > 0)
}

/**
 * Returns an SQL condition for the selected rows whose parent neither exists nor comes back. Returns false if there are
 * none, and undefined if that cannot be checked.
 */
async function findOrphans(
  sessions: TableRestoreSessions,
  key: LiveForeignKey,
  { plan, selected }: Pick<MissingRows, 'plan' | 'selected'>,
  parentRows: MissingRows | undefined,
): Promise<string | false | undefined> {
  const parent = await findTable(sessions.live, key.parent)
  if (!parent || key.child !== plan.target || (!parentRows && parent.isPartitioned)) return undefined
  const own = pickColumns(plan.table, key.columns)
  const referenced = pickColumns(parent, key.referencedColumns)
  const listTypes = (columns: typeof own) => columns.map(({ type }) => getTypeFamily(type)).join()
  if (!own.every(hasPlainEquality) || listTypes(own) !== listTypes(referenced)) return undefined

  const values = key.columns.map((name) => `t.${name}`).join(', ')
  const needsParent = `num_nulls(${values}) = 0 and not ${parentRows ? refersToSql(key, parentRows) : 'false'}`
  const from = `(select distinct ${values} from ${selected} and ${needsParent}) t (${key.referencedColumns.join(', ')})`
  if ((await countRows(sessions.restored, from)) === 0) return false
  const parents = await readLiveRows(sessions, parent, { from, key: referenced, isUnique: true })
  return `${needsParent} and not exists (select from ${parents} l where l.key = ${buildRowTextSql(key.columns)})`
}
