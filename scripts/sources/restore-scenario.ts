/**
 * The scenario that every source must pass: back up, verify, lose the data, and restore in place to the state at the
 * backup.
 */
import { ApplicationFailure } from '@temporalio/common'
import type { WorkflowInput, WorkflowType } from '../../src/contract/inputs.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'
import type { SampleSource } from './sample.ts'

export interface RestoreScenarioResult {
  source: string
  driver: string
  recoveryPoint: string
  /** True if the full verification of the backup passed. */
  verification: boolean
  /** True if the contents after the restore in place equal the contents at the time of the backup. */
  restoredEqual: boolean
  seconds: number
}

/** Runs a workflow and returns its result. */
export type WorkflowRunner = <T extends WorkflowType>(type: T, input: WorkflowInput<T>) => Promise<WorkflowResult<T>>

type ScenarioSample = Pick<SampleSource, 'driver' | 'contents' | 'change' | 'destroy'>

/**
 * Backs up a sample source, destroys its data and restores it in place. Throws if a workflow fails. If the restored
 * contents differ, the result has `restoredEqual: false`.
 */
export async function runRestoreScenario(
  run: WorkflowRunner,
  source: string,
  sample: ScenarioSample,
): Promise<RestoreScenarioResult> {
  const started = Date.now()
  const before = await sample.contents()
  const { id, verification } = await run('backup', { source, description: 'before the loss', verify: 'full' })
  await sample.change()
  await sample.destroy()
  if ((await sample.contents()) === before)
    throw new Error(`${source}: destroying the sample data did not change its contents`)
  const restore = { source, recoveryPoint: id, inPlace: true, requestedBy: 'quickstart' } as const
  await run('restore', { ...restore, confirm: await fetchTargetFingerprint(run, restore) })
  const restoredEqual = (await sample.contents()) === before
  const seconds = (Date.now() - started) / 1000
  return {
    source,
    driver: sample.driver,
    recoveryPoint: id,
    verification: verification?.ok === true,
    restoredEqual,
    seconds,
  }
}

/**
 * Returns the identifier (fingerprint) of the live system, which a restore requires as confirmation before it
 * overwrites the data. Starts the restore with a wrong confirmation, and reads the fingerprint from the resulting
 * error.
 */
export async function fetchTargetFingerprint(run: WorkflowRunner, input: WorkflowInput<'restore'>): Promise<string> {
  const failure = await run('restore', { ...input, confirm: 'unknown' }).then(
    () => undefined,
    (error: unknown) => error,
  )
  for (let at = failure; at instanceof Error; at = at.cause as Error) {
    const [details] = at instanceof ApplicationFailure ? (at.details ?? []) : []
    const { fingerprint } = (details as { fingerprint?: string } | undefined) ?? {}
    if (fingerprint) return fingerprint
  }
  throw new Error(
    `${input.source}: a restore in place with a wrong confirmation did not fail with the target's fingerprint`,
    {
      cause: failure,
    },
  )
}
