/** The page that lists the tables of a source, and shows one of them over all recovery points. */
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { sourcePagePath } from '../../contract/urls.ts'
import { formatRowCount, plural } from '../../core/format.ts'
import { findNewestPoint } from '../../core/points/selection-rules.ts'
import { describeTableChange, describeTableDrop } from '../../core/retention/table-changes.ts'
import { listRecoveryPoints, openPoint } from '../../monitoring/status/list-points.ts'
import { describeTableState, formatActivity, readTableReport } from '../../monitoring/status/table-report.ts'
import { searchTableBriefly } from '../search-table.ts'
import type { FormContext } from './forms.ts'
import { renderTransactions } from './table-transactions.ts'
import type { WebContext } from '../api.ts'
import { actionBar, emptyState, linkButton, notice, pageHeading, panel, renderTable, renderTime } from './components.ts'
import { renderPage, sendHtml } from './layout.ts'
import { renderPlot } from './recovery-points.ts'
import { buildTableChoices, renderMarkBadges } from './restore-tables.ts'
import { listTableMarks, repairButton, restoreFormUrl, tableHistoryUrl } from './table-changes.ts'

/** Registers the page. `?table=NAME` selects a table, and `?further` searches as much WAL as a restore does. */
export function addTableHistoryPage(server: FastifyInstance, context: WebContext): void {
  const { config, services } = context

  /** The search ends if its browser leaves. */
  async function renderTablePage(
    source: string,
    typed: string,
    isFurther: boolean,
    { signal, ...form }: FormContext & { signal: AbortSignal },
  ) {
    const wal = await searchTableBriefly(context, { source, table: typed, isFurther }, signal)
    const report = await readTableReport(services, config, source, typed, wal)
    const transactions = wal ? renderTransactions({ ...report, canSearchFurther: !isFurther }, wal, form) : ''
    return {
      title: `History of ${report.table}`,
      body: transactions + (report.states.length > 0 ? renderHistory(report) : ''),
    }
  }

  async function renderTableList(source: string): Promise<string> {
    const { points } = await listRecoveryPoints(services, config, source)
    const newest = findNewestPoint(points)
    const content = newest && (await openPoint(services, config, newest)).manifest.content
    if (!content) return panel(undefined, emptyState('No tables are known', 'The newest backup does not record any.'))
    const rows = buildTableChoices(content, undefined, listTableMarks(points)).tables.map(({ name, rows, marks }) => [
      html`<a href="${tableHistoryUrl(source, name)}">${name}</a> !${renderMarkBadges(marks)}`,
      formatRowCount(rows),
    ])
    return panel('Tables of the newest backup', renderTable('Tables', ['Table', 'Rows'], rows))
  }

  type Request = { Params: { name: string }; Querystring: { table?: string; further?: string } }
  server.get<Request>('/sources/:name/tables', async ({ params: { name: source }, query, person }, reply) => {
    const at = new Date().toISOString()
    const left = new AbortController()
    reply.raw.once('close', () => left.abort())
    const { title, body } =
      query.table === undefined
        ? { title: `Tables of ${source}`, body: await renderTableList(source) }
        : await renderTablePage(source, String(query.table), query.further !== undefined, {
            person,
            once: at,
            signal: left.signal,
          })
    const heading = pageHeading(title, { parent: [source, sourcePagePath(source)] })
    return sendHtml(reply, renderPage({ title, section: 'sources', at, person, hasPlots: true }, heading + body))
  })
}

const MAX_LISTED_CHANGES = 100
const NEWEST_STATES_LISTED = 10

/** Renders the rows of a table over its recovery points, with a button for the repair of each loss. */
export function renderHistory({
  source,
  table,
  states,
  drop,
  wal,
  unusualChanges = [],
}: Omit<Awaited<ReturnType<typeof readTableReport>>, 'problems'>): string {
  const loss =
    drop &&
    notice('warn', undefined, [
      html`<p>After the backup of !${renderTime(drop.from.createdAt, 'seconds')}, ${describeTableDrop(drop)}.</p>`,
      linkButton(
        'Restore it from that backup',
        restoreFormUrl(source, { point: drop.from.id, table }),
        wal ? 'second' : 'primary',
      ),
    ])
  const others = unusualChanges
    .filter(({ kind, heldId }) => kind === 'updated' || heldId !== drop?.from.id)
    .map((change) =>
      notice('warn', undefined, [
        html`<p>After the backup of !${renderTime(change.since, 'seconds')}, ${describeTableChange(change)}.</p>`,
        repairButton(source, change, wal !== undefined),
      ]),
    )

  const series = { label: 'Rows', points: states.map(({ createdAt, rows = 0 }) => ({ createdAt, value: rows })) }
  const plot = renderPlot('Rows', `Rows of ${table} in ${plural(states.length, 'recovery point')}`, 'rows', [series])

  // The plot shows the steady growth. The list has the newest states, each remarkable change, and the state before it.
  const remarks = states.map((state, index) => describeTableState(state, states[index - 1], unusualChanges))
  const rows = states.flatMap((state, index) => {
    const { id, createdAt, rows } = state
    const isOld = index < states.length - NEWEST_STATES_LISTED
    if (index > 0 && isOld && remarks[index]?.length === 0 && remarks[index + 1]?.length === 0) return []
    const taken = html`<b>!${renderTime(createdAt, 'seconds')}</b><small class="quiet">${id}</small>`
    const restore = rows === undefined ? '' : linkButton('Restore', restoreFormUrl(source, { point: id, table }))
    return [
      [
        taken,
        rows === undefined ? 'Missing' : formatRowCount(rows),
        ...formatActivity(state),
        html`${remarks[index]?.join('; ')}`,
        actionBar(restore),
      ],
    ]
  })
  const changes = renderTable(
    'Changes',
    ['Recovery point', 'Rows', 'Inserted', 'Updated', 'Deleted', 'Changes', 'Actions'],
    rows.reverse().slice(0, MAX_LISTED_CHANGES),
  )
  const legend = html`<p class="quiet">Inserted, updated and deleted rows are approximate, and counted since the previous recovery point. A question mark means that PostgreSQL's statistics do not cover that time.</p>`
  return (loss ?? '') + others.join('') + plot + panel('Changes of rows and columns', [changes, legend])
}
