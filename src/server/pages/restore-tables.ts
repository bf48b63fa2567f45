/** Lists the tables of a recovery point for the restore form, and marks the tables that the live database lacks. */
import { setTimeout as delay } from 'node:timers/promises'
import { html } from 'ghtml'
import type { DatabaseContent } from '../../core/records.ts'
import { queryColumn, withClient } from '../../postgres/client.ts'
import { openPoint } from '../../status/list-points.ts'
import type { WebContext } from '../api.ts'
import { badge } from './components.ts'
import { checkbox, inputField } from './forms.ts'

/** The tables that the restore form offers. */
export interface TableChoices {
  /** Missing tables come first. Empty if the recovery point has no inventory. */
  tables: { name: string; rows: number; isMissing: boolean }[]
  /** False if the live database did not answer, so that no table is marked as missing. */
  isCompared: boolean
}

/** The time for which the page waits for the live database, which may be down. */
const LIVE_TIMEOUT_MS = 3_000
const LIVE_TABLES_SQL = `select oid::regclass::text from pg_class where relkind in ('r', 'p', 'm')`

/** Reads the tables of a recovery point from its manifest, and their existence from the live catalog. Locks no table, and never throws. */
export async function readTableChoices({ services, config }: WebContext, point: { source: string; id: string }): Promise<TableChoices> {
  const listLiveTables = async () => {
    const connection = await services.liveConnection(point.source)
    return withClient(connection, { signal: AbortSignal.timeout(LIVE_TIMEOUT_MS) }, (live) => queryColumn(live, LIVE_TABLES_SQL))
  }
  const [opened, liveTables] = await Promise.all([
    openPoint(services, config, point).catch(() => undefined),
    Promise.race([listLiveTables(), delay(LIVE_TIMEOUT_MS, undefined, { ref: false })]).catch(() => undefined),
  ])
  return buildTableChoices(opened?.manifest.content ?? { tables: {} }, liveTables)
}

/** Lists the tables of an inventory, including partitioned tables with the total rows of their partitions. */
export function buildTableChoices(
  { tables, partitionParents = {} }: Pick<DatabaseContent, 'tables' | 'partitionParents'>,
  liveTables: readonly string[] | undefined,
): TableChoices {
  const rowCounts = new Map<string, number>()
  for (const [table, { rows }] of Object.entries(tables))
    for (let name: string | undefined = table; name !== undefined; name = partitionParents[name])
      rowCounts.set(name, (rowCounts.get(name) ?? 0) + rows)
  const live = liveTables && new Set(liveTables)
  const all = [...rowCounts].map(([name, rows]) => ({ name, rows, isMissing: live?.has(name) === false }))
  all.sort((a, b) => Number(b.isMissing) - Number(a.isMissing) || (a.name < b.name ? -1 : 1))
  return { tables: all, isCompared: live !== undefined }
}

/** Formats a number of rows with thousands separators. */
export const formatRowCount = (rows: number): string => `${rows.toLocaleString('en')} ${rows === 1 ? 'row' : 'rows'}`

/** Renders a checkbox for each table. Names can also be typed, because the inventory of a physical backup lacks partitioned tables. */
export function renderTablePicker({ tables, isCompared }: TableChoices, isPointInTime: boolean): string {
  const typed = inputField('tables[]', tables.length === 0 ? 'Table names' : 'Other tables', {
    hint: 'Names like public.orders, separated by commas.',
  })
  if (tables.length === 0) return html`<p class="quiet">The tables of this recovery point are not known.</p>!${typed}`
  const rows = tables.map(
    ({ name, rows, isMissing }) =>
      html`<label class="choice"><input type="checkbox" name="tables[]" value="${name}"><span>${name} !${isMissing ? badge('bad', 'Missing') : ''}</span><span class="quiet">${formatRowCount(rows)}</span></label>`,
  )
  const hints = [
    isCompared
      ? 'Tables that the live database lacks are marked as missing. '
      : 'The live database did not answer, so missing tables are not marked. ',
    isPointInTime ? 'This list is from the latest backup.' : 'If a table is not listed, choose an older recovery point.',
  ]
  const skipLabel = 'Do not restore the tables that refer to these. This is faster, but rows that were lost by cascade are not found.'
  const skipRelated = checkbox('relatedTables', skipLabel, 'false')
  return html`<label hidden>Filter ${tables.length.toLocaleString('en')} tables<input id="table-filter" type="search" autocomplete="off"></label>
<fieldset class="table-list"><legend class="visually-hidden">Tables to restore</legend>!${rows}</fieldset><p class="quiet hint">${hints}</p>
<details><summary>More options</summary><div class="scope-fields">!${typed}!${isPointInTime ? '' : skipRelated}</div></details><script src="/table-filter.js" defer></script>`
}
