/** What the first screen and the page of a source both show of it. */
import { html } from 'ghtml'
import { bytes, moment, span } from '../../core/readable.ts'
import { missesRpo, missesRto } from '../../state/objectives.ts'
import type { SourceOverview } from '../../state/overview.ts'
import { type Act, startForm } from './forms.ts'
import { command, figureList } from './parts.ts'

export function sourceFigures(source: SourceOverview, now: number): string {
  if (source.isUnknown) return ''
  const { points, verified, lossSeconds, restoreSeconds, rpoSeconds, rtoSeconds, sizeBytes, next } = source
  const loss = lossSeconds === undefined ? (points === 0 ? 'everything' : 'unknown') : span(lossSeconds)
  const restore = restoreSeconds === undefined ? 'unknown' : span(restoreSeconds)
  const all = [
    ['Verified up to', verified ? html`<time datetime="${verified.at}">${moment(verified.at)}</time>` : 'nothing verified'],
    ['Would lose at most', beside(loss, rpoSeconds, missesRpo(source))],
    ['Restore takes', beside(restore, rtoSeconds, missesRto(source))],
    ['Size', sizeBytes === undefined ? '–' : bytes(sizeBytes)],
    ['Next backup', next === undefined ? 'not scheduled' : `in ${span((Date.parse(next) - now) / 1000)}`],
  ] as const
  return figureList(all)
}

/** The value with its objective. */
function beside(value: string, objective: number | undefined, isMissed: boolean): string {
  if (objective === undefined) return value
  return html`!${isMissed ? html`<b class="over">${value}</b>` : value} <span class="quiet">(goal ${span(objective)})</span>`
}

/** With a button for who may press it, else with the command. */
export function problemPart({ text, command: said, remedy }: NonNullable<SourceOverview['problem']>, act: Act): string {
  const label = remedy?.type === 'backup' ? 'Back up now' : 'Verify now'
  const button = remedy ? startForm(act, remedy.type, label, remedy.input) : ''
  return html`<div class="problem"><span>${text}.</span> !${button === '' ? command(said) : button}</div>`
}
