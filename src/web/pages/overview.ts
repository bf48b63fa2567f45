/** The start page: the health of all sources and failover groups, pending decisions and recent runs. */
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { z } from 'zod'
import { formatList } from '../../core/format.ts'
import { formatRepositoryLocation, getLocalPath } from '../../repository/stores/registry.ts'
import type { WaitingRun } from '../../monitoring/status/failover-groups.ts'
import { createCauseLookup } from '../../monitoring/status/failure-causes.ts'
import {
  formatHealthHeadline,
  type Overview,
  sortByHealth,
  type SourceOverview,
} from '../../monitoring/status/health.ts'
import { findKitReminder } from '../../monitoring/status/recovery-kit.ts'
import { createKeyedCache } from '../../util/concurrency/cache.ts'
import { findSourcesWithoutRemoteCopy } from '../../monitoring/status/storage-locations.ts'
import type { WebContext } from '../api.ts'
import { getEventsUrl } from '../live-updates.ts'
import { runPagePath } from '../../contract/urls.ts'
import { dayLegend, dayStrip } from './calendar.ts'
import {
  bulletList,
  describeDriver,
  emptyState,
  getHealthTone,
  HEALTH_LABELS,
  linkButton,
  notice,
  panel,
  renderTable,
  renderTime,
  sourceBadge,
  sourceLink,
} from './components.ts'
import { drillStandingPanel } from './drill-standing.ts'
import { groupCard } from './failover-group.ts'
import { findNewSources, firstSteps, newSourceBadge, type NewSources } from './first-steps.ts'
import { type FormContext, inputField, selectField } from './forms.ts'
import { kitAdvisory, listSourceFigures, localBackupAdvisory, renderReasons, sandboxAdvisory } from './health.ts'
import { renderPage, sendHtml } from './layout.ts'
import { filterForm, parseQuery } from './lists.ts'
import { retiredSourcesLine } from './retired-source.ts'
import { runsPanel } from './runs.ts'
import { siteLossPanel } from './site-loss.ts'
import { HEALTHS } from '../../monitoring/status/reason-codes.ts'
import { CONFIG_SOURCE } from '../../config/lookup.ts'
import { runName } from '../../results/run-name.ts'
import { READS } from '../effects.ts'

/** The problems of at most this many sources are explained above the table. More sources than that get a filter. */
const MAX_EXPLAINED = 6
const MAX_LOCATIONS = 3
/** How often an open page asks remote repositories for the record of the recovery kit. */
const KIT_CHECK_INTERVAL_MS = 600_000

const filterSchema = z.object({ q: z.string().trim().optional(), health: z.enum(HEALTHS).optional() })
type SourceFilter = z.infer<typeof filterSchema>

interface OverviewPageData {
  overview: Overview
  filter: SourceFilter
  /** The sources that match the filter. */
  sources: readonly SourceOverview[]
  /** The worst of them, with the causes of their problems. */
  explained: readonly SourceOverview[]
  /** The location of each repository. */
  locations: readonly string[]
  withoutRemoteCopy: readonly string[]
  kitReminder: string | undefined
}

/** Registers the route of the start page. */
export function addOverviewPage(server: FastifyInstance, context: WebContext): void {
  const { state, config } = context
  const addCauses = createCauseLookup(context)
  const locations = Object.values(config.repositories).map(formatRepositoryLocation)
  const reminders = createKeyedCache<string | undefined>()
  const kitIntervalMs = Object.values(config.repositories).every(getLocalPath) ? 1 : KIT_CHECK_INTERVAL_MS
  server.get('/', READS, async ({ query, person }, reply) => {
    const filter = parseQuery(filterSchema, query)
    const overview = await state.read()
    const sources = sortByHealth(overview.sources).filter((source) => matchesFilter(source, filter))
    const [explained, withoutRemoteCopy] = await Promise.all([
      addCauses(sources.filter(hasOwnProblem).slice(0, MAX_EXPLAINED), overview),
      findSourcesWithoutRemoteCopy(config),
    ])
    const period = String(Math.floor(Date.now() / kitIntervalMs))
    const kitReminder = await reminders('kit', period, () =>
      findKitReminder(config, context.services, overview.unreachable),
    )
    const data = { overview, filter, sources, explained, locations, withoutRemoteCopy, kitReminder }
    return sendHtml(reply, overviewPage(data, { person, once: overview.at }))
  })
}

const hasOwnProblem = ({ reasons }: SourceOverview): boolean => reasons.some(({ isAboutSource }) => isAboutSource)

const matchesFilter = ({ source, driver, repositories = [], health }: SourceOverview, filter: SourceFilter): boolean =>
  health === (filter.health ?? health) &&
  [source, driver, describeDriver(driver), ...repositories].some((name) =>
    name.toLowerCase().includes(filter.q?.toLowerCase() ?? ''),
  )

/** Renders the start page. It must work without JavaScript and stay small with 100 sources. */
function overviewPage(data: OverviewPageData, context: FormContext): string {
  const { overview } = data
  const { at, groups, waiting, reasons, health } = overview
  const newSources = findNewSources(overview)
  const steps = firstSteps(overview, newSources)
  // Reasons that several sources share are shown once, above the sources. The first steps explain a lack of sources.
  const shared = reasons.filter(({ isAboutSource, code }) => !isAboutSource && code !== 'noSources')
  const { title, headline, style } = selectHeadline(overview, newSources)
  const main = html`<div class="page-heading"><div><h1 class="${style}">${headline}</h1>!${renderLocations(data.locations)}</div></div>
!${waiting.map(renderWaitingRun)}
!${shared[0] && notice(getHealthTone(shared[0].health), undefined, renderReasons(shared, context))}
!${health === 'recoverable' ? '' : steps}!${localBackupAdvisory(data.withoutRemoteCopy)}!${kitAdvisory(data.kitReminder)}!${sandboxAdvisory(overview.queues)}
!${renderSources(data, newSources, context)}!${retiredSourcesLine(overview.retiredSources)}!${health === 'recoverable' ? steps : ''}
!${groups.length === 0 ? '' : html`<h2>Failover groups</h2>!${groups.map(groupCard)}`}
!${siteLossPanel(data.sources)}!${drillStandingPanel(overview.drills, Date.parse(at), context)}!${renderRuns(overview)}`
  return renderPage({ section: 'sources', title, at, person: context.person, events: getEventsUrl(overview) }, main)
}

function selectHeadline(
  overview: Overview,
  newSources: NewSources,
): { title: string; headline: string; style: string } {
  const { health, reasons } = overview
  if (
    newSources.size > 0 &&
    reasons.every(({ isAboutSource, subject = '' }) => isAboutSource && newSources.has(subject))
  ) {
    const headline = [...newSources.values()].some(Boolean)
      ? 'The first backups are running.'
      : 'Take the first backups.'
    return { title: 'First backups', headline, style: '' }
  }
  const headline = formatHealthHeadline(overview)
  if (health === 'recoverable') return { title: 'All recoverable', headline, style: 'well' }
  return { title: HEALTH_LABELS[health], headline, style: health === 'unknown' ? 'unknown' : 'ill' }
}

function renderLocations(locations: OverviewPageData['locations']): string {
  if (locations.length === 0) return ''
  const shown = locations.slice(0, MAX_LOCATIONS).map((location) => html`<a href="/repositories">${location}</a>`)
  if (locations.length > MAX_LOCATIONS) shown.push(`${locations.length - MAX_LOCATIONS} more`)
  return html`<p>Backups are stored in !${formatList(shown)}.</p>`
}

function renderWaitingRun({ run, text }: WaitingRun): string {
  const body = [bulletList(text), linkButton('Review and decide', runPagePath(run.workflowId), 'primary')]
  return notice('warn', `${runName(run)} is waiting for an operator`, body)
}

/** The figures in the table of sources. The page of a source has the others. */
const FIGURES = ['Can go back to', 'Would lose at most', 'Restore takes', 'Verified up to']

function renderSources(
  { overview, filter, sources, explained }: OverviewPageData,
  newSources: NewSources,
  context: FormContext,
): string {
  if (overview.sources.length === 0) return ''
  const isFiltered = (filter.q ?? filter.health) !== undefined

  // If a server with many databases fails, the same message would fill the screen.
  const isWidespread = sources.filter(hasOwnProblem).length > explained.length
  const groups = Map.groupBy(explained, ({ source, reasons }) =>
    isWidespread && !newSources.get(source)
      ? JSON.stringify(reasons.map(({ text, detail }) => [text, detail]))
      : source,
  )
  const problems = [...groups.values()].map(([first, ...others]) =>
    first ? renderProblems(first, others, newSources, context) : '',
  )
  const rows = sources.map((source) => renderRow(source, newSources, Date.parse(overview.at)))
  const table = renderTable('Sources', ['Source', 'State', ...FIGURES, 'Last 90 days'], rows)
  const legend = html`<div class="legend quiet"><span>As of !${renderTime(overview.at, 'seconds')}. Restore times are from the last test restore.</span>
<span class="legend days">Last 90 days: !${dayLegend()}</span></div>`
  return html`!${problems}!${isFiltered || overview.sources.length > MAX_EXPLAINED ? renderFilter(overview.sources, filter, isFiltered) : ''}
!${rows.length === 0 ? panel(undefined, emptyState('No source matches the filter')) : html`<section class="panel sources">!${table}</section>`}
!${sources.some(({ source }) => !newSources.has(source)) ? legend : ''}`
}

function renderFilter(sources: readonly SourceOverview[], filter: SourceFilter, isFiltered: boolean): string {
  const byHealth = Map.groupBy(sources, ({ health }) => health)
  const states = HEALTHS.filter((health) => byHealth.has(health) || health === filter.health).map(
    (health) => [health, `${HEALTH_LABELS[health]} (${byHealth.get(health)?.length ?? 0})`] as const,
  )
  const search = inputField('q', 'Search', {
    type: 'search',
    value: filter.q,
    placeholder: 'Name, type or repository',
  })
  return filterForm(
    '/',
    [search, selectField('health', 'State', [['', `All (${sources.length})`], ...states], filter.health)],
    isFiltered,
  )
}

/** Renders the problems of a source, or the progress of its first backup. `others` have the same problems. */
function renderProblems(
  { source, health, reasons }: SourceOverview,
  others: readonly SourceOverview[],
  newSources: NewSources,
  context: FormContext,
): string {
  const name = html`<b>!${sourceLink(source)}:</b> `
  const firstRun = newSources.get(source)
  if (firstRun) {
    const progress = linkButton('Show progress', runPagePath(firstRun.workflowId))
    const body = html`<div class="reason"><div>!${name}The first backup is being taken and verified.</div>!${progress}</div>`
    return notice('info', undefined, body)
  }
  const own = reasons.filter(({ isAboutSource }) => isAboutSource)
  const links = formatList(others.map((other) => sourceLink(other.source)))
  return notice(newSources.has(source) ? 'neutral' : getHealthTone(health), undefined, [
    ...renderReasons(own, context, name),
    others.length > 0
      ? html`<p class="quiet">The same applies to !${links}. The table has more sources with problems.</p>`
      : '',
  ])
}

function renderRow(source: SourceOverview, newSources: NewSources, now: number): string[] {
  const { source: name, driver, days, isUnknown } = source
  const isNew = newSources.has(name)
  const figures = new Map(isNew ? [] : listSourceFigures(source, now))
  return [
    html`!${sourceLink(name)}<small class="quiet">${name === CONFIG_SOURCE ? "Holdfast's settings" : describeDriver(driver)}</small>`,
    isNew ? newSourceBadge(newSources.get(name)) : sourceBadge(source),
    ...FIGURES.map((term) => figures.get(term) ?? ''),
    isUnknown || isNew ? '' : dayStrip(days),
  ]
}

function renderRuns({ runs, failures, temporal, at }: Overview): string {
  // The reason `temporalUnreachable` explains why no runs are known.
  if (temporal !== undefined) return ''
  const now = Date.parse(at)
  const failed = runsPanel('Failed or incomplete in the last 7 days', failures, now, { outcome: 'problem' })
  return html`!${failures.length > 0 ? failed : ''}!${runs.length > 0 ? runsPanel('Latest runs', runs, now) : ''}`
}
