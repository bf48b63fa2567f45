/**
 * The course of a drill, restore or failover, as its audit record stores it in `report.trace`. Reports are built from
 * these values.
 */
import type { FailoverPlan } from './failover.ts'
import type { RestoreScope } from './restore-scope.ts'
import type { RunView, StepView } from './updates-and-signals.ts'

/**
 * The workflows that have a report. Their audit records have a trace, and are indexed because they are much rarer than
 * the records of backups.
 */
export const REPORTED_WORKFLOWS: readonly string[] = [
  'drill',
  'failover',
  'failback',
  'restore',
  'pointInTimeRecovery',
  'recoverSite',
]

/**
 * One execution of a step. `seconds` is absent if it was still running when the run ended, or if its start was not
 * recorded.
 */
export interface TracedStep extends StepView {
  startedAt: string
  /** The number of consecutive failures that this entry stands for, if there were several. */
  failures?: number
}

/** A period in which a run waited. `seconds` is absent if the run ended while it waited. */
export interface TracedWait {
  cause: 'approval' | 'operator' | 'lock'
  /** The step that needed an operator, or the run that held the lock. */
  subject?: string
  startedAt: string
  seconds?: number
}

/** All times are in ISO 8601 format. */
export interface RunTrace {
  startedAt: string
  /** The source, set or failover group. */
  subject?: string
  /** The variant of the workflow, such as `planned` or `restore in-place`. */
  kind?: string
  /** The scope and the destination of a restore. */
  restore?: RestoreScope
  /** The ID of the schedule that started the run. */
  schedule?: string
  parentRunId?: string
  /** The child runs that have a report of their own. */
  children: { workflow: string; runId: string }[]
  /** Unlike the steps of the progress display, this list keeps the failure of a step that was retried. */
  steps: TracedStep[]
  waits: TracedWait[]
  /** The time at which the run passed its point of no return. */
  irreversibleAt?: string
  /** The last plan that was shown for approval. */
  plan?: RunView['plan']
  readiness?: FailoverPlan['checks']
  /** Set if a restore has compared the stored objects with the manifest. `damage` describes the objects that differ. */
  storedObjects?: { damage?: string }
  /** The rollback actions that ran. `problem` is set if the action failed. */
  rollbacks: { name: string; problem?: string }[]
  /** The error that ended the run, and the advice for the operator. */
  failure?: { reason: string; next?: string }
}
