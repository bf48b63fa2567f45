/** What can be restored, over time: the moments that the archived log covers, its gaps, and each recovery point. */
import { html } from 'ghtml'
import type { RecoveryWindows } from '../../core/planning.ts'
import type { PointSummary } from '../../core/records.ts'
import { formatLocalTime, plural } from '../../core/readable.ts'

const TIMELINE_WIDTH = 1000
const TIMELINE_HEIGHT = 36
const TIMELINE_Y = 18

/** Renders the recovery points and recovery windows on a time axis that ends at `now`, in epoch milliseconds. */
export function renderTimeline(points: readonly PointSummary[], windows: RecoveryWindows | undefined, now: number): string {
  const spans = (windows?.windows ?? [])
    .filter(({ alone }) => !alone)
    .map(({ from, to }) => [Date.parse(from.time), Date.parse(to.time)] as const)
  const first = Math.min(...spans.map(([from]) => from), ...points.map(({ createdAt }) => Date.parse(createdAt)))
  if (!Number.isFinite(first) || first >= now) return ''
  const x = (at: number) => Math.round(((at - first) * (TIMELINE_WIDTH - 12)) / (now - first)) + 6
  const covered = spans.map(([from, to]) => {
    const title = `Every moment from ${formatLocalTime(from)} to ${formatLocalTime(to)}`
    return html`<path class="verified" d="M${x(from)} ${TIMELINE_Y}H${Math.max(x(to), x(from) + 2)}"><title>${title}</title></path>`
  })
  const marks = points.map(({ createdAt, good, proof }) => {
    const state = good ? 'verified' : proof?.ok === false ? 'failed' : 'backup'
    return html`<path class="${state} point" d="M${x(Date.parse(createdAt))} 4V32"><title>${formatLocalTime(createdAt)}</title></path>`
  })
  const every = spans.length > 0 ? `, and every moment of ${plural(spans.length, 'period')}` : ''
  const words = `${plural(points.length, 'recovery point')} since ${formatLocalTime(first)}${every}`
  return html`<svg class="timeline" viewBox="0 0 ${TIMELINE_WIDTH} ${TIMELINE_HEIGHT}" preserveAspectRatio="none" role="img" aria-label="${words}">!${covered}!${marks}</svg>
<p class="quiet ends"><span>${formatLocalTime(first)}</span><span>now</span></p>`
}
