/** Lists the tables of a recovery point for the restore form, and marks the tables that the live database lacks. */
import { setTimeout as delay } from 'node:timers/promises'
import { html } from 'ghtml'
import { formatRowCount } from '../../core/format.ts'
import type { DatabaseContent, TableShrink } from '../../core/records/schemas.ts'
import { countTableRows } from '../../core/points/table-history.ts'
import { queryColumn, withClient } from '../../postgres/connection/client.ts'
import { openPoint } from '../../monitoring/status/list-points.ts'
import type { WebContext } from '../api.ts'
import { badge } from './components.ts'
import { checkbox, inputField } from './forms.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'

/** The tables that the restore form offers. */
export interface TableChoices {
  /** Missing and shrunken tables come first. Empty if the recovery point has no inventory. */
  tables: { name: string; rows: number; isMissing: boolean; shrankFrom?: number }[]
  /** The table to select at first. */
  selected?: string
  /** True if the user has chosen no recovery point, so that Holdfast may propose one. */
  canPropose?: boolean
  /** False if the live database did not answer, so that no table is marked as missing. */
  isCompared: boolean
}

/** The time for which the page waits for the live database, which may be down. */
const LIVE_TIMEOUT_MS = 3_000
const LIVE_TABLES_SQL = `select oid::regclass::text from pg_class where relkind in ('r', 'p', 'm')`

/**
 * Reads the tables of a recovery point from its manifest, and their existence from the live catalog. Locks no table,
 * and never throws.
 *
 * @param shrinks - The tables that have lost rows in earlier backups. They are listed even if the recovery point lacks
 *   them.
 */
export async function readTableChoices(
  { services, config }: WebContext,
  point: { source: string; id: string },
  shrinks: readonly TableLoss[] = [],
): Promise<TableChoices> {
  const listLiveTables = async () => {
    const connection = await services.liveConnection(point.source)
    return withClient(connection, { signal: AbortSignal.timeout(LIVE_TIMEOUT_MS) }, (live) =>
      queryColumn(live, LIVE_TABLES_SQL),
    )
  }
  const [opened, liveTables] = await Promise.all([
    openPoint(services, config, point).catch(() => undefined),
    Promise.race([listLiveTables(), delay(LIVE_TIMEOUT_MS, undefined, { ref: false })]).catch(() => undefined),
  ])
  return buildTableChoices(opened?.manifest.content ?? { tables: {} }, liveTables, shrinks)
}

type TableLoss = Pick<TableShrink, 'table' | 'before'>

/** Lists the tables of an inventory, including partitioned tables with the total rows of their partitions. */
export function buildTableChoices(
  content: Pick<DatabaseContent, 'tables' | 'partitionParents'>,
  liveTables: readonly string[] | undefined,
  shrinks: readonly TableLoss[] = [],
): TableChoices {
  const rowCounts = countTableRows(content)
  const known = new Set([...rowCounts.keys()].map(unquoteKeywords))
  for (const { table } of shrinks) if (!known.has(table)) rowCounts.set(table, 0)

  const live = liveTables && new Set(liveTables)
  const all = [...rowCounts].map(([name, rows]) => {
    const shrankFrom = shrinks.find(({ table }) => table === unquoteKeywords(name))?.before
    return { name, rows, isMissing: live?.has(name) === false, shrankFrom }
  })
  const getRank = ({ isMissing, shrankFrom }: (typeof all)[number]) =>
    isMissing ? 0 : shrankFrom === undefined ? 2 : 1
  all.sort((a, b) => getRank(a) - getRank(b) || (a.name < b.name ? -1 : 1))
  return { tables: all, isCompared: live !== undefined }
}

/** Renders the number of rows that a table had before it shrank, if it did. */
export const renderShrinkBadge = (rows: number | undefined): string =>
  rows === undefined ? '' : badge('warn', `Had ${formatRowCount(rows)}`)

/**
 * Renders a checkbox for each table. Names can also be typed, because the inventory of a physical backup lacks
 * partitioned tables.
 */
export function renderTablePicker(
  { tables, isCompared, selected, canPropose }: TableChoices,
  isPointInTime: boolean,
): string {
  const typed = inputField('tables[]', tables.length === 0 ? 'Table names' : 'Other tables', {
    hint: 'Names like public.orders, separated by commas.',
  })
  if (tables.length === 0) return html`<p class="quiet">The tables of this recovery point are not known.</p>!${typed}`
  const rows = tables.map(
    ({ name, rows, isMissing, shrankFrom }) =>
      html`<label class="choice"><input type="checkbox" name="tables[]" value="${name}"!${unquoteKeywords(name) === selected ? ' checked' : ''}><span>${name} !${isMissing ? badge('bad', 'Missing') : ''} !${renderShrinkBadge(shrankFrom)}</span><span class="quiet">${formatRowCount(rows)}</span></label>`,
  )
  const hints = [
    isCompared
      ? 'Tables that the live database lacks are marked as missing. '
      : 'The live database did not answer, so missing tables are not marked. ',
    isPointInTime
      ? 'This list is from the latest backup.'
      : 'If a table is not listed, choose an older recovery point.',
  ]
  const skipLabel =
    'Do not restore the tables that refer to these. This is faster, but rows that were lost by cascade are not found.'
  const proposal = html`<label class="choice"><input type="checkbox" name="proposesPoint" value="true" checked><span>If they shrank or vanished, use the last recovery point before that</span></label>`
  const skipRelated = checkbox('relatedTables', skipLabel, 'false')
  return html`<label hidden>Filter ${tables.length.toLocaleString('en')} tables<input id="table-filter" type="search" autocomplete="off"></label>
<fieldset class="table-list"><legend class="visually-hidden">Tables to restore</legend>!${rows}</fieldset><p class="quiet hint">${hints}</p>!${canPropose && !isPointInTime ? proposal : ''}
<details><summary>More options</summary><div class="scope-fields">!${typed}!${isPointInTime ? '' : skipRelated}</div></details><script src="/table-filter.js" defer></script>`
}
