/** What the first screen and the page of a source both show of it. */
import { html } from 'ghtml'
import { formatBytes, formatLocalTime, formatDuration } from '../../core/readable.ts'
import type { HealthReason } from '../../state/health.ts'
import { missesRpo, missesRto } from '../../state/objectives.ts'
import type { SourceOverview } from '../../state/overview.ts'
import { type FormContext, startForm } from './forms.ts'
import { commandSnippet, figureList } from './parts.ts'

/** Renders the key figures of a source, for its own page and for the start page. */
export function sourceFigures(source: SourceOverview, now: number): string {
  if (source.isUnknown) return ''
  const { points, verified, lossSeconds, restoreSeconds, rpoSeconds, rtoSeconds, sizeBytes, next } = source
  const loss = lossSeconds === undefined ? (points === 0 ? 'everything' : 'unknown') : formatDuration(lossSeconds)
  const restore = restoreSeconds === undefined ? 'unknown' : formatDuration(restoreSeconds)
  const unscheduled = source.reasons.some(({ code }) => code === 'temporalUnreachable') ? 'unknown' : 'not scheduled'
  const all = [
    ['Verified up to', verified ? html`<time datetime="${verified.at}">${formatLocalTime(verified.at)}</time>` : 'nothing verified'],
    ['Would lose at most', renderWithObjective(loss, rpoSeconds, missesRpo(source))],
    ['Restore takes', renderWithObjective(restore, rtoSeconds, missesRto(source))],
    ['Size', sizeBytes === undefined ? '–' : formatBytes(sizeBytes)],
    ['Next backup', next === undefined ? unscheduled : `in ${formatDuration((Date.parse(next) - now) / 1000)}`],
  ] as const
  return figureList(all)
}

/** Renders a value followed by its objective, and highlights the value if it misses the objective. */
function renderWithObjective(value: string, objective: number | undefined, isMissed: boolean): string {
  if (objective === undefined) return value
  return html`!${isMissed ? html`<b class="over">${value}</b>` : value} <span class="quiet">(goal ${formatDuration(objective)})</span>`
}

/** One line per reason. The worst has a button if the user may start its remedy; the others show their command. */
export function renderReasons(reasons: readonly HealthReason[], act: FormContext): string[] {
  return reasons.map(({ text, detail, command: next, remedy }, index) => {
    const label = remedy?.type === 'backup' ? 'Back up now' : 'Verify now'
    const button = remedy && index === 0 ? startForm(act, remedy.type, label, remedy.input) : ''
    const sentence = detail === undefined ? `${text}.` : `${text}: ${detail}`
    return html`<div class="problem"><span>${sentence}</span> !${button === '' ? commandSnippet(next) : button}</div>`
  })
}
