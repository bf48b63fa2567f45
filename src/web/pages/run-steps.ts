/** Renders the progress of a run: a bar for each running activity, and the steps on a time axis. */
import { html } from 'ghtml'
import { getStepTitle } from '../../contract/steps.ts'
import type { StepStatus, StepView } from '../../contract/updates-and-signals.ts'
import { capitalize, formatDuration, formatLocalTime } from '../../core/format.ts'
import { formatAmount, type RunDescription } from '../../temporal/runs/describe.ts'
import { badge, panel, progressBar, type Tone } from './components.ts'

const STEP_BADGES: Record<StepStatus, readonly [Tone, label: string]> = {
  waiting: ['neutral', 'Waiting'],
  running: ['info', 'Running'],
  done: ['good', 'Done'],
  failed: ['bad', 'Failed'],
  stopped: ['neutral', 'Stopped'],
  skipped: ['neutral', 'Skipped'],
  undone: ['neutral', 'Rolled back'],
}

/** Renders the progress of the running activities, or what the run is waiting for. */
export function renderProgress({ view, progress = [] }: RunDescription): string {
  if (view?.blockedBy) return panel(undefined, progressBar(`Waiting for ${view.blockedBy}`, undefined))
  const running = view?.steps.findLast(({ status }) => status === 'running')
  const title = running ? getStepTitle(running) : capitalize(view?.phase ?? 'starting')
  const bars = (progress.length > 0 ? progress : [{}]).map((activity) => {
    const { phase, bytes, totalBytes, behind } = activity
    const fraction = bytes !== undefined && totalBytes ? Math.min(1, bytes / totalBytes) : undefined
    const detail = [phase !== 'starting' && phase, formatAmount(activity), behind && `behind ${behind.join(', ')}`]
    return progressBar(title, fraction, detail.filter(Boolean).join(' · '))
  })
  return panel(undefined, bars)
}

/** The distances between the ticks of the time axis, in seconds. */
const TICK_SECONDS = [0.25, 0.5, 1, 2, 3, 5, 10, 15, 30, 60, 120, 180, 300, 600, 900, 1800, 3600, 7200, 21_600, 86_400]
const TICKS = [0, 1, 2, 3, 4]

const formatSeconds = (seconds: number): string =>
  seconds < 10 ? `${Number(seconds.toFixed(2))} s` : formatDuration(seconds)

/**
 * Renders the steps of a run as bars on an axis that begins at the start of the run. `now` is in epoch milliseconds.
 */
export function renderSteps({ startedAt, endedAt, view }: RunDescription, now: number): string {
  if (!view || view.steps.length === 0) return ''
  const start = Date.parse(startedAt)
  const elapsed = ((endedAt === undefined ? now : Date.parse(endedAt)) - start) / 1000
  const tick = TICK_SECONDS.find((seconds) => seconds * 4 >= elapsed) ?? Math.ceil(elapsed / 4 / 86_400) * 86_400
  const toPercent = (seconds: number) => `${Math.max(0, (seconds * 25) / tick).toFixed(2)}%`
  const grid = TICKS.map((at) => html`<line x1="${at * 25}%" x2="${at * 25}%" y2="100%"/>`)

  const renderStep = ({ status, startedAt, seconds, detail, ...step }: StepView) => {
    const [tone, label] = STEP_BADGES[status] ?? STEP_BADGES.waiting
    const offset = startedAt === undefined ? undefined : (Date.parse(startedAt) - start) / 1000
    const length = seconds ?? Math.max(0, elapsed - (offset ?? 0))
    // The minimum width keeps a short step visible.
    const bar =
      offset !== undefined &&
      html`<rect x="${toPercent(offset)}" y="25%" width="${toPercent(Math.max(length, tick / 50))}" height="50%" rx="2"/>`
    const times = startedAt && `${formatLocalTime(startedAt, 'seconds')}, ${formatSeconds(length)}`
    return html`<li class="${tone}"><div><b>${getStepTitle(step)}</b> !${badge(tone, label)}<p class="quiet">${[times, detail].filter(Boolean).join(' · ')}</p></div>
<svg aria-hidden="true">!${grid}!${bar || ''}</svg></li>`
  }
  const axis = TICKS.map((at) => html`<text x="${at * 25}%" y="75%">${formatSeconds(at * tick)}</text>`)
  return panel(
    'Steps',
    html`<ol class="steps"><li aria-hidden="true"><div></div><svg>!${axis}</svg></li>!${view.steps.filter(({ id }) => id !== 'note').map(renderStep)}</ol>`,
  )
}
