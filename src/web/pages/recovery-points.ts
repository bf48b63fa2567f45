/** Renders the recovery points of a source as a paged table with actions, and as plots. */
import { html } from 'ghtml'
import { z } from 'zod'
import type { Config } from '../../config/schema.ts'
import { describeParents } from '../../core/points/delta-policy.ts'
import { formatBytes, getLocalTimeZone, plural } from '../../core/format.ts'
import type { PointKind } from '../../core/points/ids.ts'
import type { SourceOverview } from '../../monitoring/status/health.ts'
import type { LocatedPoint, PointListing } from '../../history/list-points.ts'
import { getBackupSeconds } from '../../monitoring/status/overview.ts'
import { addFreedBytes, formatFreedBytes, type PointWithCost } from '../../monitoring/status/storage-costs.ts'
import { canDownload } from '../download.ts'
import { hasRole, roleToStart } from '../roles.ts'
import { sourcePagePath } from '../../contract/urls.ts'
import { toLocalDay } from './calendar.ts'
import { actionBar, actionMenu, badge, emptyState, linkButton, panel, renderTable, renderTime } from './components.ts'
import { type FormContext, formDialog, inputField, startForm } from './forms.ts'
import { pageNumber, paginate, withQuery } from './lists.ts'
import { FORK_LABELS } from '../../core/points/forked-history.ts'

const PAGE_SIZE = 10
const MAX_PLOTTED_POINTS = 500

export const KIND_LABELS: Record<PointKind, string> = {
  manual: 'Manual',
  initial: 'Initial',
  scheduled: 'Scheduled',
  snapshot: 'Snapshot',
  full: 'Full',
  incremental: 'Incremental',
  differential: 'Differential',
  pre_migration: 'Before a migration',
  recovered: 'Recovered from WAL',
  pre_restore: 'Safety backup',
  post_restore: 'After a repair',
  post_failover: 'After a failover',
  imported: 'Imported',
}

/** The query parameters that select a page of the table. `day` is a local date. */
export const pointQuerySchema = z.object({ page: pageNumber, day: z.iso.date().optional() })
export type PointQuery = z.infer<typeof pointQuerySchema>

/** Returns the URL of the table with this selection. */
export const pointsUrl = (source: string, query: Partial<PointQuery>): string =>
  `${withQuery(sourcePagePath(source), query)}#points`

interface PointsPanelData extends Pick<PointListing, 'byRepository'> {
  source: SourceOverview
  config: Config
  query: PointQuery
  /** Newest first. */
  points: readonly LocatedPoint[]
}

/** Renders one page of the recovery points. */
export function pointsPanel(
  { source, config, query, points: all, byRepository }: PointsPanelData,
  context: FormContext,
): string {
  const { page, day } = query
  const points = day === undefined ? all : all.filter(({ createdAt }) => toLocalDay(createdAt) === day)
  const { items, pager } = paginate(points, page, PAGE_SIZE, (page) => pointsUrl(source.source, { day, page }))
  const shown = addFreedBytes(config, byRepository, items)
  const columns = COLUMNS.filter(({ isUseful }) => !isUseful || shown.some((point) => isUseful(point, source)))
  const rows = shown.map((point) => [
    ...columns.map(({ render }) => render(point, source)),
    renderActions(point, source, context),
  ])
  const headings = [...columns.map(({ heading }) => heading), 'Actions']
  const body =
    rows.length === 0
      ? emptyState(
          'No recovery points',
          day === undefined ? 'Each backup adds a recovery point here.' : 'Retention may have pruned them.',
        )
      : renderTable('Recovery points', headings, rows) + pager
  const date = day && new Date(day).toLocaleDateString('en-GB', { dateStyle: 'long', timeZone: 'UTC' })
  const showAll = day && html`<a href="${pointsUrl(source.source, {})}">Show all</a>`
  return html`<div id="points">!${panel(date ? `Recovery points of ${date}` : 'Recovery points', body, showAll)}</div>`
}

interface Column {
  heading: string
  render(point: PointWithCost, source: SourceOverview): string
  /** The column is shown only if this is true for one of the recovery points. */
  isUseful?(point: PointWithCost, source: SourceOverview): unknown
}

const COLUMNS: Column[] = [
  {
    heading: 'Recovery point',
    render: ({ id, createdAt, held }) =>
      html`<b>!${renderTime(createdAt, 'seconds')}</b> !${held ? badge('info', 'On hold') : ''}<small class="quiet">${id}</small>`,
  },
  { heading: 'Kind', render: renderKind },
  {
    heading: 'Size',
    render: ({ sizeBytes, storedBytes }) =>
      html`${formatBytes(sizeBytes)} <small class="quiet">${formatBytes(storedBytes)} stored</small>`,
  },
  {
    heading: 'Space freed if deleted',
    render: formatFreedBytes,
    isUseful: (point) => formatFreedBytes(point) !== formatBytes(point.storedBytes),
  },
  { heading: 'Verification', render: verificationBadge },
  {
    heading: 'Left out',
    render: renderOmissions,
    isUseful: ({ kind, omitted, unavailable }) => omitted || unavailable || kind === 'imported',
  },
  {
    heading: 'Repository',
    render: ({ repositories, storageClasses = [] }, source) =>
      html`${(repositories ?? source.repositories?.slice(0, 1) ?? []).join(', ')} !${storageClasses.length > 0 ? html`<small class="quiet">${storageClasses.join(', ')}</small>` : ''}`,
    isUseful: ({ storageClasses }, { repositories = [] }) => repositories.length > 1 || storageClasses?.length,
  },
]

/**
 * Renders the kind of a recovery point, and its base. A safety backup stands out, because it holds the data that a
 * restore replaced.
 */
export function renderKind({ kind, parents, fork, dataTime }: LocatedPoint): string {
  if (kind === 'recovered' && dataTime)
    return html`${KIND_LABELS[kind]} <small class="quiet">as of !${renderTime(dataTime, 'seconds')}</small>`
  if (kind === 'pre_restore')
    return html`!${badge('warn', KIND_LABELS[kind])} <small class="quiet">of replaced data</small>`
  if (fork) return html`${KIND_LABELS[kind]} !${badge('warn', FORK_LABELS[fork.state])}`
  const delta = describeParents(parents)
  return delta ? html`${KIND_LABELS[kind]} <small class="quiet">${delta}</small>` : KIND_LABELS[kind]
}

/** Renders the verification state of a recovery point. Only a test restore counts as verified. */
export function verificationBadge({ verified, verification, applied, missingParent }: LocatedPoint): string {
  if (missingParent) return badge('bad', 'Base missing')
  if (verified) return badge('good', 'Verified')
  if (verification?.ok === false) return badge('bad', 'Failed')
  if (applied?.isVerified) return badge('good', 'Applied to the standby')
  return badge('neutral', verification ? 'Files intact, no test restore' : 'Not verified')
}

function renderOmissions({ kind, omitted, unavailable }: LocatedPoint): string {
  if (unavailable) return html`<b class="over">${unavailable} unreadable</b>`
  return omitted
    ? plural(omitted, 'item')
    : html`<span class="quiet">${kind === 'imported' ? 'unknown' : 'nothing'}</span>`
}

function renderActions(point: LocatedPoint, overview: SourceOverview, context: FormContext): string {
  const { source, id } = point
  const path = sourcePagePath(source)
  return actionBar([
    hasRole(context.person, roleToStart('restore'))
      ? linkButton('Restore', withQuery(`${path}/restore`, { point: id }))
      : '',
    actionMenu(`more-${id}`, [
      startForm(context, 'verifyRestore', 'Verify', { source, recoveryPoint: id }),
      renderHoldDialog(point, overview, context),
      canDownload(context.person, point)
        ? linkButton('Download', `${path}/points/${encodeURIComponent(id)}/download`)
        : '',
    ]),
  ])
}

const HOLD_ACTIONS = {
  hold: {
    label: 'Hold',
    input: { held: 'true' },
    effect: 'Retention keeps this recovery point until the hold is released.',
  },
  release: { label: 'Release', input: { held: 'false' }, effect: 'Retention may prune this recovery point again.' },
  acceptShrink: {
    label: 'Release',
    input: { acceptShrink: 'true' },
    effect:
      'This is the last backup from before data was lost or changed. Release it only if all marked changes were intended.',
  },
}

/** Renders a button that asks for the reason of a hold or release. */
function renderHoldDialog(
  { source, id, held }: LocatedPoint,
  { shrink, tableShrinks = [], tableChanges = [] }: SourceOverview,
  context: FormContext,
): string {
  const isShrinkHold = [shrink, ...tableShrinks, ...tableChanges.filter(({ isHeld }) => isHeld)].some(
    (found) => found?.heldId === id,
  )
  const { label, input, effect } = HOLD_ACTIONS[isShrinkHold ? 'acceptShrink' : held ? 'release' : 'hold']
  const reason = inputField('reason', 'Reason', { required: true })
  const form = startForm(
    context,
    'holdRecoveryPoint',
    `${label} the recovery point`,
    { source, recoveryPoint: id, ...input },
    reason,
  )
  return formDialog(`hold-${id}`, label, `${label} ${id}`, effect, form)
}

/** Renders the size and duration of the newest backups, with one series per kind. */
export function pointPlots(all: readonly LocatedPoint[]): string {
  const points = all.slice(0, MAX_PLOTTED_POINTS).reverse()
  if (points.length < 2) return ''
  const plot = (title: string, unit: 'bytes' | 'seconds', getValue: (point: LocatedPoint) => number) => {
    const series = [...Map.groupBy(points, ({ kind }) => kind)].map(([kind, ofKind]) => ({
      label: KIND_LABELS[kind],
      points: ofKind.map((point) => ({ createdAt: point.createdAt, value: getValue(point) })),
    }))
    return renderPlot(title, `${title} of the last ${plural(points.length, 'backup')}`, unit, series)
  }
  return html`<div class="columns">!${plot('Size', 'bytes', ({ sizeBytes }) => sizeBytes)}!${plot('Duration', 'seconds', getBackupSeconds)}</div>`
}

/** One line of a plot, oldest first. */
type PlotSeries = { label: string; points: { createdAt: string; value: number }[] }

/**
 * Renders a panel with a plot over time. assets/plots.js draws the element `holdfast-plot`. `label` is for screen
 * readers.
 */
export function renderPlot(
  title: string,
  label: string,
  unit: 'bytes' | 'seconds' | 'rows',
  lines: PlotSeries[],
): string {
  const series = lines.map(({ label, points }) => ({
    label,
    data: [points.map(({ createdAt }) => Date.parse(createdAt) / 1000), points.map(({ value }) => value)],
  }))
  const data = JSON.stringify({ unit, timeZone: getLocalTimeZone(), series })
  return panel(
    title,
    html`<holdfast-plot role="img" aria-label="${label}" data-plot="${data}">This plot needs JavaScript.</holdfast-plot>`,
  )
}
