/** Renders the transactions that changed a table the most, each with a button that previews its repair. */
import { html } from 'ghtml'
import {
  describeChange,
  describeSearchRange,
  labelCandidate,
  type TableTransactions,
  type UndoCandidate,
} from '../../contract/undo.ts'
import { capitalize, formatLocalTime, formatRowCount } from '../../core/format.ts'
import { actionBar, badge, panel, renderTable } from './components.ts'
import { type FormContext, startForm } from './forms.ts'
import { tableHistoryUrl } from './table-changes.ts'

const TITLE = 'Largest transactions'

/** Renders the panel. With `canSearchFurther`, it links to a longer search if this one was incomplete. */
export function renderTransactions(
  { source, table, canSearchFurther }: { source: string; table: string; canSearchFurther: boolean },
  found: TableTransactions,
  context: FormContext,
): string {
  if (found.problem !== undefined) {
    const form = startForm(context, 'restore', 'Find the mistake', { source, tables: JSON.stringify([table]) })
    return panel(TITLE, [html`<p>${found.problem}.</p>`, form])
  }

  const renderRow = (candidate: UndoCandidate) => {
    const { xid, time } = candidate
    const label = labelCandidate(candidate)
    const isProposed = xid === found.proposed
    const input = { source, tables: JSON.stringify([table]), undo: String(xid) }
    return [
      html`<b>${formatLocalTime(time, 'seconds')}</b><small class="quiet">Transaction ${xid}</small>`,
      html`<span>${capitalize(describeChange(candidate))}${label && ` (${label})`}</span> !${isProposed ? badge('warn', 'Stands out') : ''}`,
      label === 'maintenance'
        ? ''
        : actionBar(startForm(context, 'restore', 'Preview the undo', input, '', isProposed ? 'primary' : 'second')),
    ]
  }
  const minutes = found.minutes.map(({ minute, rows, transactions }) => [
    formatLocalTime(minute),
    formatRowCount(rows),
    transactions.toLocaleString('en'),
  ])
  const further = html`<a href="${tableHistoryUrl(source, table)}&amp;further">Search further back</a>`
  return panel(TITLE, [
    found.candidates.length > 0
      ? renderTable(TITLE, ['Committed', 'Change', 'Actions'], found.candidates.map(renderRow))
      : html`<p>No transaction has deleted or updated its rows.</p>`,
    found.proposed === undefined && minutes.length > 0
      ? html`<p>No transaction stands out. These minutes had the most deletions:</p>!${renderTable('Deletions', ['Minute', 'Deleted', 'Transactions'], minutes)}`
      : '',
    html`<p class="quiet">${describeSearchRange(found).join('. ')}. !${canSearchFurther && !found.isComplete ? further : ''}</p>`,
  ])
}
