/** Crash scenarios. Each defines a workflow run, its initial state and the expected final state. */
import type { WorkflowHandle } from '@temporalio/client'
import { formatErrorChain } from '../../../scripts/causes.ts'
import type { SecondKill } from './harness.ts'
import type { CrashTime } from './plan.ts'
import type { Crashed, Lane, Start } from './stage.ts'

export interface Scenario {
  /** The scenario's name, which starts with the workflow type: `backup` or `backup physical`, for example. */
  name: string
  lane: Lane
  /** Matches the error of a workflow failure that the scenario accepts, because the workflow has rolled back its changes. */
  mayFail?: RegExp
  /** Sets up the initial state. Returns functions that start the run and check the final state. */
  prepare(): Promise<Prepared>
}

export interface Prepared {
  start: Start
  /** Returns the deviations from the expected final state, or an empty list. */
  compare(crashed: Crashed, when: CrashTime): Promise<string[]>
}

/** Runs one round: prepares the state, runs the workflow with the crash, and returns the problems found. */
export async function play(scenario: Scenario, activity: string, when: CrashTime, secondKill?: SecondKill): Promise<string[]> {
  const { start, compare } = await scenario.prepare()
  const crashed = await scenario.lane.crash({ activity, when, secondKill, start })
  return problemsOf(crashed, await compare(crashed, when), scenario.mayFail)
}

/** Runs the scenario without a crash. Returns the workflow handle and the problems found. */
export async function playCalm(scenario: Scenario): Promise<{ handle: WorkflowHandle; problems: string[] }> {
  const { start, compare } = await scenario.prepare()
  const ran = await scenario.lane.calm(start)
  return { handle: ran.handle, problems: problemsOf(ran, await compare(ran, 'never')) }
}

/** Matches the only acceptable request for an operator: fencing cannot be verified because the old primary's worker was frozen. */
const RIGHTLY_ASKED = /^fenceOldPrimary: FENCE_UNVERIFIED: .*the worker on the host of \w+ does not answer/

function problemsOf({ outcome, parked, left }: Crashed, found: string[], mayFail?: RegExp): string[] {
  const why = 'error' in outcome ? formatErrorChain(outcome.error) : undefined
  const failed = why === undefined || mayFail?.test(why) ? [] : [`the run failed: ${why}`]
  const waited = parked.filter((why) => !RIGHTLY_ASKED.test(why)).map((why) => `the run waited for an operator: ${why}`)
  return [...failed, ...waited, ...left, ...found]
}

/** Returns a unique id that starts with `name`. */
export function freshId(name: string): string {
  return `${name.replaceAll(' ', '-')}-${Date.now().toString(36)}-${Math.random().toString(36).slice(2, 6)}`
}
