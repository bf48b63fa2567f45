/** Lists the tables of a recovery point for the restore form, and marks the tables that the live database lacks. */
import { setTimeout as delay } from 'node:timers/promises'
import { html } from 'ghtml'
import { formatRowCount } from '../../core/format.ts'
import type { DatabaseContent } from '../../core/records/schemas.ts'
import { countTableRows } from '../../core/points/table-history.ts'
import { queryColumn, withClient } from '../../postgres/connection/client.ts'
import { openPoint } from '../../history/list-points.ts'
import type { WebContext } from '../api.ts'
import { badge } from './components.ts'
import { checkbox, inputField } from './forms.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { labelTableMark, type TableMark } from './table-changes.ts'

/** The tables that the restore form offers. */
export interface TableChoices {
  /** Missing and changed tables come first; `marks` labels their changes. Empty without an inventory. */
  tables: { name: string; rows: number; isMissing: boolean; marks?: string[]; columns?: string[] }[]
  /** The table to select at first. */
  selected?: string
  /** True if the user has chosen no recovery point, so that Holdfast may propose one. */
  canPropose?: boolean
  /** True if the user may select rows with an SQL condition. */
  canSelectRows?: boolean
  /** True if old values can be put back, which needs dumps. */
  canRevert?: boolean
  /** True if the user came to revert an update of the selected table. */
  isRevert?: boolean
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
 * @param marks - The shrinks and unusual changes. Their tables are listed even if the recovery point lacks them.
 */
export async function readTableChoices(
  { services, config }: WebContext,
  point: { source: string; id: string },
  marks: readonly TableMark[] = [],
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
  return buildTableChoices(opened?.manifest.content ?? { tables: {} }, liveTables, marks)
}

/** Lists the tables of an inventory, including partitioned tables with the total rows of their partitions. */
export function buildTableChoices(
  content: Pick<DatabaseContent, 'tables' | 'partitionParents' | 'columns'>,
  liveTables: readonly string[] | undefined,
  marks: readonly TableMark[] = [],
): TableChoices {
  const rowCounts = countTableRows(content)
  const known = new Set([...rowCounts.keys()].map(unquoteKeywords))
  for (const { table } of marks) if (!known.has(table)) rowCounts.set(table, 0)

  const live = liveTables && new Set(liveTables)
  const all = [...rowCounts].map(([name, rows]) => {
    const labels = marks.filter(({ table }) => table === unquoteKeywords(name)).map(labelTableMark)
    const types = content.columns?.[name]
    const isMissing = live?.has(name) === false
    return {
      name,
      rows,
      isMissing,
      marks: labels.length > 0 ? labels : undefined,
      columns: types && Object.keys(types),
    }
  })
  const getRank = (table: (typeof all)[number]) => (table.isMissing ? 0 : table.marks ? 1 : 2)
  all.sort((a, b) => getRank(a) - getRank(b) || (a.name < b.name ? -1 : 1))
  return { tables: all, isCompared: live !== undefined }
}

/** Renders the labels of a table's shrinks and unusual changes. */
export const renderMarkBadges = (labels: readonly string[] = []): string =>
  labels.map((label) => badge('warn', label)).join(' ')

/** Renders the fields that limit a repair to some rows, or to the values of some columns. */
function renderRepairFields({ tables, selected, canSelectRows, canRevert, isRevert }: TableChoices): string[] {
  const columns = tables.find(({ name }) => unquoteKeywords(name) === selected)?.columns
  const known = isRevert && columns ? ` The columns of ${selected} are: ${columns.join(', ')}.` : ''
  const revert = inputField('revert[]', 'Columns to revert', {
    autofocus: isRevert,
    hint: `${isRevert ? 'Enter' : 'Optional. To undo an UPDATE of one table, enter'} the columns that get their old values back, separated by commas.${known}`,
  })
  const where = inputField('where', 'Only rows that match', {
    hint: 'Optional: an SQL condition, like user_id = 7. It is recorded with the run.',
  })
  return [canRevert ? revert : '', canSelectRows ? where : '']
}

/**
 * Renders a checkbox for each table. Names can also be typed, because the inventory of a physical backup lacks
 * partitioned tables.
 */
export function renderTablePicker(choices: TableChoices, isPointInTime: boolean): string {
  const { tables, isCompared, selected, canPropose } = choices
  const proposal = canPropose ? '<input type="hidden" name="proposesPoint" value="true">' : ''
  const repairFields = isPointInTime ? [] : [proposal, ...renderRepairFields(choices)]
  const typed = inputField('tables[]', tables.length === 0 ? 'Table names' : 'Other tables', {
    hint: 'Names like public.orders, separated by commas.',
  })
  if (tables.length === 0)
    return html`<p class="quiet">The tables of this recovery point are not known.</p>!${typed}!${repairFields}`
  const rows = tables.map(
    ({ name, rows, isMissing, marks }) =>
      html`<label class="choice"><input type="checkbox" name="tables[]" value="${name}"!${unquoteKeywords(name) === selected ? ' checked' : ''}><span>${name} !${isMissing ? badge('bad', 'Missing') : ''} !${renderMarkBadges(marks)}</span><span class="quiet">${formatRowCount(rows)} in the backup</span></label>`,
  )
  const hints = [
    isCompared
      ? 'Tables that the live database lacks are marked as missing. '
      : 'The live database did not answer, so missing tables are not marked. ',
    isPointInTime
      ? 'The tables and their rows are those of the latest backup, not of the live database.'
      : 'The rows are those of this backup, not of the live database. If a table is not listed, choose an older recovery point.',
  ]
  const skipLabel =
    'Do not restore the tables that refer to these. This is faster, but rows that were lost by cascade are not found.'
  const skipRelated = checkbox('relatedTables', skipLabel, 'false')
  return html`<label hidden>Filter ${tables.length.toLocaleString('en')} tables<input id="table-filter" type="search" autocomplete="off"></label>
<fieldset class="table-list"><legend class="visually-hidden">Tables to restore</legend>!${rows}</fieldset><p class="quiet hint">${hints}</p>!${repairFields}
<details><summary>More options</summary><div class="scope-fields">!${typed}!${isPointInTime ? '' : skipRelated}</div></details><script src="/table-filter.js" defer></script>`
}
