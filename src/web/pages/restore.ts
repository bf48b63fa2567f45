/** The restore page of a source: selects a recovery point or a time, and what to restore where. */
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { getConfigEntry } from '../../config/lookup.ts'
import { errors, ignoreErrorCodes } from '../../core/errors.ts'
import { formatBytes, formatLocalTime, formatTimeSpan, plural } from '../../core/format.ts'
import { getWindowStart } from '../../core/wal/pitr-plan.ts'
import { formatWindow } from '../../monitoring/status/source-history.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import { findVerifiedAlternative, newestFirst } from '../../core/points/selection-rules.ts'
import { formatWarning } from '../../core/warnings.ts'
import { type ResolvedPoint, chooseRecoveryPoint, listChoiceWarnings } from '../../restore/choose-point.ts'
import { openSourceRepositories } from '../../restore/source-repositories.ts'
import { listPointsWithForks } from '../../history/archived-timelines.ts'
import { addRetiredSource, findRetiredSource, retiredSourceError } from '../../config/discovery/retired-sources.ts'
import type { WebContext } from '../api.ts'
import { hasRole, roleToStart } from '../roles.ts'
import { sourcePagePath } from '../../contract/urls.ts'
import {
  commandSnippet,
  emptyState,
  figureList,
  linkButton,
  notice,
  pageHeading,
  panel,
  renderTable,
  renderTime,
} from './components.ts'
import { type FormContext, inputField, optionalCredentials, selectField, startForm, checkbox } from './forms.ts'
import { renderPage, sendHtml } from './layout.ts'
import { renderKind, verificationBadge } from './recovery-points.ts'
import { readTableChoices, renderTablePicker, type TableChoices } from './restore-tables.ts'
import type { HistoryWindow } from '../../history/recovery-history.ts'
import { readHistory } from '../../history/read-history.ts'
import { getTraits, loadDriver } from '../../drivers/registry.ts'
import { canDownload } from '../download.ts'
import { listTableMarks, type RestoreFormQuery } from './table-changes.ts'
import { READS } from '../effects.ts'

/** The data that the restore page shows. */
interface RestorePageData {
  source: string
  /** The recovery points of the source, newest first. */
  points: readonly PointSummary[]
  /** The recovery point to restore. Absent if the source has none, or only safety backups. */
  selected?: ResolvedPoint
  /** True if the source is no longer configured, so it has no live system to restore into. */
  isRetired?: boolean
  /** True to offer a point-in-time recovery instead of the selected recovery point. */
  isPointInTime?: boolean
  /**
   * A description of the parts of a recovery point that can be restored individually. Absent if the driver cannot
   * restore parts.
   */
  partsHint?: string
  hasPatterns?: boolean
  /** True if the driver can leave out damaged files or rejected objects. */
  canSkip?: boolean
  /** Set if individual tables can be restored and then copied into the live database. */
  tables?: TableChoices
  /** The names of the servers that the source can be restored to. */
  servers?: readonly string[]
  /** The point-in-time recovery windows, if the source archives WAL. */
  windows?: HistoryWindow[]
  /** The error message if the point-in-time recovery windows could not be read. */
  windowProblem?: string
  /** True if a time becomes a dump, which every kind of restore can load. */
  canUseServerWal?: boolean
}

type RestoreRequest = { Params: { name: string }; Querystring: RestoreFormQuery & { time?: string } }

/**
 * Registers the restore page. `?point=ID` selects a recovery point, `?table=NAME` a table, `?revert` asks for its
 * columns, and `?time` switches to point-in-time recovery.
 */
export function addRestorePage(server: FastifyInstance, context: WebContext): void {
  const { services } = context
  server.get<RestoreRequest>(
    '/sources/:name/restore',
    READS,
    async ({ params: { name: source }, query, person }, reply) => {
      const form = { person, once: new Date().toISOString() }
      const { retired } = await findRetiredSource(services, context.config, source)
      if (retired && !retired.isDump) throw retiredSourceError(retired)
      const config = retired ? addRetiredSource(context.config, retired) : context.config
      const settings = getConfigEntry('source', config.sources, source)
      const [listing, choices] = await Promise.all([
        listPointsWithForks({ ...context, config }, source),
        retired ? { isRetired: true } : readDriverChoices(context, source),
      ])
      const points = listing.points.toSorted(newestFirst)
      const { point = 'latest' } = query
      const choosing = chooseRecoveryPoint(openSourceRepositories({ ...context, config }, source), {
        recoveryPoint: point,
      })
      const selected = await (point === 'latest' ? choosing.catch(ignoreErrorCodes('NOT_FOUND')) : choosing)
      const marks = listTableMarks(points)
      const hasTables = selected && !retired && getTraits(settings).canRestoreTables && canRestore(form)
      const listed = hasTables ? await readTableChoices(context, { source, id: selected.id }, marks) : undefined
      const tables = listed && {
        ...listed,
        selected: query.table,
        canPropose: point === 'latest',
        canSelectRows: canDownload(person, {}),
        canRevert: getTraits(settings).canRevertColumns,
        isRevert: query.revert !== undefined,
      }
      const { inPlace } = await loadDriver(settings)
      const servers = inPlace?.restoreOptions?.includes('server') ? Object.keys(config.servers) : []
      return sendHtml(
        reply,
        restorePage(
          {
            source,
            points,
            selected,
            tables,
            servers,
            canUseServerWal: getTraits(settings).canUseServerWal,
            isPointInTime: query.time !== undefined,
            ...choices,
          },
          form,
        ),
      )
    },
  )
}

async function readDriverChoices(context: WebContext, source: string): Promise<Partial<RestorePageData>> {
  const driver = await context.services.repositoryDriver(source, context.config.sources[source]?.host)
  const partsHint = driver.restoreOptions?.includes('parts') ? (driver.partsHint ?? 'names of its parts') : undefined
  const { windows, problem } = await readHistory(context, source)
  const canSkip = driver.restoreOptions?.includes('skipUnrestorable')
  const hasPatterns = driver.restoreOptions?.includes('patterns')
  return { partsHint, hasPatterns, canSkip, windows, windowProblem: problem }
}

const canRestore = ({ person }: FormContext): boolean => hasRole(person, roleToStart('restore'))

/** Renders the complete restore page. The form appears only for users who may start a restore. */
export function restorePage(data: RestorePageData, context: FormContext): string {
  const { source, points, windowProblem } = data
  const now = Date.parse(context.once)
  const path = sourcePagePath(source)
  const hasWindows = (data.windows?.length ?? 0) > 0
  const isPointInTime = hasWindows && data.isPointInTime === true
  const otherMode = isPointInTime
    ? linkButton('Restore a recovery point', `${path}/restore`)
    : linkButton('Restore to a point in time', `${path}/restore?time`)
  const main = [pageHeading(`Restore ${source}`, { parent: [source, path], actions: hasWindows ? otherMode : '' })]
  if (windowProblem !== undefined)
    main.push(notice('warn', undefined, html`<p>The point-in-time recovery windows are unknown: ${windowProblem}</p>`))
  if (points.length === 0)
    main.push(panel(undefined, emptyState('There is no recovery point yet', 'Take a backup first.')))
  else
    main.push(
      isPointInTime ? renderWindows(data, now) : renderPointChoice(data, now),
      renderForm({ ...data, isPointInTime }, context),
    )
  return renderPage(
    { title: `Restore ${source}`, section: 'sources', at: context.once, person: context.person },
    main.join(''),
  )
}

const MAX_POINTS_LISTED = 15

function renderPointChoice(data: RestorePageData, now: number): string {
  const { source, points, selected, tables } = data
  const tableQuery =
    tables?.selected && `&table=${encodeURIComponent(tables.selected)}${tables.isRevert ? '&revert=true' : ''}`
  const point = points.find(({ id }) => id === selected?.id)
  const link = (id: string, text: string) =>
    html`<a href="${sourcePagePath(source)}/restore?point=${encodeURIComponent(id)}${tableQuery}">!${text}</a>`
  const rows = points
    .slice(0, MAX_POINTS_LISTED)
    .map((other) => [
      link(other.id, renderTime(other.createdAt, 'seconds')),
      renderKind(other),
      verificationBadge(other),
      formatBytes(other.sizeBytes),
    ])
  const others = html`<details!${point ? '' : ' open'}><summary>Choose another recovery point</summary>
!${renderTable('Recovery points', ['Taken', 'Kind', 'Verification', 'Size'], rows)}
!${points.length > rows.length ? html`<p><a href="${sourcePagePath(source)}">All ${points.length} recovery points</a></p>` : ''}</details>`
  if (!point || !selected)
    return panel('Recovery point', [
      html`<p>There are only safety backups, which hold data that a restore replaced.</p>`,
      others,
    ])
  const figures = figureList([
    [
      'Taken',
      html`!${renderTime(point.createdAt, 'seconds')} <span class="quiet">${formatTimeSpan(point.createdAt, now)} ago</span>`,
    ],
    ['Kind', renderKind(point)],
    ['Verification', verificationBadge(point)],
    ['Size', formatBytes(point.sizeBytes)],
    ['ID', html`<code>${point.id}</code>`],
  ])
  const verified = findVerifiedAlternative(point.id, points)
  const verifiedNote =
    verified &&
    html`<p>This recovery point is not verified yet. The newest verified one is from !${link(verified.id, renderTime(verified.createdAt, 'seconds'))}, and lacks the writes since then.</p>`
  const details = [
    figures,
    ...listChoiceWarnings(selected).map((warning) => notice('warn', undefined, html`<p>${formatWarning(warning)}</p>`)),
    verifiedNote ? notice('info', undefined, verifiedNote) : '',
  ].join('')
  // The style sheet shows the part that applies to the selected scope.
  const byScope = html`<div class="default-point">!${details}</div><p class="proposed-point"><b>Chosen for the tables that you select.</b> ${data.canUseServerWal && data.windows?.length ? 'Holdfast searches the WAL for the transaction to undo. If none stands out, it' : 'Holdfast'} uses the last recovery point before their rows were lost or changed, or the newest if it finds no such change. The preview names it before anything is copied back.</p>`
  return panel('Recovery point', [tables?.canPropose ? byScope : details, points.length > 1 ? others : ''])
}

function renderWindows(data: RestorePageData, now: number): string {
  const { windows = [] } = data
  const isForked = new Set(windows.map(({ timeline }) => timeline)).size > 1
  const lines = windows.map(
    ({ from, to, timeline }) =>
      html`<li>${formatWindow(getWindowStart({ from, to }), to.time, (time) => formatLocalTime(time, 'seconds'))}${isForked ? `, on timeline ${timeline}` : ''}</li>`,
  )
  const gaps = windows.filter(({ endReason }) => endReason === 'gap' || endReason === 'damage').length
  return panel('Recovery windows', [
    renderTimeline(windows, now),
    html`<p>You can restore to any time in these windows:</p><ul>!${lines}</ul>`,
    isForked ? html`<p class="quiet">Each failover and each restore in place begins a new timeline.</p>` : '',
    gaps === 0
      ? ''
      : html`<p class="problem">The WAL has ${plural(gaps, 'gap')}. Times in a gap cannot be restored.</p>`,
  ])
}

const TIMELINE_WIDTH = 1000
const AXIS_FRACTIONS = [0, 0.25, 0.5, 0.75, 1]

/** Renders the recovery windows on a time axis that ends at `now`, in epoch milliseconds. */
function renderTimeline(windows: HistoryWindow[], now: number): string {
  const first = Math.min(...windows.map(({ from }) => Date.parse(from.time)))
  if (first >= now) return ''
  const x = (time: string) => Math.round(((Date.parse(time) - first) * TIMELINE_WIDTH) / (now - first))
  const bars = windows.map(
    ({ from, to }) => html`<rect x="${x(from.time)}" width="${Math.max(x(to.time) - x(from.time), 2)}" height="16"/>`,
  )
  const ticks = AXIS_FRACTIONS.map((fraction) => `M${fraction * TIMELINE_WIDTH} 20v6`)
  const labels = AXIS_FRACTIONS.map(
    (fraction) => html`<span>${formatLocalTime(first + fraction * (now - first))}</span>`,
  )
  return html`<div class="recovery-windows" aria-hidden="true"><svg viewBox="0 0 ${TIMELINE_WIDTH} 26" preserveAspectRatio="none">!${bars}<path d="M0 20H${TIMELINE_WIDTH}${ticks}"/></svg><p class="quiet">!${labels}</p></div>`
}

function renderForm(data: RestorePageData, context: FormContext): string {
  const { source, selected, isPointInTime, isRetired, partsHint, tables, servers = [] } = data
  if (!selected) return ''
  if (!canRestore(context))
    return panel(
      undefined,
      html`<p>Restoring needs the role operator. The command is: !${commandSnippet(`holdfast restore ${source} ${selected.id}`)}</p>`,
    )
  const isTableRepair =
    tables?.tables.some(({ isMissing, marks }) => isMissing || (marks && tables.canPropose) || tables.selected) === true
  const isInstanceOnly = isPointInTime && !data.canUseServerWal
  const choices = [
    renderScope(
      'new-instance',
      'To a new instance',
      'A private copy next to the live system, which is not changed.',
      !isTableRepair,
    ),
    tables
      ? renderScope(
          'tables',
          'Some tables',
          'You see which rows, views and keys were lost, also by cascade, and then copy them back.',
          isTableRepair,
          renderTablePicker(tables, isPointInTime === true),
        )
      : '',
    servers.length > 0 && !isInstanceOnly
      ? renderScope(
          'server',
          'To a server',
          'Creates a database there. To replace one, you first confirm a preview.',
          false,
          selectField(
            'server',
            'Server',
            servers.map((name) => [name, name]),
          ) + inputField('into', 'Database', { value: `${source}_copy` }),
        )
      : '',
    isInstanceOnly || isRetired
      ? ''
      : renderScope(
          'in-place',
          'In place',
          'Replaces the live data, after you have confirmed a preview. A safety backup is taken first. A dropped database is created again.',
          false,
          optionalCredentials(source) +
            (hasRole(context.person, 'admin')
              ? checkbox('safetyBackup', 'Take no safety backup, for example because the live data is corrupt', 'false')
              : ''),
        ),
  ]
  const timeHint = `A time before the mistake, with its zone, like “${formatLocalTime(Date.now(), 'seconds')}”, or like “20m ago”. You can paste it from this page, psql or PostgreSQL's log.`
  const fields = [
    isPointInTime ? inputField('target.time', 'Target time', { required: true, hint: timeHint }) : '',
    html`<fieldset class="scopes"><legend class="visually-hidden">What to restore</legend>!${choices}</fieldset>`,
    partsHint && !isPointInTime
      ? inputField('parts[]', 'Parts', { hint: `Optional: ${partsHint}, separated by commas.` })
      : '',
    data.hasPatterns && !isPointInTime
      ? inputField('patterns[]', 'Patterns', { hint: 'Optional: globs like **/*.jpg, separated by commas.' })
      : '',
    data.canSkip && !isPointInTime
      ? checkbox('skipUnrestorable', 'Go on without the items that cannot be restored, and list them')
      : '',
    inputField('reason', 'Reason', { hint: 'Optional. It is shown with the run and stored in the audit log.' }),
  ].join('')
  const form = isPointInTime
    ? startForm(context, isInstanceOnly ? 'pointInTimeRecovery' : 'restore', 'Restore to this time', { source }, fields)
    : startForm(context, 'restore', 'Restore', { source, recoveryPoint: selected.id }, fields)
  return panel('What to restore', form)
}

/** Renders one choice of the restore form. The style sheet shows its `fields` only while it is selected. */
const renderScope = (value: string, title: string, explanation: string, isSelected: boolean, fields = ''): string =>
  html`<div><label class="choice"><input type="radio" name="scope" value="${value}"!${isSelected ? ' checked' : ''}><span><b>${title}</b> <span class="quiet">${explanation}</span></span></label>
!${fields && html`<div class="scope-fields">!${fields}</div>`}</div>`

/**
 * Converts the field `scope` of the restore form to workflow input, and drops the fields of the other choices. Returns
 * input without a scope unchanged, such as the input of a repeated request.
 *
 * @throws INPUT_INVALID if tables are to be restored and none is selected.
 */
export function applyRestoreScope({ scope, ...input }: Record<string, unknown>): Record<string, unknown> {
  if (scope === undefined) return input
  const {
    tables,
    relatedTables,
    proposesPoint,
    where,
    revert,
    credentials,
    safetyBackup,
    skipUnrestorable,
    server,
    into,
    parts,
    patterns,
    ...shared
  } = input
  if (scope === 'server') return { ...shared, server, into, skipUnrestorable }
  if (scope === 'in-place')
    return { ...shared, parts, patterns, inPlace: true, credentials, safetyBackup, skipUnrestorable }
  if (scope !== 'tables') return { ...shared, parts, patterns, skipUnrestorable }
  if (tables === undefined)
    throw errors.inputInvalid('No table is selected', { object: 'tables', next: 'go back and select a table' })
  return {
    ...shared,
    ...(proposesPoint !== undefined && { recoveryPoint: 'latest' }),
    tables,
    ...(where !== undefined && { where }),
    ...(revert !== undefined && { revert }),
    ...(relatedTables === false && { relatedTables }),
  }
}
