/** Reads the history of a table for the command line and the page, without Temporal and without the source. */
import type { Config } from '../../config/schema.ts'
import type { TableTransactions } from '../../contract/undo.ts'
import { errors } from '../../core/errors.ts'
import { FORK_LABELS } from '../../core/points/forked-history.ts'
import { formatRowCount, formatShortList } from '../../core/format.ts'
import { findNewestPoint } from '../../core/points/selection-rules.ts'
import {
  findLikelyMistake,
  listChangesBetween,
  type TableHistory,
  type TableState,
} from '../../core/points/table-history.ts'
import { isProposable, readTableHistories } from '../../repository/catalog/table-history.ts'
import { listRecoveryPoints, type LocatedPoint } from '../../history/list-points.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'
import type { TableChange } from '../../core/records/table-activity.ts'

/**
 * Returns the history of a table over all repositories of its source, and in `drop` the loss that a table restore would
 * undo.
 *
 * @param typed - A name as a person types it, like `orders` or `sales."Orders"`.
 * @param wal - The search of the WAL, which may know a table that is newer than every backup.
 * @throws NOT_FOUND if neither has the table.
 * @throws INPUT_INVALID if the name is ambiguous.
 */
export async function readTableReport(
  services: CatalogProvider,
  config: Config,
  source: string,
  typed: string,
  wal?: TableTransactions,
) {
  const { points, byRepository, problems } = await listRecoveryPoints(services, config, source)
  const holders = new Map(
    [...byRepository].reverse().flatMap(([repository, listed]) => listed.map(({ id }) => [id, repository] as const)),
  )
  const readManifest = async ({ id }: LocatedPoint) =>
    (await services.catalog(holders.get(id) ?? '')).findManifest(source, id)
  const isInWal = wal?.problem === undefined && wal?.candidates.length
  const empty: TableHistory | undefined = isInWal ? { table: typed, states: [] } : undefined
  const [history = empty] = await readTableHistories(points, [typed], readManifest)

  if (!history) {
    const newest = findNewestPoint(points)
    if (!newest)
      throw errors.notFound(`${source} has no recovery point`, {
        object: source,
        next: 'check the name: holdfast point list',
      })
    const tables = Object.keys((await readManifest(newest))?.content?.tables ?? {})
    const similar = tables.filter((name) =>
      name.toLowerCase().includes(
        typed
          .toLowerCase()
          .replace(/^.*\.|"/g, '')
          .slice(0, 3),
      ),
    )
    throw errors.notFound(`No recovery point of ${source} records a table ${typed}`, {
      object: typed,
      next:
        tables.length === 0
          ? 'use a PostgreSQL source whose backups record their tables'
          : `use a name like ${formatShortList(similar.length > 0 ? similar : tables)}. Write capitals in double quotes, like '"Orders"'`,
    })
  }

  const proposable = new Set(points.filter((point) => isProposable(point, points)).map(({ id }) => id))
  const states = history.states.filter(({ id }) => proposable.has(id))
  return {
    source,
    ...history,
    drop: findLikelyMistake({ ...history, states }, undefined, Date.now())?.drop,
    wal,
    problems,
  }
}

/** Formats the inserted, updated and deleted rows of a state as three cells. `?` stands for an unknown number. */
export const formatActivity = ({ activity }: TableState): string[] =>
  [activity?.inserted, activity?.updated, activity?.deleted].map((rows) => rows?.toLocaleString('en') ?? '?')

/** Describes the notable changes of a table in one recovery point, compared with the previous recovery point. */
export function describeTableState(
  state: TableState,
  previous: TableState | undefined,
  unusualChanges: readonly TableChange[],
): string[] {
  const { kind, fork, rows, changes } = state
  const unusual = previous ? listChangesBetween(unusualChanges, previous, state) : []
  const lost = (previous?.rows ?? 0) - (rows ?? 0)
  const remarks = [
    lost > 0 && `lost ${formatRowCount(lost)}`,
    ...new Set(unusual.map((change) => `unusually many rows ${change.kind}`)),
    ...changes,
    kind === 'recovered' && 'an earlier time, recovered from WAL',
    kind === 'pre_restore' && 'safety backup of replaced data',
    kind === 'post_restore' && 'after a repair',
    fork && FORK_LABELS[fork.state],
  ]
  return remarks.filter((remark) => typeof remark === 'string')
}
