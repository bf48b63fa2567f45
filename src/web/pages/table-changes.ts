/** Renders the shrinks and unusual changes of tables, with links to the restore form that repairs them. */
import { html } from 'ghtml'
import { sourcePagePath } from '../../contract/urls.ts'
import { formatRowCount } from '../../core/format.ts'
import type { PointSummary, TableShrink } from '../../core/records/schemas.ts'
import type { ListedTableChange, TableChange } from '../../core/records/table-activity.ts'
import { listTableChanges } from '../../core/retention/table-changes.ts'
import { listTableShrinks } from '../../core/retention/table-shrinks.ts'
import { actionBar, badge, linkButton, panel, renderTable, renderTime } from './components.ts'
import { withQuery } from './lists.ts'

/** A shrink or an unusual change of one table. */
export type TableMark = TableShrink | ListedTableChange

/** Returns the marks of one source that are neither accepted nor repaired, newest first. */
export const listTableMarks = (points: readonly PointSummary[]): TableMark[] =>
  [...listTableShrinks(points), ...listTableChanges(points)].sort((a, b) => Date.parse(b.at) - Date.parse(a.at))

/** Returns the URL of a table's history, or of the list of tables. */
export const tableHistoryUrl = (source: string, table?: string): string =>
  withQuery(`${sourcePagePath(source)}/tables`, { table })

/** The query of the restore form: a recovery point, a table to select, and `revert` to ask for its columns. */
export type RestoreFormQuery = { point?: string; table?: string; revert?: string }

/** Returns the URL of the restore form. */
export const restoreFormUrl = (source: string, query: RestoreFormQuery): string =>
  withQuery(`${sourcePagePath(source)}/restore`, query)

const isUpdate = (mark: TableShrink | TableChange): boolean => 'kind' in mark && mark.kind === 'updated'

/** The recovery points of a revert depend on its columns, so the restore searches for them. It also searches the WAL. */
const repairUrl = (source: string, mark: TableShrink | TableChange, hasWal: boolean): string =>
  restoreFormUrl(
    source,
    isUpdate(mark)
      ? { table: mark.table, revert: 'true' }
      : { point: hasWal ? undefined : mark.heldId, table: mark.table },
  )

/** Renders a button that opens the restore form, prepared for the repair of a change. */
export const repairButton = (source: string, mark: TableShrink | TableChange, hasWal: boolean): string =>
  linkButton(isUpdate(mark) ? 'Revert the values…' : 'Restore the rows…', repairUrl(source, mark, hasWal))

/** Returns a short label, like `Had 5,069 rows` or `About 62 rows deleted`. */
export const labelTableMark = (mark: TableMark): string =>
  'kind' in mark ? `About ${formatRowCount(mark.rows)} ${mark.kind}` : `Had ${formatRowCount(mark.before)}`

function describeMark(mark: TableMark): string {
  if ('kind' in mark) return `${labelTableMark(mark)}, of ${mark.before.toLocaleString('en')}`
  return mark.isDropped
    ? `Vanished with ${formatRowCount(mark.before)}`
    : `Shrank from ${formatRowCount(mark.before)} to ${mark.after.toLocaleString('en')}`
}

/** Renders the first panel of a source's page. */
export function tableChangesPanel(
  source: string,
  marks: readonly TableMark[],
  { hasWal, newestAt }: { hasWal: boolean; newestAt?: string },
): string {
  const rows = marks.map((mark) => [
    html`<a href="${tableHistoryUrl(source, mark.table)}"><b>${mark.table}</b></a>`,
    html`<a href="${repairUrl(source, mark, hasWal)}">!${badge('warn', describeMark(mark))}</a>`,
    renderTime(mark.at, 'seconds'),
    'isHeld' in mark && !mark.isHeld ? 'Not held' : 'Held',
    actionBar(repairButton(source, mark, hasWal)),
  ])
  const body =
    rows.length === 0
      ? html`<p class="quiet">The backups!${newestAt && html` up to !${renderTime(newestAt, 'seconds')}`} show no lost rows or unusual updates. Later changes are not checked yet.</p>`
      : renderTable('Changed tables', ['Table', 'Change', 'First seen', 'Earlier backup', 'Actions'], rows)
  return panel('Changes in tables', body, linkButton('History of all tables', tableHistoryUrl(source)))
}
