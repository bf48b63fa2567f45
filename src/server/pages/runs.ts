/** The list of runs, as a page with filters and as a panel on other pages. */
import type { Client } from '@temporalio/client'
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { z } from 'zod'
import type { Config } from '../../config/schema.ts'
import { SEARCH_ATTRIBUTES } from '../../contract/search-attributes.ts'
import { formatTimeSpan } from '../../core/format.ts'
import type { Overview } from '../../status/health.ts'
import { FREQUENT_TYPES, listRuns, typesQuery, VISIBLE_TYPES } from '../../status/read-temporal.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import { runName } from '../../temporal/runs/format.ts'
import type { WebContext } from '../api.ts'
import { getEventsUrl } from '../live-updates.ts'
import { runPagePath } from '../urls.ts'
import { badge, emptyState, OUTCOME_BADGES, pageHeading, panel, renderTable, renderTime } from './components.ts'
import { selectField } from './forms.ts'
import { renderPage, sendHtml } from './layout.ts'
import { filterForm, nameSchema, pageNumber, pager, parseQuery, withQuery } from './lists.ts'

const PAGE_SIZE = 25
const MAX_RUNS_IN_PANEL = 8
type Outcome = RunListing['outcome']
const statusIn = (...statuses: string[]) => statuses.map((status) => `ExecutionStatus = '${status}'`).join(' OR ')
const FAILED = `${statusIn('Failed', 'TimedOut')} OR ${SEARCH_ATTRIBUTES.outcome.name} = 'failed'`
const DEGRADED = `${SEARCH_ATTRIBUTES.outcome.name} = 'degraded'`

/** A Temporal list filter for each outcome. A filter may also match other outcomes, so its results are filtered again. */
const OUTCOME_QUERIES: Record<Outcome | 'problem', string> = {
  running: statusIn('Running'),
  waiting: statusIn('Running'),
  success: statusIn('Completed'),
  degraded: DEGRADED,
  failed: FAILED,
  problem: `${FAILED} OR ${DEGRADED}`,
  cancelled: statusIn('Failed', 'Canceled', 'Terminated'),
  skipped: `${SEARCH_ATTRIBUTES.outcome.name} = 'skipped'`,
}

/** No value can contain a quote, which prevents injection into the Temporal query. `source` may also name a set or failover group. */
const filterSchema = z.object({
  outcome: z.enum(Object.keys(OUTCOME_QUERIES) as (keyof typeof OUTCOME_QUERIES)[]).optional(),
  type: z.enum(VISIBLE_TYPES).optional(),
  source: nameSchema.optional(),
})
type RunFilter = z.infer<typeof filterSchema>

/** Registers the route of the list of runs. */
export function addRunsPage(server: FastifyInstance, { client, config, state }: WebContext): void {
  server.get('/runs', async ({ query, person }, reply) => {
    const { page, ...filter } = parseQuery(filterSchema.extend({ page: pageNumber }), query)
    const start = (page - 1) * PAGE_SIZE
    const [overview, found] = await Promise.all([state.read(), findRuns(await client(), filter, start + PAGE_SIZE + 1)])
    const runs = found.slice(start, start + PAGE_SIZE)
    const links = {
      newer: page > 1 && withQuery('/runs', { ...filter, page: page - 1 }),
      older: found.length > start + PAGE_SIZE && withQuery('/runs', { ...filter, page: page + 1 }),
    }
    const description = html`Temporal keeps runs for a limited time. Older runs are in the <a href="/audit">audit log</a>.`
    const list = runs.length === 0 ? emptyState('No runs found') : runTable('Runs', runs, Date.now())
    const main = html`!${pageHeading('Runs', { description })}!${renderFilter(filter, config)}!${panel(undefined, [list, pager(`Page ${page}`, links)])}`
    return sendHtml(reply, renderPage({ section: 'runs', title: 'Runs', person, events: getEventsUrl(overview) }, main))
  })
}

/** Returns up to `limit` runs in Temporal's order: unfinished runs first. Frequent housekeeping runs appear only if `type` selects them. */
function findRuns(client: Client, { outcome, type, source }: RunFilter, limit: number): Promise<RunListing[]> {
  const conditions = [
    typesQuery(type ? [type] : VISIBLE_TYPES.filter((name) => !FREQUENT_TYPES.includes(name))),
    source && `(${SEARCH_ATTRIBUTES.source.name} = '${source}' OR ${SEARCH_ATTRIBUTES.group.name} = '${source}')`,
    outcome && `(${OUTCOME_QUERIES[outcome]})`,
  ]
  const outcomes = outcome === 'problem' ? ['failed', 'degraded'] : outcome && [outcome]
  return listRuns(client, conditions.filter(Boolean).join(' AND '), limit, outcomes)
}

function renderFilter(filter: RunFilter, { sources, sets, failoverGroups }: Config): string {
  const select = (name: keyof RunFilter, label: string, options: (readonly [string, string])[]) =>
    selectField(name, label, [['', 'All'], ...options], filter[name])
  const outcomes = Object.entries(OUTCOME_BADGES).map(([outcome, [, label]]) => [outcome, label] as const)
  const types = VISIBLE_TYPES.map((type) => [type, runName({ type })] as const).sort(([, a], [, b]) => a.localeCompare(b))
  const names = Object.keys({ ...sources, ...sets, ...failoverGroups }).sort()
  const subjects = names.map((name) => [name, name] as const)
  const fields = [
    select('outcome', 'Outcome', [['problem', 'Failed or incomplete'], ...outcomes]),
    select('type', 'Type', types),
    select('source', 'Source or group', subjects),
  ]
  return filterForm('/runs', fields, Object.keys(filter).length > 0)
}

/** Renders the first few of `runs`, with a link to all runs that match `filter`. `now` is in epoch milliseconds. */
export function runsPanel(title: string, runs: readonly RunListing[], now: number, filter: RunFilter = {}): string {
  if (runs.length === 0) return panel(title, emptyState('No recent runs'))
  const showAll = html`<a href="${withQuery('/runs', filter)}">Show all</a>`
  return html`<div class="runs">!${panel(title, runTable(title, runs.slice(0, MAX_RUNS_IN_PANEL), now), showAll)}</div>`
}

/** Renders the latest runs of a source or failover group. */
export function latestRunsPanel({ runs, at }: Overview, name: string): string {
  const own = runs.filter(({ subject }) => subject === name)
  return runsPanel('Latest runs', own, Date.parse(at), { source: name })
}

function runTable(label: string, runs: readonly RunListing[], now: number): string {
  const rows = runs.map(({ workflowId, type, subject, isInPlace, startedAt, endedAt, outcome }) => [
    html`<a href="${runPagePath(workflowId)}">${runName({ type, subject, isInPlace, workflowId })}</a>`,
    badge(...OUTCOME_BADGES[outcome]),
    renderTime(startedAt),
    formatTimeSpan(startedAt, endedAt ?? now),
  ])
  return renderTable(label, ['Run', 'Outcome', 'Started', 'Duration'], rows)
}
