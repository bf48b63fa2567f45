/** Recognizes sources that are waiting for their first backup, and renders the first steps of a new installation. */
import { html } from 'ghtml'
import type { Overview } from '../../monitoring/status/health.ts'
import { EXPORT_KIT_COMMAND } from '../../monitoring/status/recovery-kit.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import { badge, commandSnippet, HEALTH_LABELS, panel } from './components.ts'

/** The names of new sources, each with its first backup or verification if that is running. */
export type NewSources = ReadonlyMap<string, RunListing | undefined>

/**
 * Returns the sources that lack a verified backup only because they are new.
 * A source that has lost its recovery points, or has none although other sources have been backed up, is not new.
 */
export function findNewSources({ sources, runs }: Overview): NewSources {
  const backups = Map.groupBy(
    runs.filter(({ type }) => type === 'backup' || type === 'verifyRestore'),
    ({ subject }) => subject,
  )
  const candidates = sources.flatMap(({ source, health, points }) => {
    const own = backups.get(source) ?? []
    const running = own.findLast(({ endedAt }) => endedAt === undefined)
    const isEmpty = health === 'never' && !own.some(({ outcome }) => outcome === 'success' || outcome === 'degraded')
    return isEmpty || (health === 'unverified' && points === 1 && running) ? [[source, running] as const] : []
  })
  // `holdfast up` takes the first backups a few at a time, so the others are queued.
  const isStarting = candidates.some(([, running]) => running) || sources.every(({ points }) => points === 0)
  return new Map(isStarting ? candidates : [])
}

/** Renders the state of a new source. `run` is its running first backup. */
export const newSourceBadge = (run: RunListing | undefined): string =>
  run ? badge('info', 'First backup') : badge('neutral', HEALTH_LABELS.never)

const STEPS = [
  {
    title: 'Add a source',
    text: 'The configuration has no sources. Add one to holdfast.yaml, or start again in an empty folder.',
    command: 'holdfast init --connection postgres://…',
  },
  {
    title: 'Take the first backups',
    text: 'A backup counts once a restore of it was verified.',
    command: 'holdfast backup --all --verify full',
  },
  {
    title: 'Keep Holdfast running',
    text: 'Starts it after every reboot, so that the schedules run.',
    command: 'holdfast service install',
  },
  {
    title: 'Export a recovery kit',
    text: 'Without its keys, the backups cannot be read. Keep it on another machine.',
    command: EXPORT_KIT_COMMAND,
  },
]

/**
 * Renders the steps from an empty installation to backups that survive a reboot. Returns an empty string once a source
 * has a scheduled or second recovery point. The page cannot tell whether the kit has left this machine.
 */
export function firstSteps({ sources, groups, health }: Overview, newSources: NewSources): string {
  const isYoung = sources.every(({ points, newest = '_initial' }) => points <= 1 && /_(?:initial|manual)$/.test(newest))
  // Unlike INVOCATION_ID, this does not match a process in a terminal that systemd started.
  const isService = process.env['SYSTEMD_EXEC_PID'] === String(process.pid)
  const current = [sources.length + groups.length > 0, newSources.size === 0, isService, false].indexOf(false)
  if (!isYoung || (current >= 2 && (health !== 'recoverable' || sources.length === 0))) return ''
  const isRunning = [...newSources.values()].some(Boolean)
  const items = STEPS.map(({ title, text, command }, index) => {
    if (index < current) return html`<li class="done"><b>${title}</b><p class="quiet">Done.</p></li>`
    const action = index === current && isRunning ? badge('info', 'Running') : commandSnippet(command)
    return html`<li!${index === current ? ' aria-current="step"' : ''}><b>${title}</b><p class="quiet">${text}</p>!${action}</li>`
  })
  return panel('First steps', html`<ol class="first-steps">!${items}</ol>`)
}
