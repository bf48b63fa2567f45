/** The page of the audit log. It reads the repositories only when it is requested, and does not refresh itself. */
import { formatRecordedName } from '../../core/person-names.ts'
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { z } from 'zod'
import { REPORTED_WORKFLOWS } from '../../contract/run-trace.ts'
import { capitalize } from '../../core/format.ts'
import type { AuditRecord } from '../../core/records/audit-record.ts'
import { listAuditRecords, readChainedRecord } from '../../monitoring/status/audit-records.ts'
import type { AuditEntry } from '../../repository/catalog/audit-log.ts'
import { isManualRun } from '../../monitoring/status/failed-runs.ts'
import type { WebContext } from '../api.ts'
import { reportPagePath } from '../../contract/urls.ts'
import { badge, emptyState, notice, OUTCOME_BADGES, pageHeading, panel, renderTable } from './components.ts'
import { renderPage, sendHtml } from './layout.ts'
import { pageNumber, paginate, parseQuery, withQuery } from './lists.ts'
import { runName } from '../../results/run-name.ts'
import { READS } from '../effects.ts'

const PAGE_SIZE = 25

/** Registers the route of the audit log. */
export function addAuditPage(server: FastifyInstance, { config, services }: WebContext): void {
  server.get('/audit', READS, async ({ query, person }, reply) => {
    const { page } = parseQuery(z.object({ page: pageNumber }), query)
    const { keys, unreachable } = await listAuditRecords(services, config, page * PAGE_SIZE + 1)
    const notices = Object.entries(unreachable).map(([repository, message]) =>
      notice('warn', `The records in ${repository} cannot be read`, html`<p>${message}</p>`),
    )
    const { items, pager } = paginate(keys, page, PAGE_SIZE, (page) => withQuery('/audit', { page }), {
      isPartial: true,
    })
    const entries = await Promise.all(items.map((key) => readChainedRecord(services, key)))
    const table = renderTable('Audit log', ['What', 'Outcome', 'When', 'Who', 'Signature'], entries.map(renderRow))
    const list = keys.length === 0 ? emptyState('No audit records') : table + pager
    const description =
      'Signed records of backups, restores, holds, deletions and failovers. They are stored in the repositories, and outlive the runs.'
    const main = html`!${pageHeading('Audit log', { description })}!${notices}!${panel(undefined, list)}`
    return sendHtml(reply, renderPage({ section: 'audit', title: 'Audit log', person }, main))
  })
}

const text = z.string().optional().catch(undefined)
const tablesSchema = z.object({ first: z.string(), count: z.number() }).optional()
const restoreSchema = z.object({ target: text, server: text, time: text, tables: tablesSchema })
/** The displayed fields of a record's report. Each workflow has its own report, so any field may be absent. */
const reportSchema = z
  .object({
    id: text,
    database: text,
    recoveryPoint: text,
    held: z.boolean().optional().catch(undefined),
    requestedBy: text,
    authentication: text,
    target: text,
    trace: z.object({ restore: restoreSchema }).optional().catch(undefined),
    reason: text,
    message: text,
    actions: z
      .array(z.object({ actor: z.string(), authentication: text, action: z.string(), refused: text }))
      .catch([]),
  })
  .catch({ actions: [] })

function renderRow({ writer, number, record, problem, needsUpgrade }: AuditEntry): string[] {
  const position = html` <small class="quiet">${writer}, record ${number}</small>`
  if (needsUpgrade)
    return [
      html`<b>Record of a newer version</b><small class="quiet">${problem}</small>`,
      '',
      '',
      '',
      badge('warn', 'Upgrade Holdfast') + position,
    ]
  // The content of an invalid record may be forged, so it is not shown.
  if (!record)
    return [
      html`<b>Untrusted record</b><small class="quiet">${problem}</small>`,
      '',
      '',
      '',
      badge('bad', 'Invalid') + position,
    ]
  const { at, workflow: type, subject } = record
  const {
    recoveryPoint,
    id = recoveryPoint,
    database,
    held,
    requestedBy,
    authentication,
    target,
    trace,
    reason,
    message,
    actions,
  } = reportSchema.parse(record.report)
  const hold = held !== undefined && (held ? 'held' : 'released')
  const details = [id ?? database, hold, reason, message, problem && `Warning: ${problem}`].filter(Boolean).join(' · ')
  const time = new Date(at).toLocaleString('en-GB', { dateStyle: 'medium', timeStyle: 'long' })
  const requester = requestedBy
    ? html`${formatRecordedName(requestedBy, authentication)}`
    : html`<span class="quiet">${isManualRun(record) ? 'not recorded' : 'schedule'}</span>`
  const decisions = actions.map(
    ({ actor, authentication, action, refused }) =>
      html` <small class="quiet">${action}: ${formatRecordedName(actor, authentication)}${refused && ' (refused)'}</small>`,
  )
  const name = html`<b>${runName({ type, subject, restore: trace?.restore ?? (type === 'restore' ? { target } : undefined) })}</b>`
  return [
    // Never a link to the run, because Temporal may have dropped it, or a later run may have reused its ID.
    html`!${REPORTED_WORKFLOWS.includes(type) ? html`<a href="${reportPagePath(record.runId)}">!${name}</a>` : name}<small class="quiet">${details}</small>`,
    outcomeBadge(record),
    html`<time datetime="${at}">${time}</time>`,
    html`!${requester}!${decisions}`,
    (problem ? badge('bad', 'Chain broken') : badge('good', 'Valid')) + position,
  ]
}

function outcomeBadge({ outcome }: AuditRecord): string {
  const [, known] =
    Object.entries(OUTCOME_BADGES).find(([name]) => name === (outcome === 'aborted' ? 'cancelled' : outcome)) ?? []
  return known ? badge(...known) : badge('neutral', capitalize(outcome))
}
