/** What can be restored, over time: the moments that the archived log covers, its gaps, and each recovery point. */
import { html } from 'ghtml'
import type { Windows } from '../../core/planning.ts'
import type { PointSummary } from '../../core/records.ts'
import { moment, plural } from '../../core/readable.ts'

const WIDTH = 1000
const HEIGHT = 36
const LINE = 18

/** Renders the recovery points and recovery windows on a time axis that ends at `now`, in epoch milliseconds. */
export function timeline(points: readonly PointSummary[], windows: Windows | undefined, now: number): string {
  const spans = (windows?.windows ?? [])
    .filter(({ alone }) => !alone)
    .map(({ from, to }) => [Date.parse(from.time), Date.parse(to.time)] as const)
  const first = Math.min(...spans.map(([from]) => from), ...points.map(({ createdAt }) => Date.parse(createdAt)))
  if (!Number.isFinite(first) || first >= now) return ''
  const x = (at: number) => Math.round(((at - first) * (WIDTH - 12)) / (now - first)) + 6
  const covered = spans.map(([from, to]) => {
    const title = `Every moment from ${moment(from)} to ${moment(to)}`
    return html`<path class="verified" d="M${x(from)} ${LINE}H${Math.max(x(to), x(from) + 2)}"><title>${title}</title></path>`
  })
  const marks = points.map(({ createdAt, good, proof }) => {
    const state = good ? 'verified' : proof?.ok === false ? 'failed' : 'backup'
    return html`<path class="${state} point" d="M${x(Date.parse(createdAt))} 4V32"><title>${moment(createdAt)}</title></path>`
  })
  const every = spans.length > 0 ? `, and every moment of ${plural(spans.length, 'period')}` : ''
  const words = `${plural(points.length, 'recovery point')} since ${moment(first)}${every}`
  return html`<svg class="timeline" viewBox="0 0 ${WIDTH} ${HEIGHT}" preserveAspectRatio="none" role="img" aria-label="${words}">!${covered}!${marks}</svg>
<p class="quiet ends"><span>${moment(first)}</span><span>now</span></p>`
}
