/**
 * Finds the tables that lost rows together with the restored tables, by following the foreign keys of the live
 * database.
 *
 * A row that referred to a missing row must have been deleted or changed too. This holds for every foreign key, so the
 * same check covers ON DELETE CASCADE, TRUNCATE … CASCADE, and applications that delete the referencing rows
 * themselves.
 */
import { messageOf } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { Warning } from '../../core/warnings.ts'
import { type Client, queryRows } from '../../postgres/connection/client.ts'
import { compareRows, planTableRestore } from './choose-strategy.ts'
import {
  buildRowTextSql,
  countRows,
  hasRestoredRows,
  type TableRestoreDatabases,
  type TableRestoreSessions,
  withSessions,
} from '../../postgres/restore/restore-sessions.ts'
import { findTable, rereadTables, type TableInfo } from './table-info.ts'

interface IncomingKey {
  /** The referencing table. */
  child: string
  columns: string[]
  referencedColumns: string[]
  /** The ON DELETE action, if it changes the referencing rows instead of deleting them. */
  resetAction: 'SET NULL' | 'SET DEFAULT' | null
}

const buildColumnsSql = (table: string, numbers: string) => `array(select quote_ident(attname)
  from unnest(${numbers}) with ordinality key (number, at) join pg_attribute on (attrelid, attnum) = (${table}, number) order by at)`

const INCOMING_KEYS_SQL = `select conrelid::regclass::text as child, ${buildColumnsSql('conrelid', 'conkey')} as columns,
    ${buildColumnsSql('confrelid', 'confkey')} as "referencedColumns",
    case confdeltype when 'n' then 'SET NULL' when 'd' then 'SET DEFAULT' end as "resetAction"
  from pg_constraint where contype = 'f' and conparentid = 0 and confrelid in (
    select to_regclass($1) union select relid from pg_partition_tree(to_regclass($1)) union select pg_partition_ancestors(to_regclass($1)))
  order by 1, conname`

const listIncomingKeys = (live: Client, table: string) => queryRows<IncomingKey>(live, INCOMING_KEYS_SQL, table)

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

/** The losses that copying only the requested tables would not repair. */
interface RelatedLosses {
  /** The tables with missing rows that can be copied back, each with a sentence that describes the loss. */
  tables: { table: TableInfo; loss: string }[]
  /** The losses that a copy-back cannot repair, or that could not be checked. */
  warnings: Warning[]
}

/**
 * Finds the rows of other tables that were deleted or unlinked together with the missing rows of `tables`. Does not
 * write to the live database. Uses its own sessions and returns an error as a warning, so that an unreadable table does
 * not prevent the copy-back.
 */
export async function findRelatedLosses(
  databases: TableRestoreDatabases,
  tables: readonly TableInfo[],
): Promise<RelatedLosses> {
  const losses: RelatedLosses = { tables: [], warnings: [] }
  await withSessions(databases, async (sessions) =>
    collectLosses(sessions, await rereadTables(sessions.restored, tables), databases, losses),
  ).catch((error: unknown) => {
    if (databases.signal.aborted) throw error
    losses.warnings.push({
      id: 'not-checked',
      message: `cannot check whether related tables lost rows too: ${messageOf(error)}`,
    })
  })
  return losses
}

async function collectLosses(
  sessions: TableRestoreSessions,
  requested: readonly TableInfo[],
  databases: TableRestoreDatabases,
  losses: RelatedLosses,
): Promise<void> {
  const findMissing = createMissingRowFinder(sessions)
  const covered = new Set(requested.flatMap(({ tree }) => tree))
  const queue = [...requested]
  for (const parent of queue)
    for (const key of await listIncomingKeys(sessions.live, parent.name)) {
      if (covered.has(key.child) && !key.resetAction) continue
      const missing = await findMissing(parent)
      if (requested.includes(parent) && !missing?.count) break
      const child = await findTable(sessions.restored, key.child)
      if (!child || !hasColumns(child, key.columns) || !hasColumns(parent, key.referencedColumns)) continue
      const option = `--table ${quoteShellArg(child.name)}`
      if (!missing) {
        const reason = `the rows of ${parent.name} cannot be matched with the live table`
        losses.warnings.push({
          id: 'not-checked',
          message: `${child.name} refers to ${parent.name} and may have lost rows too, but ${reason}. To check, add ${option}`,
        })
        continue
      }
      if (!hasRestoredRows(databases, child.name)) {
        losses.warnings.push({
          id: 'not-checked',
          message: `${child.name} refers to ${parent.name} and may have lost rows too. To check, restore it with ${option}`,
        })
        continue
      }
      const { deleted, unlinked, isTruncated } = await countLostRows(sessions, findMissing, {
        key,
        parent,
        child,
        missing,
      })
      if (unlinked > 0)
        losses.warnings.push({
          id: 'not-restored',
          message: `ON DELETE ${key.resetAction} changed ${key.columns.join(', ')} in ${plural(unlinked, 'row')} of ${child.name}, and a copy-back never changes live rows. To get the old values in a new table, copy back ${option} --into NAME`,
        })
      if (covered.has(child.name) || (deleted === 0 && !isTruncated)) continue
      for (const name of child.tree) covered.add(name)
      queue.push(child)
      if (deleted > 0)
        losses.tables.push({
          table: child,
          loss: `${child.name} lost ${plural(deleted, 'row')} together with ${parent.name}`,
        })
    }
}

const hasColumns = ({ columns }: TableInfo, names: readonly string[]) =>
  names.every((name) => columns.some((column) => column.name === name))

/** The restored rows that a live table lacks. */
interface MissingRows {
  /** A FROM clause with the alias `t` that ends in a WHERE condition. */
  from: string
  count: number
  /** True if the live table has none of the restored rows. */
  isEmptied: boolean
}
type MissingRowFinder = (table: TableInfo) => Promise<MissingRows | undefined>

/**
 * Returns a function that compares each table with the live table once. It returns undefined if the rows cannot be
 * matched by a key.
 */
function createMissingRowFinder(sessions: TableRestoreSessions): MissingRowFinder {
  const compare: MissingRowFinder = async (table) => {
    const plan = await planTableRestore(sessions.live, table, { suffix: '' })
    if (plan.way !== 'merge') return undefined
    const { missing: from } = await compareRows(sessions, plan)
    const count = await countRows(sessions.restored, from)
    return { from, count, isEmptied: count === (await countRows(sessions.restored, table.name)) }
  }
  const results = new Map<string, MissingRows | undefined>()
  return async (table) => {
    if (!results.has(table.name)) results.set(table.name, await compare(table))
    return results.get(table.name)
  }
}

/**
 * Counts the rows of `child` that referred to the `missing` rows of the referenced table, and are now deleted or
 * unlinked.
 */
async function countLostRows(
  { restored }: TableRestoreSessions,
  findMissing: MissingRowFinder,
  { key, parent, child, missing }: { key: IncomingKey; parent: TableInfo; child: TableInfo; missing: MissingRows },
) {
  const childKey = buildRowTextSql(key.columns)
  const parentKey = buildRowTextSql(key.referencedColumns)
  const refersToMissing = `${childKey} in (select ${parentKey} from ${missing.from})`
  // Equal keys can differ as text, like 'A' and 'a' in citext. A missing row with such a key may have referred to a
  // missing row.
  const isUnmatched = `row(${key.columns.map((name) => `t.${name}`).join(', ')}) is not null
    and not exists (select from (select ${parentKey} from ${parent.name} t) p (key) where p.key = ${childKey})`
  const hasUnmatched = (await countRows(restored, `${child.name} t where ${isUnmatched}`)) > 0
  const referring = await countRows(restored, `${child.name} t where ${refersToMissing}`)
  const own = referring > 0 || hasUnmatched || missing.isEmptied ? await findMissing(child) : undefined
  // TRUNCATE … CASCADE also removes rows whose foreign key is null, and continues through empty tables.
  if (missing.isEmptied && own?.isEmptied) return { deleted: own.count, unlinked: 0, isTruncated: true }
  const deletedWithoutKey = key.resetAction ? 0 : referring
  const deleted = own ? await countRows(restored, `${own.from} and ${refersToMissing}`) : deletedWithoutKey
  const unmatched = own && hasUnmatched ? await countRows(restored, `${own.from} and ${isUnmatched}`) : 0
  return { deleted: deleted + unmatched, unlinked: key.resetAction ? referring - deleted : 0, isTruncated: false }
}
