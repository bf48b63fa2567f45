/**
 * The list of past drills and recoveries, and the report of each. Both come from the audit log, so they outlive
 * Temporal's history.
 */
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify'
import { html } from 'ghtml'
import { z } from 'zod'
import { formatSeconds } from '../../core/measurement.ts'
import { formatRecordedName } from '../../core/person-names.ts'
import { type LocatedRecord, listRecoveryRecords, readAuditRecords } from '../../monitoring/status/audit-records.ts'
import type { Report } from '../../monitoring/reports/document.ts'
import { parsePeriod } from '../../monitoring/reports/period.ts'
import { toRecordedRun } from '../../monitoring/reports/find-run.ts'
import { REPORT_FORMATS } from '../../monitoring/reports/formats.ts'
import { renderArticle } from '../../monitoring/reports/render-html.ts'
import { readRunReport, VERDICT_LABELS } from '../../monitoring/reports/run-document.ts'
import { buildRunReport } from '../../monitoring/reports/run-report.ts'
import type { WebContext } from '../api.ts'
import { reportPagePath } from '../../contract/urls.ts'
import {
  actionBar,
  badge,
  commandSnippet,
  emptyState,
  linkButton,
  notice,
  pageHeading,
  panel,
  renderTable,
} from './components.ts'
import { inputField } from './forms.ts'
import { renderPage, sendHtml } from './layout.ts'
import { filterForm, pageNumber, paginate, parseQuery, withQuery } from './lists.ts'
import { READS } from '../effects.ts'

const PAGE_SIZE = 25
const PERIOD_PATH = '/yearly-report'
const DOWNLOADS = { html: 'HTML', markdown: 'Markdown', json: 'JSON' } as const

/** Registers the routes of the list of reports, of one report and of the yearly report. */
export function addReportPages(server: FastifyInstance, { config, services }: WebContext): void {
  server.get('/reports', READS, async ({ query, person }, reply) => {
    const { page, type } = parseQuery(z.object({ page: pageNumber, type: z.literal('drill').optional() }), query)
    const { keys, unreachable } = await listRecoveryRecords(services, config, type)
    const { items, pager } = paginate(keys, page, PAGE_SIZE, (page) => withQuery('/reports', { type, page }))
    const rows = (await Array.fromAsync(readAuditRecords(services, items))).map(renderRow)
    const notices = Object.entries(unreachable).map(([repository, message]) =>
      notice('warn', `The records in ${repository} cannot be read`, html`<p>${message}</p>`),
    )
    const hint = html`To test a restore: !${commandSnippet('holdfast drill run --scope restore <source>')}`
    const table = renderTable('Reports', ['Run', 'Verdict', 'Ended', 'Duration', 'Requested by'], rows)
    const heading = pageHeading(type ? 'Reports of drills' : 'Reports', {
      description: 'What each drill, restore and failover did, whether it met its objectives, and what to fix.',
      actions: [
        type ? linkButton('Show all', '/reports') : linkButton('Only drills', '/reports?type=drill'),
        linkButton('Yearly report', PERIOD_PATH),
      ],
    })
    const main = html`!${heading}!${notices}!${panel(undefined, keys.length === 0 ? emptyState('No reports yet', hint) : table + pager)}`
    return sendHtml(reply, renderPage({ section: 'reports', title: 'Reports', person }, main))
  })

  server.get<{ Params: { run: string } }>('/reports/:run', READS, async (request, reply) => {
    const report = await readRunReport(services, config, request.params.run)
    const { runId, workflow, startedAt, title } = report.data
    const name = `${workflow}-${startedAt.slice(0, 10)}-${runId.slice(-12)}`
    return sendReport(request, reply, {
      report,
      title,
      name,
      getUrl: (format) => withQuery(reportPagePath(runId), { format }),
    })
  })

  // The limit is low, because each request reads and verifies the audit log.
  server.get(PERIOD_PATH, { config: { effect: 'reads', rateLimit: { max: 10 } } }, async (request, reply) => {
    const [today, yearAgo] = [0, 364].map((days) => new Date(Date.now() - days * 86_400_000).toISOString().slice(0, 10))
    const date = z.iso.date().optional()
    const { since = yearAgo, until = today } = parseQuery(z.object({ since: date, until: date }), request.query)
    const { buildPeriodReport } = await import('../../monitoring/reports/period-report.ts')
    const report = await buildPeriodReport(services, config, parsePeriod({ since, until }))
    const dates = [
      inputField('since', 'From', { type: 'date', value: since }),
      inputField('until', 'To', { type: 'date', value: until }),
    ]
    const form = html`<div class="no-print">!${filterForm(PERIOD_PATH, dates, false)}</div>`
    const getUrl = (format: string) => withQuery(PERIOD_PATH, { since, until, format })
    return sendReport(request, reply, {
      report,
      title: report.document.title,
      name: `backups-${since}-to-${until}`,
      getUrl,
      form,
    })
  })
}

interface ReportView {
  report: Report
  title: string
  /** The name of a downloaded file, without its extension. */
  name: string
  getUrl(format: string): string
  /** HTML to show above the report. */
  form?: string
}

/** Sends a report as a page or, with the query parameter `format`, as a download. */
function sendReport(
  { query, person }: FastifyRequest,
  reply: FastifyReply,
  { report, title, name, getUrl, form }: ReportView,
) {
  const { format } = parseQuery(z.object({ format: z.enum(['html', 'markdown', 'json']).optional() }), query)
  if (format) {
    const { extension, mediaType, render } = REPORT_FORMATS[format]
    reply.header('content-disposition', `attachment; filename="${name.replace(/[^\w-]/g, '')}${extension}"`)
    return reply.type(`${mediaType}; charset=utf-8`).send(render(report))
  }
  const links = Object.entries(DOWNLOADS).map(([format, label]) => linkButton(label, getUrl(format)))
  const downloads = actionBar([html`<span class="quiet">Download</span>`, ...links])
  const main = html`<div class="page-heading no-print"><a href="/reports">Reports</a>!${downloads}</div>!${form}<div class="paper">!${renderArticle(report.document)}</div>`
  return sendHtml(reply, renderPage({ section: 'reports', title, person }, main))
}

function renderRow({ record, problem, repository }: LocatedRecord): string[] {
  // The content of an invalid record may be forged, so it is not shown.
  if (!record)
    return [html`<b>Untrusted record</b><small class="quiet">${problem}</small>`, badge('bad', 'Invalid'), '', '', '']
  const run = toRecordedRun(record, repository)
  const { runId, title, verdict, drill, reason, endedAt, seconds, requestedBy, authentication, schedule } =
    buildRunReport(run)
  const details = [drill?.name, run.trace.parentRunId && 'part of another run', reason].filter(Boolean).join(' · ')
  return [
    html`<a href="${reportPagePath(runId)}">${title}</a><small class="quiet">${details}</small>`,
    badge(...VERDICT_LABELS[verdict]),
    html`<time datetime="${endedAt}">${new Date(endedAt).toLocaleString('en-GB', { dateStyle: 'medium', timeStyle: 'long' })}</time>`,
    formatSeconds(seconds),
    schedule
      ? html`<span class="quiet">schedule</span>`
      : html`${requestedBy ? formatRecordedName(requestedBy, authentication) : ''}`,
  ]
}
