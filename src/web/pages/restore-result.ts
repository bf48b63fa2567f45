/** Renders the results of restores to a new instance and of copy-backs, with the forms for the next steps. */
import { html } from 'ghtml'
import type { CopyBackResult, LostDependents, RecoveryReport, RestoreReport } from '../../contract/results.ts'
import { capitalize, formatShortList, formatStopPosition, plural } from '../../core/format.ts'
import { formatConnectCommand } from '../../core/shell.ts'
import type { RunDescription } from '../../temporal/runs/describe.ts'
import { bulletList, figureList, notice, panel, paragraphs, renderTextTable, renderTime } from './components.ts'
import {
  checkbox,
  type FormContext,
  inputField,
  optionalCredentials,
  postForm,
  selectField,
  startForm,
} from './forms.ts'
import { renderConnectCommand, renderDestinationNote, renderInstanceActions, WAITING_NOTE } from './instances.ts'
import {
  describeUnknownRows,
  hasPreview,
  listPreviewRemarks,
  listPreviewTriggers,
  listTablesToCopyBack,
  nameSample,
  type SampleRows,
  tabulatePreview,
} from '../../contract/table-preview.ts'
import { describeCandidate, nameTransactions } from '../../contract/undo.ts'
import { canReadRows } from '../roles.ts'
import { tableHistoryUrl } from './table-changes.ts'

type InstanceReport = RestoreReport | RecoveryReport

/**
 * Renders what a user can do after a run that created or used a restored instance. Returns an empty string for all
 * other runs.
 */
export function renderRestoreResult(
  { workflowId, type, input = {}, result, samples }: RunDescription,
  context: FormContext,
): string {
  if (result === undefined) return ''
  if (type === 'copyBack')
    return [
      ...(samples ?? []).map(renderRows),
      renderSamples(result as CopyBackResult, samples, context),
      (result as CopyBackResult).scriptPath ? renderScriptDownload(workflowId, context) : '',
      renderCopyBackResult(result as CopyBackResult, input, context),
    ].join('')
  const report = result as InstanceReport
  if (type !== 'pointInTimeRecovery' && (type !== 'restore' || report.target !== 'new-instance')) return ''
  return (
    renderPreview(report, input, samples) +
    renderCopyBackOffer(report, input, context) +
    renderSamples(report, samples, context) +
    renderInstanceReport(report, context)
  )
}

/** Renders what a copy-back would change. The notes belong here, because they say which recovery point was chosen. */
function renderPreview(report: InstanceReport, input: RunInput, samples: RunDescription['samples']): string {
  const { source, tables = [], notes = [], undo } = report
  const [first] = tables.filter(hasPreview)
  if (!first) return tables.length > 0 && notes.length > 0 ? notice('info', undefined, paragraphs(notes)) : ''
  const remarks = listPreviewRemarks(tables)
  const searched = tables.find(({ name }) => name === undo?.table) ?? first
  const history = html`<p><a href="${tableHistoryUrl(source, searched.name)}">Choose another ${undo ? 'transaction' : 'backup'} of ${searched.name}</a></p>`
  return [
    undo ? notice('info', undefined, html`<p><b>${describeCandidate(undo)}.</b></p>`) : '',
    panel('What a copy-back changes', renderTextTable('Rows', tabulatePreview(tables, report))),
    remarks.length > 0 ? notice('warn', undefined, bulletList(remarks)) : '',
    notice('info', undefined, [
      input['where'] === undefined ? '' : html`<p>Condition: <code>${String(input['where'])}</code></p>`,
      paragraphs([...notes, ...describeUnknownRows(report, listTablesToCopyBack(tables).length === 0)]),
      history,
    ]),
    ...(samples ?? []).filter(isConflicts).map(renderRows),
  ].join('')
}

const isConflicts = ({ kind }: SampleRows): boolean => kind === 'conflicts'

/** The number of conflicts that are visible without a click, so that the forms stay near. */
const OPEN_ROWS = 10

function renderRows(sample: SampleRows): string {
  const { columns, rows, file } = sample
  const title = capitalize(nameSample(sample))
  const rest = renderTextTable(`More ${nameSample(sample)}`, [columns, ...rows.slice(OPEN_ROWS)])
  return panel(title, [
    renderTextTable(title, [columns, ...rows.slice(0, OPEN_ROWS)]),
    rows.length > OPEN_ROWS
      ? html`<details><summary>Show ${plural(rows.length - OPEN_ROWS, 'more line')}</summary>!${rest}</details>`
      : '',
    file ? html`<p>The worker has the complete list in <code>${file}</code>.</p>` : '',
  ])
}

/** Renders the sample rows, or says why this user sees neither samples nor conflicts. */
function renderSamples(
  { samplesDir }: { samplesDir?: string },
  samples: RunDescription['samples'],
  { person }: FormContext,
): string {
  if (samples) return samples.flatMap((sample) => (isConflicts(sample) ? [] : renderRows(sample))).join('')
  const unavailable = canReadRows(person)
    ? 'The sample rows and conflicts are gone, or are on the disk of another host.'
    : 'Only an admin can see sample rows and conflicts.'
  return samplesDir ? html`<p class="quiet">${unavailable}</p>` : ''
}

function renderInstanceReport(report: InstanceReport, context: FormContext): string {
  const { source, instance, host, repository, expiresAt, destination } = report
  const figures: [string, string][] = [
    ['Instance', html`<a href="/instances">${instance}</a>`],
    [
      'Recovery point',
      report.undo
        ? html`The state before ${nameTransactions(report.undo)}`
        : html`<code>${'base' in report ? report.base : report.id}</code>!${repository && html` <span class="quiet">in ${repository}</span>`}`,
    ],
  ]
  if (report.partialTables) figures.push(['Loaded only in part', html`${formatShortList(report.partialTables)}`])
  if (report.stoppedAt) figures.push(['Recovered to', html`${formatStopPosition(report.stoppedAt)}`])
  if (expiresAt && !destination) figures.push(['Expires unless it is kept', renderTime(expiresAt)])
  return panel('Restored instance', [
    figureList(figures),
    report.isServerStopped ? WAITING_NOTE : renderConnectCommand(formatConnectCommand(report), host),
    renderDestinationNote(destination),
    renderInstanceActions(
      { source, instance, host, expiresAt, destination, state: report.isServerStopped ? 'waiting' : undefined },
      context,
    ),
  ])
}

type RunInput = Record<string, unknown>

/**
 * Returns the hidden fields of a copy-back form. The reason and the credentials carry over from the run that is
 * displayed.
 */
const buildCopyBackInput = (
  { source, instance }: { source: string; instance: string },
  { reason = '', credentials }: RunInput,
) => ({
  source,
  instance,
  reason: String(reason),
  ...(typeof credentials === 'string' && { credentials }),
})

/**
 * Renders the form that copies restored tables into the live database, with everything that was lost with them
 * selected.
 */
function renderCopyBackOffer(report: InstanceReport, input: RunInput, context: FormContext): string {
  const tables = (report.tables ?? []).filter(hasPreview)
  if (tables.length === 0) return ''
  const offered = listTablesToCopyBack(tables)
  const choices = tables
    .filter(({ isUnchanged }) => !isUnchanged)
    .map(({ name, isLeftOut, isUnconnected }) => {
      const mark = isLeftOut
        ? 'only got new rows, which are removed if you select it'
        : isUnconnected && 'no foreign key connects it'
      return renderOffer(
        'tables[]',
        name,
        html`<b>${name}</b>!${mark && html` <span class="quiet">${mark}</span>`}`,
        '',
        !isLeftOut,
      )
    })
  const triggers = listPreviewTriggers(tables).join(', ')
  if (triggers) choices.push(checkbox('triggers', `Do not fire these triggers: ${triggers}`, 'false'))
  if (report.dependents) {
    const title = html`<b>Recreate ${plural(report.dependents.length, 'dependent object')}</b> <span class="quiet">with their owners and privileges</span>`
    choices.push(renderOffer('dependents', 'with', title, renderDependents(report)))
  }
  if (canReadRows(context.person) && !report.dependents)
    choices.push(checkbox('sql', 'Change nothing, and write the repair as a script for psql', 'true'))
  const hidden = buildCopyBackInput(report, input)
  const login = optionalCredentials(report.source)
  const form = startForm(
    context,
    'copyBack',
    'Copy back to the live database',
    { ...hidden, review: 'true', ...(report.revert && { revert: JSON.stringify(report.revert) }) },
    choices.join('') + login,
  )
  const names = tables.map(({ name }) => [name, name] as const)
  const newTableFields =
    selectField('tables[]', 'Table', names) +
    inputField('into', 'New table', { required: true, hint: 'Like orders_before.' })
  const newTable = report.partialTables
    ? renderAllRowsForm(report, input, context)
    : startForm(context, 'copyBack', 'Create the new table', hidden, newTableFields, 'second')
  return panel('Copy back', [
    offered.length === 0
      ? html`<p>There is nothing to copy back.</p>`
      : form || html`<fieldset class="offers" disabled>!${choices}</fieldset>`,
    newTable && html`<details><summary>Or copy all rows of one table into a new table</summary>!${newTable}</details>`,
  ])
}

/** Renders the form that repeats a table restore, and loads the rows that the live tables still have too. */
function renderAllRowsForm(report: InstanceReport, { tables, reason = '' }: RunInput, context: FormContext): string {
  const recoveryPoint = 'base' in report ? report.base : report.id
  const request = {
    source: report.source,
    ...(report.undo ? { undo: JSON.stringify(report.undo.undo) } : { recoveryPoint }),
    ...(tables !== undefined && { tables: JSON.stringify(tables) }),
    reason: String(reason),
    allRows: 'true',
  }
  const explanation = html`<p>This instance has only the rows that the repair needs.</p>`
  return startForm(context, 'restore', 'Restore all rows first', request, explanation, 'second')
}

const renderOffer = (name: string, value: string, title: string, details: string, isChecked = true): string =>
  html`<div class="offer"><label class="choice"><input type="checkbox" name="${name}" value="${value}"${isChecked ? ' checked' : ''}><span>!${title}</span></label>!${details}</div>`

const renderDependents = ({ dependents = [], dependentsSql }: LostDependents): string =>
  html`!${bulletList(dependents)}<details><summary>Show their SQL</summary><pre>${dependentsSql}</pre></details>`

const renderScriptDownload = (workflowId: string, { person }: FormContext): string =>
  panel('The repair as SQL', [
    html`<p>The script has restored rows in plain text, and takes no safety backup. Run it as the owner of the tables, with <code>psql -X -f</code>.</p>`,
    canReadRows(person)
      ? postForm(`/runs/${encodeURIComponent(workflowId)}/script`, 'Download the script', {}, '', 'primary')
      : html`<p class="quiet">Only an admin can download it.</p>`,
  ])

function renderCopyBackResult(result: CopyBackResult, input: RunInput, context: FormContext): string {
  const { source, instance, relatedTables, dependents } = result
  const hidden = buildCopyBackInput(result, input)
  const sections = [...(result.notes ?? []), ...describeUnknownRows(result)].map((sentence) =>
    notice('info', undefined, paragraphs([sentence])),
  )
  if (relatedTables) {
    const form = startForm(context, 'copyBack', 'Copy back these tables too', {
      ...hidden,
      tables: JSON.stringify(relatedTables),
      review: 'true',
    })
    sections.push(panel('Tables that lost rows by cascade', [bulletList(relatedTables), form]))
  }
  if (dependents) {
    const form = startForm(context, 'copyBack', 'Recreate them', {
      ...hidden,
      tables: JSON.stringify(input['tables']),
      dependents: 'only',
      review: 'true',
    })
    sections.push(panel('Dependent objects that are still missing', [renderDependents(result), form]))
  }
  if (result.isInstanceRemoved) return sections.join('') + html`<p class="quiet">The restored instance was removed.</p>`
  const instanceNote = html`<p>The instance <a href="/instances">${instance}</a> stays until it expires or is discarded.</p>`
  return (
    sections.join('') + panel('Restored instance', [instanceNote, renderInstanceActions({ source, instance }, context)])
  )
}
