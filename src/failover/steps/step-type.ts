/** The interface of a step type. Each type is one file in this folder, and is listed in registry.ts. */
import type { Config, FailoverGroupConfig, StepConfig } from '../../config/schema.ts'

/** The switch that a step is part of. */
export interface SwitchContext {
  config: Config
  group: Pick<FailoverGroupConfig, 'sites' | 'traffic' | 'clientConnection' | 'steps'>
  from: string
  to: string
  mode: 'planned' | 'unplanned'
}

/** The context of one attempt of a step. */
export interface StepJob extends SwitchContext {
  /** Aborted after the step's timeout, or if the run is cancelled. */
  signal: AbortSignal
  /** Throws CANCELLED if Temporal no longer waits for this attempt. */
  requireCurrent(): Promise<void>
}

/** The result of a step. It is stored in the workflow history, so it must not contain a secret. */
interface StepResult {
  detail: string
  /** For a step that holds clients: the earliest time to release them, in epoch milliseconds. */
  releaseAt?: number
}

/**
 * The shell commands that do the work of a step without Holdfast. They must not contain a secret; see runbook/shell.ts.
 */
interface StepCommands {
  run: string[]
  /** Empty if the step has no undo. */
  undo: string[]
  /** Instructions for an undo that has no commands. */
  undoNote?: string
  release?: string[]
}

/** A type of step. All methods must be idempotent. `State` is stored in the workflow history. */
export interface StepType<Step extends StepConfig, State = unknown> {
  /** Returns the step's line in the plan, without secrets. */
  describe(step: Step, context: SwitchContext): string
  /** Checks that the step could run, without changing anything. Returns the finding, or throws the problem. */
  precheck(step: Step, job: StepJob): Promise<string>
  /**
   * Reads the state that `undo` restores. It is separate from `run`, because a retry of `run` would read the changed
   * state.
   */
  inspect?(step: Step, job: StepJob): Promise<State>
  run(step: Step, job: StepJob): Promise<StepResult>
  /** Reverts the step. Must be harmless if `run` failed or never started. */
  undo(step: Step, job: StepJob, state: State): Promise<void>
  runbook(step: Step, context: SwitchContext): StepCommands
  /**
   * Releases the clients that `run` holds, directly after the DNS change.
   *
   * @param times - The `releaseAt` of `run`, and the time until which resolvers may cache the old address, in epoch
   *   milliseconds.
   */
  release?(step: Step, job: StepJob, times: { releaseAt: number; dnsCacheExpiresAt: number }): Promise<StepResult>
}
