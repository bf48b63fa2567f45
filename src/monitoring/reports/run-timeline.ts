/** Merges the steps, waits and operator actions of a run and of its child runs into one timeline. */
import type { TracedStep, TracedWait } from '../../contract/run-trace.ts'
import { getStepTitle } from '../../contract/steps.ts'
import type { RunView, StepStatus } from '../../contract/updates-and-signals.ts'
import { capitalize } from '../../core/format.ts'
import type { RecordedRun } from './find-run.ts'
import { runName } from '../../results/run-name.ts'

export interface TimelineEvent {
  /** The start of the event (ISO 8601). */
  at: string
  type: 'step' | 'wait' | 'action' | 'milestone'
  /** The ID of a step, or the cause of a wait. */
  id?: string
  /** The child run that the event belongs to, such as `Failover` or, in a set, `Restore of orders`. */
  run?: string
  title: string
  status?: StepStatus | 'refused'
  seconds?: number
  detail?: string
  /** The person who took an action. */
  actor?: string
  /** How the actor was identified. `declared` means not authenticated. */
  authentication?: string
  /** The name of an action in the API, such as `approve` or `retryStep`. */
  action?: string
}

/** Returns the events of a run and of all its descendants, oldest first. */
export function buildTimeline(run: RecordedRun): TimelineEvent[] {
  const { report, trace } = run
  const { irreversibleAt } = trace
  // Events of one workflow task have the same time. They keep this order, in which an action precedes its effects.
  const events: TimelineEvent[] = [
    ...(report.actions ?? []).map((action) => describeAction(run, action)),
    ...(irreversibleAt ? [{ at: irreversibleAt, type: 'milestone', title: 'Point of no return' } as const] : []),
    ...trace.steps.map((step) => describeStep(run, step)),
    ...trace.waits.map((wait) => describeWait(run, wait)),
    ...run.children.flatMap((child) => {
      const { subject } = child.trace
      const name = runName({ type: child.workflow, subject: subject === trace.subject ? undefined : subject })
      return buildTimeline(child).map((event) => ({ ...event, run: event.run ?? name }))
    }),
  ]
  return events.sort((a, b) => Date.parse(a.at) - Date.parse(b.at))
}

/** Returns the seconds from a time to the end of a run. */
export const secondsUntilEnd = ({ at: end }: RecordedRun, start: string): number =>
  Math.max(0, Date.parse(end) - Date.parse(start)) / 1000

function describeStep(
  run: RecordedRun,
  { status, startedAt: at, seconds, detail, failures, ...identity }: TracedStep,
): TimelineEvent {
  if (identity.id === 'note') return { at, type: 'milestone', title: 'Note', detail }
  const step = { at, type: 'step', id: identity.id, title: getStepTitle(identity) } as const
  if (status !== 'running')
    return { ...step, status, seconds, detail: failures ? `${failures} times; last: ${detail}` : detail }
  return { ...step, status: run.outcome === 'failed' ? 'failed' : 'stopped', seconds: secondsUntilEnd(run, at), detail }
}

/** Returns the title of the step that an operator has named. */
function findStepTitle({ trace }: RecordedRun, name: string): string {
  const step = trace.steps.find((traced) => traced.name === name)
  return step ? getStepTitle(step) : name
}

function describeWait(run: RecordedRun, { cause, subject = '', startedAt: at, seconds }: TracedWait): TimelineEvent {
  const wait = { at, type: 'wait', id: cause, seconds: seconds ?? secondsUntilEnd(run, at) } as const
  if (cause === 'approval') return { ...wait, title: 'Wait for approval' }
  if (cause === 'lock') return { ...wait, title: 'Wait for another run', detail: subject }
  return subject === 'pause'
    ? { ...wait, title: 'Paused' }
    : { ...wait, title: 'Wait for an operator', detail: findStepTitle(run, subject) }
}

/** The titles of the actions of operators. An action that is not listed is shown by its name. */
const ACTION_TITLES: Record<string, string> = {
  approve: 'Approval',
  confirm: 'Confirmation',
  reject: 'Rejection',
  retryStep: 'Retry',
  skipStep: 'Skip',
  completeStep: 'Completion',
  attestFenced: 'Confirmation of the fence',
  continueUnplanned: 'Request to continue as an unplanned failover',
  cancel: 'Cancellation',
  postpone: 'Postponement',
}

function describeAction(
  run: RecordedRun,
  { at, actor, authentication, action, reason, step, secondPerson, refused }: RunView['log'][number],
): TimelineEvent {
  const people = secondPerson ? `${actor} and ${secondPerson}` : actor
  const title = `${ACTION_TITLES[action] ?? capitalize(action)}${step ? ` of “${findStepTitle(run, step)}”` : ''} by ${people}`
  return {
    at,
    type: 'action',
    title,
    actor,
    authentication,
    action,
    status: refused ? 'refused' : undefined,
    detail: refused ?? reason,
  }
}
