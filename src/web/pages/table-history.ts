/** The page that lists the tables of a source, and shows one of them over all recovery points. */
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { sourcePagePath } from '../../contract/urls.ts'
import { formatRowCount, plural } from '../../core/format.ts'
import type { TableShrink } from '../../core/records/schemas.ts'
import { findNewestPoint } from '../../core/points/selection-rules.ts'
import { describeTableLoss, listTableShrinks } from '../../core/retention/table-shrinks.ts'
import { listRecoveryPoints, openPoint } from '../../monitoring/status/list-points.ts'
import { describeTableState, readTableReport } from '../../monitoring/status/table-report.ts'
import type { WebContext } from '../api.ts'
import { emptyState, linkButton, notice, pageHeading, panel, renderTable, renderTime } from './components.ts'
import { renderPage, sendHtml } from './layout.ts'
import { withQuery } from './lists.ts'
import { renderPlot } from './recovery-points.ts'
import { buildTableChoices, renderShrinkBadge } from './restore-tables.ts'

/** Returns the URL of a table's history, or of the list of tables. */
export const tableHistoryUrl = (source: string, table?: string): string =>
  withQuery(`${sourcePagePath(source)}/tables`, { table })

const restoreUrl = (source: string, point: string, table: string) =>
  withQuery(`${sourcePagePath(source)}/restore`, { point, table })

/** Registers the page. `?table=NAME` selects a table. */
export function addTableHistoryPage(server: FastifyInstance, { config, services }: WebContext): void {
  async function renderTableList(source: string): Promise<string> {
    const { points } = await listRecoveryPoints(services, config, source)
    const newest = findNewestPoint(points)
    const content = newest && (await openPoint(services, config, newest)).manifest.content
    if (!content) return panel(undefined, emptyState('No tables are known', 'The newest backup does not record any.'))
    const rows = buildTableChoices(content, undefined, listTableShrinks(points)).tables.map(
      ({ name, rows, shrankFrom }) => [
        html`<a href="${tableHistoryUrl(source, name)}">${name}</a> !${renderShrinkBadge(shrankFrom)}`,
        formatRowCount(rows),
      ],
    )
    return panel('Tables of the newest backup', renderTable('Tables', ['Table', 'Rows'], rows))
  }

  type Request = { Params: { name: string }; Querystring: { table?: string } }
  server.get<Request>('/sources/:name/tables', async ({ params: { name: source }, query, person }, reply) => {
    const report =
      query.table === undefined ? undefined : await readTableReport(services, config, source, String(query.table))
    const title = report ? `History of ${report.table}` : `Tables of ${source}`
    const heading = pageHeading(title, { parent: [source, sourcePagePath(source)] })
    const main = heading + (report ? renderHistory(report) : await renderTableList(source))
    return sendHtml(
      reply,
      renderPage({ title, section: 'sources', at: new Date().toISOString(), person, hasPlots: true }, main),
    )
  })
}

const MAX_LISTED_CHANGES = 100

function renderHistory({ source, table, states, drop }: Awaited<ReturnType<typeof readTableReport>>): string {
  const loss =
    drop &&
    notice('warn', undefined, [
      html`<p>${describeTableLoss(drop)} after the backup of !${renderTime(drop.from.createdAt)}.</p>`,
      linkButton('Restore it from that backup', restoreUrl(source, drop.from.id, table), 'primary'),
    ])

  const series = { label: 'Rows', points: states.map(({ createdAt, rows = 0 }) => ({ createdAt, value: rows })) }
  const plot = renderPlot('Rows', `Rows of ${table} in ${plural(states.length, 'recovery point')}`, 'rows', [series])

  // The plot shows the steady growth. The list has each change, and the state before it.
  const remarks = states.map((state, index) => describeTableState(state, states[index - 1]))
  const rows = states.flatMap(({ id, createdAt, rows }, index) => {
    if (index > 0 && remarks[index]?.length === 0 && remarks[index + 1]?.length === 0) return []
    const taken = html`<b>!${renderTime(createdAt)}</b><small class="quiet">${id}</small>`
    const restore = rows === undefined ? '' : linkButton('Restore', restoreUrl(source, id, table))
    return [
      [taken, rows === undefined ? 'Missing' : formatRowCount(rows), html`${remarks[index]?.join('; ')}`, restore],
    ]
  })
  const changes = renderTable(
    'Changes',
    ['Recovery point', 'Rows', 'Changes', 'Actions'],
    rows.reverse().slice(0, MAX_LISTED_CHANGES),
  )
  return (loss ?? '') + plot + panel('Lost rows and changed columns', changes)
}

/** Renders the tables that have shrunk without an alarm, for the page of their source. */
export function renderTableShrinks(source: string, shrinks: readonly TableShrink[] = []): string {
  const lines = shrinks.map(
    (shrink) =>
      html`<p><a href="${tableHistoryUrl(source, shrink.table)}">${describeTableLoss(shrink)}</a> in the backup of !${renderTime(shrink.at)}. An earlier backup is on hold.</p>`,
  )
  return lines.length === 0 ? '' : notice('info', undefined, lines)
}
