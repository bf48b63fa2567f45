/** Finds the rows that one transaction removed, and the columns that it changed, in the dumps around its commit. */
import { join } from 'node:path'
import pg from 'pg'
import type { UndoCandidate, UndoneTransaction } from '../../contract/undo.ts'
import { errors, ignoreErrorCodes } from '../../core/errors.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import type { ReadablePoint } from '../../postgres/dump/stored-rows.ts'
import { type Client, queryValue } from '../../postgres/restore/session-queries.ts'
import { buildRowTextSql, withRestoredSession } from '../../postgres/restore/restore-sessions.ts'
import { buildSurplusSql } from './compare-rows.ts'
import { diffTableStates } from './diff-backups.ts'
import type { RemovedRows } from './loss-tracker.ts'
import { resolveRevertedColumns } from './revert.ts'
import { loadRows, saveRows } from './row-files.ts'
import { describeFailure, type LossQuery } from './search-backups.ts'
import { findTable, listRowIdentity, type TableInfo } from './table-info.ts'

/** A transaction, and the IDs of the dumps around it. `updatedRows` has the names of files in `dir`, by table. */
export interface TransactionStates {
  candidate: UndoCandidate
  before: string
  after: string
  related: string[]
  dir: string
  updatedRows: Record<string, string>
}

const hasRows = ({ manifest }: ReadablePoint, { tree }: TableInfo): boolean =>
  Object.entries(manifest.content?.tables ?? {}).some(
    ([name, { rows }]) => rows > 0 && tree.map(unquoteKeywords).includes(unquoteKeywords(name)),
  )

/**
 * Saves the rows of the requested and related tables that existed just before the commit, and not just after it.
 *
 * @throws SOURCE_UNFIT if the two states of a table cannot be compared.
 */
export async function saveTransactionLosses(query: LossQuery, tables: readonly string[], states: TransactionStates) {
  const { candidate, related, updatedRows, dir } = states
  const points = [await query.openPoint(states.before), await query.openPoint(states.after)] as const
  const removedRows: RemovedRows = {}
  const changed: UndoneTransaction['changed'] = []

  const compare = async (restored: Client, typed: string) => {
    const table = await findTable(restored, typed)
    if (!table || !hasRows(points[0], table)) return
    const name = unquoteKeywords(table.name)
    const updated = updatedRows[name]
    if (!hasRows(points[1], table) && !updated) {
      removedRows[name] = 'all'
      return
    }

    const { before, after } = await diffTableStates(restored, query, table, points)
    const columns = listRowIdentity(table)
    const remaining = [`select ${buildRowTextSql(columns)} as key from ${after} t`]
    if (updated) remaining.push(`table ${await loadRows(restored, join(dir, updated), 'key text')}`)
    const lost = buildSurplusSql(`${before} t where true`, columns, `(${remaining.join(' union all ')})`)
    removedRows[name] = {
      columns,
      path: await saveRows(restored, `(select ${buildRowTextSql(columns)} from ${lost})`, query.dir),
    }

    // The command for the revert must not show the condition, and would change other rows without it.
    const isOffered = tables.includes(typed) && query.where === undefined && !candidate.ddl
    const names = isOffered ? await listChangedColumns(restored, table, before, after) : []
    if (names.length > 0) changed.push({ table: name, columns: names })
  }

  // Each table gets a new session, because an error leaves it unusable.
  for (const typed of [...tables, ...related])
    await withRestoredSession(query.restored, query.signal, (restored) => compare(restored, typed)).catch(
      (error: unknown) => {
        if (!(error instanceof pg.DatabaseError)) throw error
        // A requested table with other columns is copied whole, into a new table.
        if (tables.includes(typed) && (candidate.ddl === 'column-dropped' || candidate.ddl === 'altered')) return
        throw errors.sourceUnfit(
          `Cannot compare ${typed} before and after transaction ${candidate.xid}: ${describeFailure(error)}`,
          {
            object: typed,
            next: `restore its earlier state with --time ${new Date(Date.parse(candidate.time) - 1).toISOString()}`,
          },
        )
      },
    )
  return { removedRows, undo: { ...candidate, changed: changed.length > 0 ? changed : undefined } }
}

/** Lists the columns that differ in rows with the same key, and that a revert accepts. */
async function listChangedColumns(
  restored: Client,
  table: TableInfo,
  before: string,
  after: string,
): Promise<string[]> {
  const [key] = table.keys
  if (!key) return []
  const names = table.columns.flatMap(({ name, isGenerated }) => (isGenerated ? [] : name))
  const tests = names.map((name) => `bool_or(${buildRowTextSql([name])} <> ${buildRowTextSql([name], 'w')})`)
  const differs = await queryValue<(boolean | null)[]>(
    restored,
    `select array[${tests.join(', ')}]::bool[] from ${before} t join ${after} w on ${buildRowTextSql(key)} = ${buildRowTextSql(key, 'w')}`,
  )
  const accepted = await Array.fromAsync(
    names.filter((_, index) => differs[index]),
    (name) => resolveRevertedColumns(restored, table, [name]).catch(ignoreErrorCodes('INPUT_INVALID')),
  )
  return accepted.flatMap((found) => found?.columns ?? [])
}
