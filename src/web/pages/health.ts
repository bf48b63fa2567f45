/**
 * Renders the health of sources: their key figures, their problems and the advisories about local backups and missing
 * sandboxes.
 */
import { html } from 'ghtml'
import { formatBytes, formatDuration, formatList, formatTimeSpan, plural } from '../../core/format.ts'
import type { HealthReason, SourceOverview } from '../../monitoring/status/health.ts'
import { formatNextAttempt } from '../../monitoring/status/failed-runs.ts'
import { missesRpo, missesRto } from '../../monitoring/status/recovery-objectives.ts'
import { EXPORT_KIT_COMMAND } from '../../monitoring/status/recovery-kit.ts'
import { describeMissingSandboxes, type QueueStatus } from '../../temporal/task-queues.ts'
import { runPagePath } from '../../contract/urls.ts'
import { actionBar, commandSnippet, linkButton, notice, renderTime } from './components.ts'
import { type FormContext, startForm } from './forms.ts'
import { formatStandbyStatus } from '../../monitoring/status/warm-standbys.ts'
import { findEarliestMoment } from '../../monitoring/status/overview.ts'

/** Returns the key figures of a source as terms and HTML values. `now` is in epoch milliseconds. */
export function listSourceFigures(source: SourceOverview, now: number): [term: string, value: string][] {
  if (source.isUnknown) return []
  const { newest, newestAt, verified, restoreSeconds, rpoSeconds, rtoSeconds, sizeBytes, next } = source
  const restore = restoreSeconds === undefined ? 'unknown' : formatDuration(restoreSeconds)
  const unscheduled = source.reasons.some(({ code }) => code === 'temporalUnreachable') ? 'unknown' : 'not scheduled'
  const unverified: [string, string][] =
    newestAt && newest !== verified?.id ? [['Newest backup', renderTime(newestAt, 'seconds')]] : []
  const standby: [string, string][] = source.warmStandby
    ? [[`Warm standby on ${source.warmStandby.server}`, html`${formatStandbyStatus(source.warmStandby, now)}`]]
    : []
  const earliest = findEarliestMoment(source)
  const [loss, lossNote] = describeLoss(source)
  return [
    ...unverified,
    ['Verified up to', verified ? renderTime(verified.at, 'seconds') : 'nothing verified'],
    ['Can go back to', earliest ? renderTime(earliest, 'seconds') : '–'],
    ['Would lose at most', renderWithObjective(loss, rpoSeconds, missesRpo(source)) + lossNote],
    ['Restore takes', renderWithObjective(restore, rtoSeconds, missesRto(source))],
    ...standby,
    ['Size', sizeBytes === undefined ? '–' : formatBytes(sizeBytes)],
    ['Next backup', next === undefined ? unscheduled : `in ${formatTimeSpan(now, next)}`],
  ]
}

/** Returns the loss of a default restore, and the HTML of a remark if no verified backup achieves that. */
function describeLoss({
  points,
  dropped,
  lossSeconds,
  defaultLossSeconds = lossSeconds,
}: SourceOverview): [string, string] {
  if (dropped) return ['–', html`<small class="quiet">dropped by !${renderTime(dropped.at)}</small>`]
  if (points === 0) return ['everything', '']
  if (defaultLossSeconds === undefined) return ['unknown', '']
  const loss = formatDuration(defaultLossSeconds)
  const verified = lossSeconds === undefined ? undefined : formatDuration(lossSeconds)
  const remark = verified ? `${verified} from a verified backup` : 'not verified'
  return [loss, verified === loss ? '' : html` <small class="quiet">${remark}</small>`]
}

/**
 * Renders a data loss or restore time with its recovery objective (RPO or RTO), and highlights a value that misses the
 * objective.
 */
function renderWithObjective(value: string, objective: number | undefined, isMissed: boolean): string {
  if (objective === undefined) return value
  return html`!${isMissed ? html`<b class="over">${value}</b>` : value} <small class="quiet">objective ${formatDuration(objective)}</small>`
}

/**
 * Renders each health problem with its cause and the command that fixes it. The most severe problem has a button
 * instead of the command, if the user may start the fix. `prefix` is HTML that precedes each problem.
 */
export function renderReasons(reasons: readonly HealthReason[], context: FormContext, prefix = ''): string[] {
  return reasons.map(({ text, detail, command, remedy, run, nextAttemptAt }, index) => {
    const label = remedy?.type === 'backup' ? 'Back up now' : 'Verify now'
    const button = remedy && index === 0 ? startForm(context, remedy.type, label, remedy.input) : ''
    const actions = (run === undefined ? '' : linkButton('Open the run', runPagePath(run))) + button
    const cause = detail && html`<p class="quiet">${detail}</p>`
    const retry = nextAttemptAt && html`<p class="quiet">${formatNextAttempt({ nextAttemptAt })}</p>`
    return html`<div class="reason"><div>!${prefix}<b>${text}.</b>!${cause}!${retry}</div>!${actionBar(actions || commandSnippet(command))}</div>`
  })
}

/** Renders a warning about the workers that have no sandbox. */
export function sandboxAdvisory(queues: readonly QueueStatus[]): string {
  const exposure = describeMissingSandboxes(queues)
  return exposure
    ? notice('warn', undefined, html`<p><b>${exposure.detail}.</b> To fix this, ${exposure.next}.</p>`)
    : ''
}

/** Renders the reminder to export a recovery kit, if there is one. */
export const kitAdvisory = (reminder: string | undefined): string =>
  reminder ? notice('warn', undefined, html`<p><b>${reminder}.</b> Run <code>${EXPORT_KIT_COMMAND}</code>.</p>`) : ''

const MAX_NAMES = 3

/**
 * Renders a warning about the sources whose only backups are on the same machine as their data. It does not affect
 * their health.
 */
export function localBackupAdvisory(sources: readonly string[]): string {
  if (sources.length === 0) return ''
  const names = sources.length > MAX_NAMES ? plural(sources.length, 'source') : formatList(sources)
  const text = html`<p><b>The backups of ${names} are on the same machine as the data.</b> If the machine or its disk fails, both are lost.
<a href="/repositories#replica">Add a replica on another machine</a></p>`
  return notice('warn', undefined, text)
}
