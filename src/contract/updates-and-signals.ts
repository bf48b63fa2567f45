/** Updates, queries and signals that the CLI, the web UI and running workflows exchange. */
import { defineQuery, defineSignal, defineUpdate } from '@temporalio/workflow'
import { z } from 'zod'
import type { Authentication } from '../core/person-names.ts'
import { actorFields, type PendingDecision } from './decisions.ts'
import type { NextWorkflow } from './inputs.ts'
import type { RunPhase } from './search-attributes.ts'
import type { StepIdentity } from './steps.ts'
import { time } from './input-fields.ts'

const actionInput = z.strictObject({ ...actorFields, reason: z.string().min(1) })
const approveInput = actionInput.extend({ planHash: z.string().min(1) })
const stepInput = actionInput.extend({ step: z.string().min(1) })
const attestInput = actionInput.extend({ secondPerson: z.string().min(1) })
const continuationInput = actionInput.extend({ acceptLoss: z.boolean().optional() })
/** A request to continue a planned switch as an unplanned failover. */
export type Continuation = z.infer<typeof continuationInput>
export type OperatorActionInput = z.infer<typeof actionInput>
export type Approval = z.infer<typeof approveInput>
export type StepAction = z.infer<typeof stepInput>
/** A confirmation by two people that an unreachable primary server no longer accepts writes. */
export type Attestation = z.infer<typeof attestInput>

/** The response of a workflow to an operator action that it accepted, such as `approve` or `pause`. */
export interface UpdateResponse {
  accepted: true
  message: string
}

export const approve = defineUpdate<UpdateResponse, [Approval]>('approve')
export const reject = defineUpdate<UpdateResponse, [OperatorActionInput]>('reject')
export const pause = defineUpdate<UpdateResponse, [OperatorActionInput]>('pause')
export const resume = defineUpdate<UpdateResponse, [OperatorActionInput]>('resume')
export const retryStep = defineUpdate<UpdateResponse, [StepAction]>('retryStep')
export const skipStep = defineUpdate<UpdateResponse, [StepAction]>('skipStep')
export const completeStep = defineUpdate<UpdateResponse, [StepAction]>('completeStep')
export const abort = defineUpdate<UpdateResponse, [OperatorActionInput]>('abort')
export const attestFenced = defineUpdate<UpdateResponse, [Attestation]>('attestFenced')

/** The input schema and help text of each update of a drill. `abort` cancels the drill. */
export const DRILL_UPDATES = {
  postpone: {
    schema: actionInput.extend({
      until: time,
    }),
    description: 'start the drill at a later time',
  },
  answer: {
    schema: z.strictObject({
      actor: z.string().min(1),
      question: z.number().int().min(1),
      answer: z.string().trim().min(1).max(2000),
    }),
    description: 'answer the question with this number in a tabletop exercise',
  },
  abort: { schema: actionInput, description: 'cancel the drill; it still cleans up' },
} as const

/** The input schema and help text of each operator action, by update name. */
export const UPDATES = {
  approve: { schema: approveInput, description: 'approve the plan of a run' },
  reject: { schema: actionInput, description: 'reject the plan of a run, which ends it' },
  pause: { schema: actionInput, description: 'pause a run before its next step' },
  resume: { schema: actionInput, description: 'continue a paused run; also reopen an approval that expired' },
  retryStep: { schema: stepInput, description: 'retry a failed step' },
  skipStep: { schema: stepInput, description: 'skip a failed step; the audit log records the lost guarantees' },
  completeStep: { schema: stepInput, description: 'report that a manual step of a failover plan is done' },
  abort: { schema: actionInput, description: 'stop a run and undo its steps; refused after the promotion' },
  attestFenced: {
    schema: attestInput,
    description: 'confirm with a second person that an unreachable host accepts no writes',
  },
  continueUnplanned: {
    schema: continuationInput,
    description: 'continue a parked planned switch as an unplanned failover, after a new approval',
  },
} as const

/** `stopped` is the status of a step that was running when its run was cancelled or ended. */
export type StepStatus = 'waiting' | 'running' | 'done' | 'failed' | 'stopped' | 'skipped' | 'undone'
/** One step of a run, as operators see it. */
export interface StepView extends StepIdentity {
  status: StepStatus
  /** The start of the step (ISO 8601). Absent for a step that never ran. */
  startedAt?: string
  seconds?: number
  detail?: string
}

/** The progress of a run, which the CLI polls with `viewQuery`. */
export interface RunView {
  phase: RunPhase
  steps: StepView[]
  paused: boolean
  /** The run that holds a lock for which this run is waiting. */
  blockedBy?: string
  /** The decision that the run needs from an operator, if any: the step, the reason and the available actions. */
  awaiting?: { subject: string; reason: string; actions: string[] }
  /** The request that waits for a confirmation or an approval, if any. */
  decision?: PendingDecision
  plan?: { hash: string; text: string[]; approvals: string[]; requiredApprovals: number }
  /** The actions of operators, in order. `refused` is the reason why an action had no effect. */
  log: {
    at: string
    actor: string
    authentication?: Authentication
    /** The ID of an update that named no actor. The audit record gets the identity of its client from the history. */
    updateId?: string
    action: string
    reason: string
    step?: string
    secondPerson?: string
    refused?: string
  }[]
  /**
   * True once the run has passed its point of no return, such as the promotion of a standby, and can no longer be
   * aborted.
   */
  isIrreversible: boolean
  /** True while a finished switch only waits, for DNS caches or a backup. A cancellation ends that wait. */
  isCancellable?: boolean
}
/** Returns the current progress of a run. */
export const viewQuery = defineQuery<RunView>('view')

/** Identifies one execution of a workflow. */
export interface RunRef {
  workflowId: string
  runId: string
}
/** The request of a run for the lock on a resource. */
export interface LockRequest extends RunRef {
  operation: string
  priority: number
  wait: boolean
  description: string
  /** If true, a preempted backup gets no time to stop, because its host is unreachable. */
  isHostLost?: boolean
  /** If true, a restore preempts this run. */
  yieldsToRestore?: true
  /** The parent of the requesting workflow, if any. A child workflow shares the lock that its parent holds. */
  parent?: RunRef
}
/** The response to a request for a lock. If the lock is not granted, the response names the current holder. */
export interface LockAnswer {
  resource: string
  granted: boolean
  holder?: string
  holderId?: string
  since?: string
}
/** The signal that a run sends to the lock workflow to request the lock. */
export const acquireSignal = defineSignal<[LockRequest]>('acquire')
/** The signal that a run sends to the lock workflow to release the lock. */
export const releaseSignal = defineSignal<[RunRef]>('release')
/** The signal with which the lock workflow answers a run's request for the lock. */
export const lockAnswerSignal = defineSignal<[LockAnswer]>('lockAnswer')
/** The signal that tells the holder of a lock that a failover is taking the lock over. */
export const preemptSignal = defineSignal<[{ resource: string; by: string }]>('preempt')
/** The signal with which a drill declines a preemption, because it is past its point of no return. */
export const declinePreemptionSignal = defineSignal<[RunRef]>('declinePreemption')
/** The holder of a lock and the waiting runs. */
export interface LockView {
  resource: string
  holder?: {
    workflowId: string
    description: string
    operation: string
    since: string
    ageSeconds: number
    mayBePreemptedBy: string[]
  }
  waiting: string[]
}
/** Returns the current state of a lock. */
export const lockQuery = defineQuery<LockView>('holder')

/** The outcome fields that workflow results share. */
export interface RunCompletion {
  outcome: 'success' | 'degraded'
  /** The reason why the run's audit record could not be written. A worker writes it later. Absent if it was written. */
  recordMissing?: string
  /** The time that the run and its children waited for people. Absent if they did not wait. */
  waitingSeconds?: number
  /** The workflows that may follow this run. Absent if there are none. */
  nextWorkflows?: NextWorkflow[]
}
