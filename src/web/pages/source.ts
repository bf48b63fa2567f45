/** The page of a source: its health, recovery points, history, schedules and runs. */
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { getConfigEntry } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { messageOf } from '../../core/errors.ts'
import { formatLocalTime, plural } from '../../core/format.ts'
import { isDegrading, omittedNames } from '../../core/points/omissions.ts'
import type { Omission } from '../../core/records/schemas.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import { usesPgbackrest } from '../../drivers/postgres-physical/config.ts'
import { formatRepositoryLocation } from '../../repository/stores/registry.ts'
import { listPointsWithForks } from '../../history/archived-timelines.ts'
import { createCauseLookup } from '../../monitoring/status/failure-causes.ts'
import type { Overview, SourceOverview } from '../../monitoring/status/health.ts'
import { listRecoveryPoints, type LocatedPoint, type PointListing, readOmissions } from '../../history/list-points.ts'
import { describeLostInterval } from '../../history/lost-writes.ts'
import { describeUnlinked, formatHistory } from '../../monitoring/status/source-history.ts'
import { findSourcesWithoutRemoteCopy } from '../../monitoring/status/storage-locations.ts'
import { addRetiredSource, findRetiredSource } from '../../config/discovery/retired-sources.ts'
import type { WebContext } from '../api.ts'
import { getEventsUrl } from '../live-updates.ts'
import { sourcePagePath } from '../../contract/urls.ts'
import { dayCalendar, dayStrip, toLocalDay } from './calendar.ts'
import {
  badge,
  commandSnippet,
  describeDriver,
  emptyState,
  figureList,
  getHealthTone,
  linkButton,
  notice,
  pageHeading,
  panel,
  sourceBadge,
} from './components.ts'
import { drillDialog } from './drill-standing.ts'
import { findNewSources, newSourceBadge } from './first-steps.ts'
import { type FormContext, startForm } from './forms.ts'
import { listSourceFigures, localBackupAdvisory, renderReasons } from './health.ts'
import { renderPage, sendHtml } from './layout.ts'
import { parseQuery, withQuery } from './lists.ts'
import { retentionPanel, schedulesPanel } from './policies.ts'
import { pointPlots, type PointQuery, pointQuerySchema, pointsPanel, pointsUrl } from './recovery-points.ts'
import { retiredSourcePage } from './retired-source.ts'
import { latestRunsPanel } from './runs.ts'
import { getTraits } from '../../drivers/registry.ts'
import { listTableMarks, tableChangesPanel } from './table-changes.ts'
import { getFormat } from '../../drivers/registry.ts'
import { READS } from '../effects.ts'
import { canCause } from '../roles.ts'

interface SourcePageData {
  overview: Overview
  source: SourceOverview
  config: Config
  query: PointQuery
  /** The recovery points, newest first. */
  points: readonly LocatedPoint[]
  byRepository: PointListing['byRepository']
  /** The data that the newest backup left out. */
  omissions: readonly Omission[]
  /** The error message if the recovery points could not be read. */
  problem?: string
  hasNoRemoteCopy: boolean
  /** The HTML of the schedules. */
  schedules: string
}

const NO_POINTS = { points: [], byRepository: new Map(), omissions: [] }

/** Registers the route of a source's page. */
export function addSourcePage(server: FastifyInstance, context: WebContext): void {
  const { state, config, services, client } = context
  const addCauses = createCauseLookup(context)

  /** The page must also open if the repository is unreachable, so this function returns the error. */
  async function readPoints({
    source,
    isUnknown,
  }: SourceOverview): Promise<Pick<SourcePageData, keyof typeof NO_POINTS | 'problem'>> {
    if (isUnknown) return { ...NO_POINTS, problem: 'The repository does not answer.' }
    try {
      const listing = await listPointsWithForks(context, source)
      const points = listing.points.toSorted(newestFirst)
      const newest = points.find(({ kind }) => kind !== 'recovered')
      return {
        points,
        byRepository: listing.byRepository,
        omissions: newest?.omitted ? await readOmissions(services, config, newest) : [],
      }
    } catch (error) {
      return { ...NO_POINTS, problem: messageOf(error) }
    }
  }

  server.get<{ Params: { name: string } }>(
    '/sources/:name',
    READS,
    async ({ params: { name }, query: parameters, person }, reply) => {
      const query = parseQuery(pointQuerySchema, parameters)
      const overview = await state.read()
      const { retired } = await findRetiredSource(services, config, name)
      if (retired) {
        const { points } = await listRecoveryPoints(services, addRetiredSource(config, retired), name)
        return sendHtml(reply, retiredSourcePage(retired, points, query, { person, once: overview.at }))
      }

      const found = getConfigEntry(
        'source',
        Object.fromEntries(overview.sources.map((source) => [source.source, source])),
        name,
      )
      const [[source = found], listing, withoutRemoteCopy, schedules] = await Promise.all([
        addCauses([found], overview),
        readPoints(found),
        findSourcesWithoutRemoteCopy(config),
        schedulesPanel(config, name, person, overview.temporal === undefined ? client : undefined),
      ])
      const data = {
        overview,
        source,
        config,
        query,
        ...listing,
        hasNoRemoteCopy: withoutRemoteCopy.includes(name),
        schedules,
      }
      return sendHtml(reply, sourcePage(data, { person, once: overview.at }))
    },
  )
}

function sourcePage(data: SourcePageData, context: FormContext): string {
  const { overview, source, config, points, problem } = data
  const { source: name, driver, health, reasons, walSourceAdvice } = source
  const now = Date.parse(overview.at)
  const settings = config.sources[name]
  const newSources = findNewSources(overview)
  const tone = newSources.has(name) ? 'neutral' : getHealthTone(health)
  const marks = listTableMarks(points)
  const changedTables = new Set(marks.map(({ table }) => table)).size
  const heading = pageHeading(name, {
    parent: ['Sources', '/'],
    status: [
      newSources.has(name) ? newSourceBadge(newSources.get(name)) : sourceBadge(source),
      changedTables === 0 ? '' : badge('warn', `Unusual changes in ${plural(changedTables, 'table')}`),
    ],
    description: html`${describeDriver(driver)}${problem ? '' : `, ${plural(points.length, 'recovery point')}`}`,
    actions: renderActions(source, context),
  })
  const keptDatabases = html`<p class="quiet"><a href="${sourcePagePath(name)}/kept-databases">Old databases, kept after a restore</a></p>`
  const hasWal = settings !== undefined && getTraits(settings).walSource !== undefined
  const hasTables = points.some(({ counts }) => counts?.['rows'] !== undefined)
  const unreadable =
    problem && panel('Recovery points', emptyState('The recovery points cannot be read', html`${problem}`))
  const main = html`!${heading}!${reasons.length === 0 ? '' : notice(tone, undefined, renderReasons(reasons, context))}
!${hasTables ? tableChangesPanel(name, marks, { hasWal, newestAt: source.newestAt }) : ''}!${walSourceAdvice ? notice('info', undefined, html`<p>${describeUnlinked([name])}: ${walSourceAdvice}.</p>`) : ''}!${localBackupAdvisory(data.hasNoRemoteCopy ? [name] : [])}
!${panel(undefined, [figureList(listSourceFigures(source, now)), renderHistory(source), renderLocations(source, config), getFormat(source) === 'dump' && canCause(context.person, 'probes') ? keptDatabases : ''])}
!${unreadable ?? pointsPanel(data, context)}!${omissionsPanel(data.omissions)}
!${pointPlots(points)}!${points.length === 0 ? '' : calendarPanel(source, points, now)}
<div class="columns">!${data.schedules}!${settings && retentionPanel(settings)}</div>
!${latestRunsPanel(overview, name)}`
  const events = getEventsUrl(overview)
  return renderPage(
    { section: 'sources', title: name, at: overview.at, person: context.person, events, hasPlots: true },
    main,
  )
}

/** Renders action buttons, or the equivalent commands if the user lacks the role. */
function renderActions({ source, newest, reasons, warmStandby }: SourceOverview, context: FormContext): string[] {
  const backUp = startForm(context, 'backup', 'Back up now', { source }, '', 'second')
  if (backUp === '') return [`holdfast backup ${source}`, `holdfast restore ${source}`].map(commandSnippet)
  const restore = newest === undefined ? '' : linkButton('Restore', `${sourcePagePath(source)}/restore`, 'primary')
  const canPromote = warmStandby && !warmStandby.state?.isPromoted
  // Omit the backup button if the first reason already shows it.
  return [
    restore && drillDialog({ scope: 'restore', subject: source }, context),
    canPromote ? startForm(context, 'promoteWarmStandby', 'Promote the standby…', { source }, '', 'second') : '',
    reasons[0]?.remedy?.type === 'backup' ? '' : backUp,
    restore,
  ]
}

function renderHistory({ source, history, points }: SourceOverview): string {
  if (!history || points === 0) return ''
  const formatTime = (time: string) => formatLocalTime(time, 'seconds')
  const lostWrites = (history.lostWrites ?? []).map((interval) =>
    notice('info', 'Lost writes', html`<p>${describeLostInterval(source, interval, formatTime)}</p>`),
  )
  return html`<p>It can go back to ${formatHistory(history, formatTime)}.</p>!${lostWrites}`
}

function renderLocations({ source, repositories = [] }: SourceOverview, config: Config): string {
  const [primary, ...replicas] = repositories.map((name) => {
    const settings = config.repositories[name]
    return html`!${settings && html`${formatRepositoryLocation(settings)} (`}repository <a href="/repositories">${name}</a>${settings && ')'}`
  })
  const replication = replicas.length > 0 ? `Replicated to ${replicas.join(', ')}.` : 'Not replicated.'
  const stored = usesPgbackrest(config.sources[source])
    ? 'Stored in the pgBackRest repository, with the manifests in'
    : 'Stored in'
  return primary === undefined ? '' : html`<p class="quiet">${stored} !${primary}. !${replication}</p>`
}

function calendarPanel({ source, days }: SourceOverview, points: readonly LocatedPoint[], now: number): string {
  const daysWithPoints = new Set(points.map(({ createdAt }) => toLocalDay(createdAt)))
  const calendar = dayCalendar(days, now, (day, state) => {
    if (daysWithPoints.has(day)) return pointsUrl(source, { day })
    return state === 'failed' ? withQuery('/runs', { source, outcome: 'failed' }) : undefined
  })
  return panel('Last three months', [
    dayStrip(days),
    html`<details><summary>Calendar</summary><div class="folded">!${calendar}</div></details>`,
  ])
}

function omissionsPanel(omissions: readonly Omission[]): string {
  if (omissions.length === 0) return ''
  const items = omissions.map((omission) => {
    const { reason, next } = omission
    const explanation = html`<span class="${isDegrading(omission) ? 'over' : 'quiet'}">${reason}${next && `. ${next}.`}</span>`
    return html`<p><b>${omittedNames(omission)}</b><br>!${explanation}</p>`
  })
  return panel('Left out of the newest backup', items)
}
