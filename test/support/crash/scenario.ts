/** Crash scenarios. Each defines a workflow run, its initial state and the expected final state. */
import type { WorkflowHandle } from '@temporalio/client'
import { formatErrorChain } from '../../../scripts/error-chain.ts'
import type { SecondKill } from './harness.ts'
import type { CrashTime } from './plan.ts'
import type { RoundResult, Lane, StartWorkflow } from './stage.ts'

export interface Scenario {
  /** The scenario's name, which starts with the workflow type: `backup` or `backup physical`, for example. */
  name: string
  lane: Lane
  /**
   * Matches the error of a workflow failure that the scenario accepts, because the workflow has rolled back its
   * changes.
   */
  mayFail?: RegExp
  /** Sets up the initial state. Returns functions that start the run and check the final state. */
  prepare(): Promise<PreparedScenario>
}

export interface PreparedScenario {
  start: StartWorkflow
  /** Returns the deviations from the expected final state, or an empty list. */
  compare(crashed: RoundResult, when: CrashTime): Promise<string[]>
}

/** Runs one round: prepares the state, runs the workflow with the crash, and returns the problems found. */
export async function runScenario(
  scenario: Scenario,
  activity: string,
  when: CrashTime,
  secondKill?: SecondKill,
): Promise<string[]> {
  const { start, compare } = await scenario.prepare()
  const crashed = await scenario.lane.crash({ activity, when, secondKill, start })
  return collectProblems(crashed, await compare(crashed, when), scenario.mayFail)
}

/** Runs the scenario without a crash. Returns the workflow handle and the problems found. */
export async function runScenarioWithoutCrash(
  scenario: Scenario,
): Promise<{ handle: WorkflowHandle; problems: string[] }> {
  const { start, compare } = await scenario.prepare()
  const ran = await scenario.lane.runWithoutCrash(start)
  return { handle: ran.handle, problems: collectProblems(ran, await compare(ran, 'never')) }
}

/**
 * Matches an acceptable request for an operator: fencing cannot be verified because the old primary's worker was
 * frozen.
 */
const EXPECTED_OPERATOR_WAIT = /^fenceOldPrimary: FENCE_UNVERIFIED: .*the worker on the host of \w+ does not answer/

/**
 * A run must also ask if a host has no worker for this long, which is the schedule-to-start timeout of `siteWorker`.
 */
const MAX_WORKER_OUTAGE_MS = 15_000
const MISSING_WORKER_WAIT = /^\w+: WORKER_UNREACHABLE: no worker on the host/

function collectProblems(
  { outcome, operatorWaits, leftovers, outageMs }: RoundResult,
  found: string[],
  mayFail?: RegExp,
): string[] {
  const reason = 'error' in outcome ? formatErrorChain(outcome.error) : undefined
  const failed = reason === undefined || mayFail?.test(reason) ? [] : [`the run failed: ${reason}`]
  const waited = operatorWaits
    .filter(
      (reason) =>
        !EXPECTED_OPERATOR_WAIT.test(reason) && !(outageMs >= MAX_WORKER_OUTAGE_MS && MISSING_WORKER_WAIT.test(reason)),
    )
    .map((reason) => `the run waited for an operator: ${reason}`)
  return [...failed, ...waited, ...leftovers, ...found]
}

/** Returns a unique id that starts with `name`. */
export function uniqueId(name: string): string {
  return `${name.replaceAll(' ', '-')}-${Date.now().toString(36)}-${Math.random().toString(36).slice(2, 6)}`
}
