/** Renders the restore page of a source: a timeline, and forms to select the recovery point, the content and the target. */
import { html } from 'ghtml'
import { formatBytes, formatLocalTime, plural } from '../../core/format.ts'
import type { RecoveryWindows } from '../../core/pitr-plan.ts'
import type { PointSummary } from '../../core/records.ts'
import { hasRole, roleToStart } from '../roles.ts'
import { type FormContext, radioGroup, inputField, startForm } from './forms.ts'
import { renderPage } from './layout.ts'

/** The data that the restore page shows. */
export interface RestorePageData {
  source: string
  /** The recovery points of the source, newest first. */
  points: readonly PointSummary[]
  /** A description of the parts of a recovery point that can be restored individually. Absent if the driver cannot restore parts. */
  partsHint?: string
  /** True if individual tables can be restored and then copied into the live database. */
  hasTables?: boolean
  /** The point-in-time recovery windows, if the source archives WAL. */
  windows?: RecoveryWindows | undefined
  /** The error message if the point-in-time recovery windows could not be read. */
  windowProblem?: string | undefined
}

const MAX_POINTS_OFFERED = 30
const RESTORE_TARGETS = [
  ['new-instance', 'To a new instance. The live system is not touched'],
  ['in-place', 'In place. You see what would be replaced, and confirm it, before anything happens'],
] as const

/** Renders the complete restore page. The forms appear only for users who may start a restore. */
export function restorePage(restorable: RestorePageData, context: FormContext): string {
  const { source, points, windows, windowProblem } = restorable
  const main = html`<h1>Restore ${source}</h1>
!${canRestore(context) ? '' : html`<p class="notice neutral">Restoring needs the role operator. The command is: holdfast restore ${source}</p>`}
!${points.length === 0 ? html`<p>There is no recovery point yet.</p>` : renderTimeline(points, windows, Date.parse(context.once))}
!${renderRestoreForm(restorable, context)}!${windows ? renderPitrForm(source, windows, context) : ''}
!${windowProblem === undefined ? '' : html`<p class="notice neutral">The point-in-time recovery windows are unknown: ${windowProblem}</p>`}`
  return renderPage({ section: 'sources', title: `Restore ${source}`, at: context.once, person: context.person }, main)
}

const canRestore = (context: FormContext): boolean => hasRole(context.person, roleToStart('restore'))

function renderRestoreForm({ source, points, partsHint, hasTables }: RestorePageData, context: FormContext): string {
  if (points.length === 0 || !canRestore(context)) return ''
  const verified = points.find(({ verified }) => verified)
  const offered = [...(verified ? [verified] : []), ...points.filter((point) => point !== verified)].slice(0, MAX_POINTS_OFFERED)
  const choices = offered.map((point) => [point.id, pointLabel(point)] as const)
  const fields = [radioGroup('recoveryPoint', 'Recovery point', choices)]
  if (partsHint) fields.push(inputField('parts[]', 'Parts', { hint: `${partsHint}, separated by commas. Default: everything.` }))
  else if (hasTables) fields.push(tablesField())
  fields.push(radioGroup('target', 'Target', RESTORE_TARGETS))
  return html`<h2>Restore a recovery point</h2><section class="panel">!${startForm(context, 'restore', 'Restore', { source }, fields.join(''))}</section>`
}

const tablesField = (): string =>
  inputField('tables[]', 'Tables', {
    hint: 'Tables like public.orders, separated by commas. You see what would change before you copy them back. Default: everything.',
  })

const POINT_STATE_LABELS = { verified: 'verified', failed: 'VERIFICATION FAILED', backup: 'not verified' }

function getPointState({ verified, verification }: PointSummary): keyof typeof POINT_STATE_LABELS {
  if (verified) return 'verified'
  return verification?.ok === false ? 'failed' : 'backup'
}

const pointLabel = (point: PointSummary): string =>
  `${formatLocalTime(point.createdAt)}, ${POINT_STATE_LABELS[getPointState(point)]}, ${formatBytes(point.sizeBytes)}`

/** Renders the form for point-in-time recovery, with the available windows. */
function renderPitrForm(source: string, { windows, gaps }: RecoveryWindows, context: FormContext): string {
  const continuous = windows.filter(({ isBackupOnly }) => !isBackupOnly)
  if (continuous.length === 0) return ''
  const isForked = new Set(continuous.map((window) => window.timeline)).size > 1
  const lines = continuous.map(
    ({ from, to, timeline: number }) =>
      html`<li>${formatLocalTime(from.time, 'seconds')} to ${formatLocalTime(to.time, 'seconds')}${isForked ? `, on timeline ${number}` : ''}</li>`,
  )
  const missing = gaps.filter(({ expired }) => !expired).length
  const timeField = inputField('target.time', 'Target time', { type: 'datetime-local', required: true, hint: 'A time before the mistake.' })
  return html`<h2>Point-in-time recovery</h2><section class="panel"><p>To a new instance. The live system is not touched. You can restore to any time in these windows:</p><ul>!${lines}</ul>
!${isForked ? html`<p class="quiet">Each failover and each restore in place begins a new timeline.</p>` : ''}
!${missing === 0 ? '' : html`<p class="problem">The WAL has ${plural(missing, 'gap')}. Times in a gap cannot be restored.</p>`}
!${startForm(context, 'pointInTimeRecovery', 'Restore to this time', { source }, timeField + tablesField())}</section>`
}

const TIMELINE_WIDTH = 1000
const TIMELINE_HEIGHT = 36
const TIMELINE_Y = 18

/** Renders the recovery points and recovery windows on a time axis that ends at `now`, in epoch milliseconds. */
function renderTimeline(points: readonly PointSummary[], windows: RecoveryWindows | undefined, now: number): string {
  const spans = (windows?.windows ?? [])
    .filter(({ isBackupOnly }) => !isBackupOnly)
    .map(({ from, to }) => [Date.parse(from.time), Date.parse(to.time)] as const)
  const first = Math.min(...spans.map(([from]) => from), ...points.map(({ createdAt }) => Date.parse(createdAt)))
  if (!Number.isFinite(first) || first >= now) return ''
  const x = (at: number) => Math.round(((at - first) * (TIMELINE_WIDTH - 12)) / (now - first)) + 6
  const covered = spans.map(([from, to]) => {
    const title = `Recovery window from ${formatLocalTime(from)} to ${formatLocalTime(to)}`
    return html`<path class="verified" d="M${x(from)} ${TIMELINE_Y}H${Math.max(x(to), x(from) + 2)}"><title>${title}</title></path>`
  })
  const marks = points.map(
    (point) =>
      html`<path class="${getPointState(point)} point" d="M${x(Date.parse(point.createdAt))} 4V32"><title>${formatLocalTime(point.createdAt)}</title></path>`,
  )
  const windowsNote = spans.length > 0 ? `, and ${plural(spans.length, 'recovery window')}` : ''
  const ariaLabel = `${plural(points.length, 'recovery point')} since ${formatLocalTime(first)}${windowsNote}`
  return html`<svg class="timeline" viewBox="0 0 ${TIMELINE_WIDTH} ${TIMELINE_HEIGHT}" preserveAspectRatio="none" role="img" aria-label="${ariaLabel}">!${covered}!${marks}</svg>
<p class="quiet ends"><span>${formatLocalTime(first)}</span><span>now</span></p>`
}
