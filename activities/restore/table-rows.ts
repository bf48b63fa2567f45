/** Limits a table restore to the rows that a repair needs, and searches the backups for them. */
import { join } from 'node:path'
import { Readable } from 'node:stream'
import type { RestoreInput } from '../../src/contract/restore-request.ts'
import { newestFirst } from '../../src/core/points/selection-rules.ts'
import { getHistoryTime, type Manifest } from '../../src/core/records/schemas.ts'
import { unquoteKeywords } from '../../src/core/sql-lexer.ts'
import { toWarnings, type Warning } from '../../src/core/warnings.ts'
import type { RowFilter } from '../../src/driver-kit/job.ts'
import { countRows, withRestoredSession } from '../../src/postgres/restore/restore-sessions.ts'
import { quoteWords } from '../../src/postgres/sql/sql-text.ts'
import { isProposable, readTableHistories } from '../../src/repository/catalog/table-history.ts'
import { createPointLister } from '../../src/restore/source-repositories.ts'
import { createLiveRowFilter } from '../../src/restore/tables/diff-backups.ts'
import { type LossQuery, prepareRevertedChanges, searchBackups } from '../../src/restore/tables/search-backups.ts'
import type { UndoCandidate, UndoneTransaction } from '../../src/contract/undo.ts'
import type { CapturedChanges } from '../../src/restore/changes/captured-changes.ts'
import { prepareChanges } from '../../src/restore/changes/prepare-changes.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import { getSourceRepositories, openRecoveryPoint, type RecoveryPointRef, type Services } from '../runtime/services.ts'
import { instanceDir, withAttemptInstance } from './instance-dirs.ts'
import { recordUnfinishedInstance } from './instance-records.ts'

/** The fields of a request that select rows and values. */
export type RowRequest = Pick<RestoreInput, 'where' | 'revert' | 'allRows'>
type TableRequest = RecoveryPointRef & RowRequest & { tables: readonly string[] }
/** A mistake, and the result of its replay in the folder `dir`. */
export type CapturedMistake = CapturedChanges & { dir: string; candidate: UndoCandidate }
interface RunningInstance {
  dir: string
  connection: string
}

/** Returns the folder for the selected keys and values of an instance. The sandboxed server cannot reach it. */
export const getRowsDir = (dir: string): string => join(dir, 'rows')

/** Limits the size of a result. */
const MAX_LISTED_TABLES = 20

/** A filter that loads no rows of the requested tables. The tables of extensions are never filtered. */
const skipAllRows: RowFilter = async () => Readable.from([])

/** Returns the filter for the large tables of a table restore, and a function that counts the rows that it left out. */
export function limitRestoredRows(
  services: Services,
  manifest: Manifest,
  { tables, relatedTables, where, revert, allRows }: RowRequest & Record<'tables' | 'relatedTables', readonly string[]>,
  signal: AbortSignal,
) {
  // A revert compares two backups itself.
  const filter = revert
    ? skipAllRows
    : createLiveRowFilter({ live: () => services.liveConnection(manifest.source), signal }, manifest, [
        ...tables.map((name) => ({ name, allowsNoKey: where !== undefined, hasCondition: where !== undefined })),
        ...relatedTables.map((name) => ({ name, allowsNoKey: true })),
      ])
  const totals = new Map<string, number>()
  const filterRows: RowFilter = async (table) => {
    const total = manifest.content?.tables[table.name]?.rows
    if (allRows || total === undefined) return undefined
    const rows = await filter(table)
    if (rows) totals.set(table.name, total)
    return rows
  }

  const countOmittedRows = async (connection: string) => {
    const omitted: Record<string, number> = {}
    if (totals.size === 0) return omitted
    await withRestoredSession(connection, signal, async (restored) => {
      for (const [name, total] of totals) {
        const loaded = await countRows(restored, `only ${quoteWords(name, () => true)}`)
        if (loaded < total) omitted[unquoteKeywords(name)] = total - loaded
      }
    })
    return omitted
  }
  return { filterRows, countOmittedRows }
}

/** Lists the recovery points of the repository of a request that a table restore may choose, oldest first. */
async function listCandidates(services: Services, { source, repository }: RecoveryPointRef) {
  const lister = createPointLister(getSourceRepositories(services, source, { repository }))
  const name = repository ?? lister.own
  const all = await lister.markAcrossRepositories((await lister.scan(name)).points)
  const points = all.filter((point) => isProposable(point, all))
  return { points: points.sort(newestFirst).reverse(), catalog: await lister.catalog(name) }
}

const toLossQuery = (
  services: Services,
  { source, repository, tables: [table = ''], where, revert }: TableRequest,
  { dir, connection }: RunningInstance,
  signal: AbortSignal,
): LossQuery => ({
  source,
  table,
  where,
  signal,
  columns: revert,
  dir: getRowsDir(dir),
  suffix: '',
  restored: connection,
  live: () => services.liveConnection(source),
  openPoint: (id) => openRecoveryPoint(services, { source, id, repository }, signal),
})

/**
 * Saves the changes to undo: those of `mistake`, or else the values that changed up to the next backup. Without a next
 * backup, the live table is the second state. Missing rows need no second state.
 */
export async function saveLaterChanges(
  services: Services,
  { mistake, ...request }: TableRequest & { mistake?: CapturedMistake; relatedTables?: boolean },
  restored: Manifest,
  instance: RunningInstance,
  signal: AbortSignal,
) {
  const query = toLossQuery(services, request, instance, signal)
  if (mistake) {
    const { changeSet, changed, named } = await prepareChanges({ ...request, ...query }, mistake)
    const undo = completeCandidate(mistake, changed)
    const undoneColumns = request.revert && changeSet.tables.flatMap((table) => table.changed)
    return { changeSet, undo, undoneColumns, conditionTables: named }
  }
  if (!request.revert) return {}

  const { points } = await listCandidates(services, request)
  const to = points.find(
    ({ createdAt, counts }) =>
      Date.parse(createdAt) > Date.parse(getHistoryTime(restored)) && counts?.['rows'] !== undefined,
  )
  return prepareRevertedChanges(query, { from: request, to })
}

/** Adds what only the replay has shown: the changed columns, and the names of dropped tables that no backup has. */
function completeCandidate(
  { candidate, tables }: CapturedMistake,
  changed: UndoneTransaction['changed'] = [],
): UndoneTransaction {
  const isUnnamed = (name: string) => !candidate.moreTables && !candidate.tables.some(({ table }) => table === name)
  const dropped = tables.flatMap(({ name, ddl }) =>
    ddl === 'dropped' && candidate.table === undefined && isUnnamed(name)
      ? { table: name, ddl, deleted: 0, updated: 0, inserted: 0 }
      : [],
  )
  return {
    ...candidate,
    tables: [...dropped, ...candidate.tables].slice(0, MAX_LISTED_TABLES),
    changed: changed.length > 0 ? changed.slice(0, MAX_LISTED_TABLES) : undefined,
  }
}

/** Creates the activity that searches the backups of a source. */
export const createSearchActivities = (services: Services) => ({
  /**
   * Proposes the dump from just before the first of `tables` lost the most matching rows or values. The condition runs in
   * a temporary instance with the definitions of the newest dump that has the table.
   */
  searchBackups: withContext(
    async (request: TableRequest, context): Promise<{ id?: string; notes: string[]; warnings: Warning[] }> => {
      const { source, repository } = request
      const { signal, host, runId } = context
      const tables = request.tables.slice(0, 1)
      const { points, catalog } = await listCandidates(services, request)
      const [history] = await readTableHistories(points, tables, ({ id }) => catalog.findManifest(source, id))
      const id = history?.states.findLast(({ rows }) => rows !== undefined)?.id
      if (!history || id === undefined) return { notes: [], warnings: [] }

      const driver = await services.repositoryDriver(source, host, repository)
      const { manifest, artifacts } = await openRecoveryPoint(services, { source, id, repository }, signal)
      const instance = `restore-${runId.slice(-12)}s`
      const location = { instance, dir: instanceDir(services, source, instance) }
      return withAttemptInstance(context, driver, location, async ({ dir }) => {
        const onCreated = () => recordUnfinishedInstance(services, context, { source, recoveryPoint: id, dir })
        const restore = { dir, onCreated, options: { tables }, filterRows: skipAllRows }
        const { target } = await driver.restore(context, manifest, artifacts, restore)

        context.onProgress({ phase: 'compare the backups' })
        const query = toLossQuery(services, request, target, signal)
        const { problems, ...found } = await searchBackups(query, history.states)
        await driver.destroy({ dir })
        // The default choice follows the row counts, which say nothing about a column.
        return { ...found, id: found.id ?? (request.revert && id), warnings: toWarnings('not-checked', ...problems) }
      })
    },
  ),
})
