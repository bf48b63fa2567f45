/** Renders the transactions that changed a table the most, each with a button that previews its repair. */
import { html } from 'ghtml'
import {
  describeChange,
  describeSearchRange,
  formatRemarks,
  labelCandidate,
  nameTransactions,
  type TableTransactions,
  type UndoCandidate,
} from '../../contract/undo.ts'
import { capitalize, formatLocalTime, formatRowCount } from '../../core/format.ts'
import { canCause, type Principal } from '../roles.ts'
import { actionBar, badge, panel, renderTable } from './components.ts'
import { type FormContext, postForm, startForm } from './forms.ts'
import { tableHistoryUrl } from './table-changes.ts'

const TITLE = 'Largest transactions'

function renderSearchButton(source: string, table: string, isFurther: boolean): string {
  const label = isFurther ? 'Search further back' : 'Search the WAL'
  const input: Record<string, string> = isFurther ? { further: 'true' } : {}
  return postForm(tableHistoryUrl(source, table), label, input, '', isFurther ? 'second' : 'primary')
}

/** Renders the panel before a search: with the button that starts one, if the user may. */
export const renderSearchOffer = (source: string, table: string, person: Principal): string =>
  panel(
    TITLE,
    canCause(person, 'probes')
      ? [
          html`<p>The WAL shows which transactions changed the most rows. The audit log records the search under your name.</p>`,
          renderSearchButton(source, table, false),
        ]
      : html`<p>An operator can search the WAL for the transactions that changed the most rows.</p>`,
  )

/** Renders the panel. With `canSearchFurther`, it offers a longer search if this one was incomplete. */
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
    const input = { source, tables: JSON.stringify([table]), undo: JSON.stringify(candidate.undo) }
    return [
      html`<b>${formatLocalTime(time, 'seconds')}</b><small class="quiet">${capitalize(nameTransactions(candidate))}</small>`,
      html`<span>${capitalize(describeChange(candidate))}${formatRemarks(candidate)}</span> !${isProposed ? badge('warn', 'Stands out') : ''}`,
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
  const further = renderSearchButton(source, table, true)
  return panel(TITLE, [
    found.candidates.length > 0
      ? renderTable(TITLE, ['Committed', 'Change', 'Actions'], found.candidates.map(renderRow))
      : html`<p>No transaction has changed its rows.</p>`,
    found.proposed === undefined && minutes.length > 0
      ? html`<p>No transaction stands out. These minutes had the most deletions:</p>!${renderTable('Deletions', ['Minute', 'Deleted', 'Transactions'], minutes)}`
      : '',
    html`<p class="quiet">${describeSearchRange(found).join('. ')}.</p>`,
    canSearchFurther && !found.isComplete && canCause(context.person, 'probes') ? further : '',
  ])
}
