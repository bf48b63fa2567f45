/** The list of runs, as a page with filters and as a panel on other pages. */
import type { Client } from '@temporalio/client'
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { z } from 'zod'
import type { Config } from '../../config/schema.ts'
import { SEARCH_ATTRIBUTES } from '../../contract/search-attributes.ts'
import { formatTimeSpan } from '../../core/format.ts'
import type { Overview } from '../../monitoring/status/health.ts'
import { FREQUENT_TYPES, listRuns, typesQuery, VISIBLE_TYPES } from '../../monitoring/status/read-temporal.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import type { WebContext } from '../api.ts'
import { getEventsUrl } from '../live-updates.ts'
import { runPagePath } from '../../contract/urls.ts'
import { badge, emptyState, OUTCOME_BADGES, pageHeading, panel, renderTable, renderTime } from './components.ts'
import { selectField } from './forms.ts'
import { renderPage, sendHtml } from './layout.ts'
import { filterForm, nameSchema, pageNumber, pager, parseQuery, withQuery } from './lists.ts'
import { runName } from '../../results/run-name.ts'
import { READS } from '../effects.ts'

const PAGE_SIZE = 25
const MAX_RUNS_IN_PANEL = 8
const MAX_VISIBLE_CHILDREN = 6
type Outcome = RunListing['outcome']
const statusIn = (...statuses: string[]) => statuses.map((status) => `ExecutionStatus = '${status}'`).join(' OR ')
const FAILED = `${statusIn('Failed', 'TimedOut')} OR ${SEARCH_ATTRIBUTES.outcome.name} = 'failed'`
const DEGRADED = `${SEARCH_ATTRIBUTES.outcome.name} = 'degraded'`

/**
 * A Temporal list filter for each outcome. A filter may also match other outcomes, so its results are filtered again.
 */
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

/**
 * No value can contain a quote, which prevents injection into the Temporal query. `source` may also name a set or
 * failover group.
 */
const filterSchema = z.object({
  outcome: z.enum(Object.keys(OUTCOME_QUERIES) as (keyof typeof OUTCOME_QUERIES)[]).optional(),
  type: z.enum(VISIBLE_TYPES).optional(),
  source: nameSchema.optional(),
})
type RunFilter = z.infer<typeof filterSchema>

/** Registers the route of the list of runs. */
export function addRunsPage(server: FastifyInstance, { client, config, state }: WebContext): void {
  server.get('/runs', READS, async ({ query, person }, reply) => {
    const { page, ...filter } = parseQuery(filterSchema.extend({ page: pageNumber }), query)
    const start = (page - 1) * PAGE_SIZE
    const [overview, found] = await Promise.all([state.read(), findRuns(await client(), filter, start + 2 * PAGE_SIZE)])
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

/**
 * Returns at least `count` groups, if they exist, in Temporal's order: unfinished runs first. Children end before their
 * parent and follow it, so the last groups may be incomplete. Frequent housekeeping runs appear only if `type` selects
 * them.
 */
async function findRuns(client: Client, { outcome, type, source }: RunFilter, count: number): Promise<RunGroup[]> {
  const conditions = [
    typesQuery(type ? [type] : VISIBLE_TYPES.filter((name) => !FREQUENT_TYPES.includes(name))),
    source && `(${SEARCH_ATTRIBUTES.source.name} = '${source}' OR ${SEARCH_ATTRIBUTES.group.name} = '${source}')`,
    outcome && `(${OUTCOME_QUERIES[outcome]})`,
  ]
  const outcomes = outcome === 'problem' ? ['failed', 'degraded'] : outcome && [outcome]
  for (let limit = count * 4; ; limit *= 2) {
    const runs = await listRuns(client, conditions.filter(Boolean).join(' AND '), limit, outcomes)
    const groups = groupRuns(runs)
    if (runs.length < limit || groups.length >= count) return groups
  }
}

function renderFilter(filter: RunFilter, { sources, sets, failoverGroups }: Config): string {
  const select = (name: keyof RunFilter, label: string, options: (readonly [string, string])[]) =>
    selectField(name, label, [['', 'All'], ...options], filter[name])
  const outcomes = Object.entries(OUTCOME_BADGES).map(([outcome, [, label]]) => [outcome, label] as const)
  const types = VISIBLE_TYPES.map((type) => [type, runName({ type })] as const).sort(([, a], [, b]) =>
    a.localeCompare(b),
  )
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
  return html`<div class="runs">!${panel(title, runTable(title, groupRuns(runs).slice(0, MAX_RUNS_IN_PANEL), now), showAll)}</div>`
}

/** Renders the latest runs of a source or failover group. */
export function latestRunsPanel({ runs, at }: Overview, name: string): string {
  const own = runs.filter(({ subject }) => subject === name)
  return runsPanel('Latest runs', own, Date.parse(at), { source: name })
}

/** A run with the runs that it started, directly or indirectly, oldest first. */
type RunGroup = RunListing & { children: RunListing[] }

/**
 * Moves each run under its outermost ancestor in the list. The ID of a child starts with its parent's ID. The times
 * tell runs with the same ID apart, such as the failovers of a group. A frequent check does not hide the backup that it
 * starts.
 */
export function groupRuns(runs: readonly RunListing[]): RunGroup[] {
  const groups = runs.map((run): RunGroup => ({ ...run, children: [] }))
  const byId = Map.groupBy(groups, ({ workflowId }) => workflowId)
  for (const run of groups.toSorted((a, b) => a.startedAt.localeCompare(b.startedAt))) {
    const ancestors = [...run.workflowId.matchAll(/\//g)].flatMap(
      ({ index }) => byId.get(run.workflowId.slice(0, index)) ?? [],
    )
    const isParent = ({ type, startedAt, endedAt = run.startedAt }: RunListing) =>
      !FREQUENT_TYPES.includes(type) && startedAt <= run.startedAt && run.startedAt <= endedAt
    ancestors.find(isParent)?.children.push(run)
  }
  const children = new Set(groups.flatMap(({ children }) => children))
  return groups.filter((run) => !children.has(run))
}

/** Renders the children of a run as links. If there are many, the successful runs are collapsed. */
function renderChildren({ subject, children }: RunGroup): string {
  const toLink = ({ workflowId, outcome, ...run }: RunListing) =>
    html`<span><a href="${runPagePath(workflowId)}">${runName({ ...run, subject: run.subject === subject ? undefined : run.subject })}</a> !${outcome === 'success' ? '' : badge(...OUTCOME_BADGES[outcome])}</span>`
  const list = (runs: RunListing[]) => (runs.length === 0 ? '' : html`<div class="children">!${runs.map(toLink)}</div>`)
  if (children.length <= MAX_VISIBLE_CHILDREN) return list(children)
  const { done = [], other = [] } = Object.groupBy(children, ({ outcome }) =>
    outcome === 'success' ? 'done' : 'other',
  )
  return html`!${list(other)}!${done[0] && html`<details><summary>${done.length} succeeded</summary>!${list(done)}</details>`}`
}

function runTable(label: string, runs: readonly RunGroup[], now: number): string {
  const rows = runs.map((run) => [
    html`<a href="${runPagePath(run.workflowId)}">${runName(run)}</a>!${renderChildren(run)}`,
    badge(...OUTCOME_BADGES[run.outcome]),
    renderTime(run.startedAt),
    formatTimeSpan(run.startedAt, run.endedAt ?? now),
  ])
  return renderTable(label, ['Run', 'Outcome', 'Started', 'Duration'], rows)
}
