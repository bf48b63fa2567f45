/** The page that lists the tables of a source, and shows one of them over all recovery points. */
import type { FastifyInstance, FastifyReply } from 'fastify'
import { html } from 'ghtml'
import { z } from 'zod'
import { sourcePagePath } from '../../contract/urls.ts'
import { ignoreErrorCodes } from '../../core/errors.ts'
import { formatRowCount, plural } from '../../core/format.ts'
import { findNewestPoint } from '../../core/points/selection-rules.ts'
import { describeTableChange, describeTableDrop } from '../../core/retention/table-changes.ts'
import { listRecoveryPoints, openPoint } from '../../history/list-points.ts'
import { describeTableState, formatActivity, readTableReport } from '../../monitoring/status/table-report.ts'
import { canCause, type Principal } from '../roles.ts'
import { hasSearchableWal } from '../../drivers/registry.ts'
import { searchTableBriefly } from '../search-table.ts'
import { parseQuery } from './lists.ts'
import { renderSearchOffer, renderTransactions } from './table-transactions.ts'
import type { WebContext } from '../api.ts'
import { actionBar, emptyState, linkButton, notice, pageHeading, panel, renderTable, renderTime } from './components.ts'
import { renderPage, sendHtml } from './layout.ts'
import { renderPlot } from './recovery-points.ts'
import { buildTableChoices, renderMarkBadges } from './restore-tables.ts'
import { listTableMarks, repairButton, restoreFormUrl, tableHistoryUrl } from './table-changes.ts'
import { READS } from '../effects.ts'

/**
 * Registers the page, where `?table=NAME` selects a table. A POST to the same address also searches the WAL, and with
 * `further` as much of it as a restore does.
 */
export function addTableHistoryPage(server: FastifyInstance, context: WebContext): void {
  const { config, services } = context

  async function renderUnsearchedTable(source: string, typed: string, person: Principal) {
    const hasWal = hasSearchableWal(config, source)
    // Only the WAL knows a table that is newer than every backup.
    const report = await readTableReport(services, config, source, typed).catch(
      hasWal && canCause(person, 'probes') ? ignoreErrorCodes('NOT_FOUND') : undefined,
    )
    const table = report?.table ?? typed
    const offer = hasWal ? renderSearchOffer(source, table, person) : ''
    const history = report
      ? renderHistory(report, hasWal)
      : panel(undefined, emptyState('No backup records this table', 'Check its name, or search the WAL.'))
    return { title: `History of ${table}`, body: offer + history }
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

  function sendPage(reply: FastifyReply, source: string, person: Principal, { title, body }: PageContent) {
    const at = new Date().toISOString()
    const heading = pageHeading(title, { parent: [source, sourcePagePath(source)] })
    return sendHtml(reply, renderPage({ title, section: 'sources', at, person, hasPlots: true }, heading + body))
  }

  type Request = { Params: { name: string }; Querystring: { table?: string }; Body?: { further?: string } }
  const path = '/sources/:name/tables'
  server.get<Request>(path, READS, async ({ params: { name: source }, query, person }, reply) => {
    const content =
      query.table === undefined
        ? { title: `Tables of ${source}`, body: await renderTableList(source) }
        : await renderUnsearchedTable(source, String(query.table), person)
    return sendPage(reply, source, person, content)
  })

  server.post<Request>(path, { config: { effect: 'probes' } }, async ({ params, query, body, person }, reply) => {
    const { name: source } = params
    const { table } = parseQuery(z.object({ table: z.string() }), query)
    const isFurther = body?.further !== undefined

    // The search ends if its browser leaves.
    const left = new AbortController()
    reply.raw.once('close', () => left.abort())
    const wal = await searchTableBriefly(context, person, { source, table, isFurther }, left.signal)

    const report = await readTableReport(services, config, source, table, wal)
    const form = { person, once: new Date().toISOString() }
    const transactions = wal ? renderTransactions({ ...report, canSearchFurther: !isFurther }, wal, form) : ''
    const history = report.states.length > 0 ? renderHistory(report) : ''
    return sendPage(reply, source, person, { title: `History of ${report.table}`, body: transactions + history })
  })
}

type PageContent = { title: string; body: string }

const MAX_LISTED_CHANGES = 100
const NEWEST_STATES_LISTED = 10

/** Renders the rows of a table over its recovery points, with a button for the repair of each loss. */
export function renderHistory(
  {
    source,
    table,
    states,
    drop,
    wal,
    unusualChanges = [],
  }: Omit<Awaited<ReturnType<typeof readTableReport>>, 'problems'>,
  hasWal = wal !== undefined,
): string {
  const loss =
    drop &&
    notice('warn', undefined, [
      html`<p>After the backup of !${renderTime(drop.from.createdAt, 'seconds')}, ${describeTableDrop(drop)}.</p>`,
      linkButton(
        'Restore it from that backup',
        restoreFormUrl(source, { point: drop.from.id, table }),
        hasWal ? 'second' : 'primary',
      ),
    ])
  const others = unusualChanges
    .filter(({ kind, heldId }) => kind === 'updated' || heldId !== drop?.from.id)
    .map((change) =>
      notice('warn', undefined, [
        html`<p>After the backup of !${renderTime(change.since, 'seconds')}, ${describeTableChange(change)}.</p>`,
        repairButton(source, change, hasWal),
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
