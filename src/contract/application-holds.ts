/** The data through which runs agree on when a stopped application starts again. */
import { defineQuery, defineSignal } from '@temporalio/workflow'
import type { RunRef } from './updates-and-signals.ts'

/**
 * The state of an application before it was stopped. It must be JSON-serializable, because it is stored in the workflow
 * history.
 */
export interface ApplicationState {
  running: boolean
  replicas?: number
}

/**
 * Work after a restore that needs running applications: the rebuild of the projection `name`, or with `check` that
 * check of a source.
 */
export interface FollowUp {
  name: string
  host?: string
  check?: { source: string; credentials?: string }
}

/** The runs that need an application stopped. The last of them returns it to `state`, and runs `followUps`. */
export interface ApplicationHolds {
  /** `subject` is the failover group that a run restores, or else the source. */
  runs: (RunRef & { subject?: string })[]
  /** Null until a run stops the application. */
  state: ApplicationState | null
  followUps: FollowUp[]
}

/** The holds of an application that no run needs stopped. */
export const NO_HOLDS: ApplicationHolds = { runs: [], state: null, followUps: [] }
/** Replaces fields of the holds that the lock workflow of an application stores. */
export const updateHoldsSignal = defineSignal<[Partial<ApplicationHolds>]>('updateHolds')
/** Returns the stored holds, including the holds of terminated runs. */
export const holdsQuery = defineQuery<ApplicationHolds>('holds')
