/**
 * Lets a scheduled run try again if its server or repository cannot be reached.
 *
 * Each attempt is a complete run, which releases its locks and reports its outcome. The workflow then stays open, so
 * that its schedule starts no second run, and continues as new for the next attempt, so that its history stays small.
 */
import { condition, makeContinueAsNewFunc, patched, setHandler, upsertMemo, workflowInfo } from '@temporalio/workflow'
import type { ParsedInput, WorkflowInput, WorkflowType } from '../../src/contract/inputs.ts'
import {
  ATTEMPT_MEMO_KEY,
  type InterruptedAttempt,
  planNextAttempt,
  RETRY_PHASE,
  retryNowSignal,
} from '../../src/contract/outage-retry.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'
import type { PointKind } from '../../src/core/points/ids.ts'
import { control, controlWith, dataWorker } from './activity-options.ts'
import { defineWorkflow } from './define-workflow.ts'
import { explainMissingWorker, type RootFailure, rootFailure, tolerate } from './failure.ts'
import { getScheduleId, isScheduledRun } from './run-context.ts'
import type { Run } from './run-state.ts'

/** A part of an attempt that an outage has prevented, although the attempt went on. */
interface Outage {
  /** If absent, the first call of `probe` decides whether the cause is an outage. */
  failure?: RootFailure
  /** Throws while the outage lasts. Until it passes, the run starts no attempt, and so takes no lock and repeats no work. */
  probe?(): Promise<unknown>
  /** True if `probe` also does the missing work, so that no new attempt is needed. */
  isRepairedByProbe?: true
  /** True if a new attempt would repeat a backup or a test restore that has succeeded. */
  repeatsWork?: true
}

/** The outages of this attempt. Each execution has its own copy of the module's state. */
let outages: Outage[] = []

/** Temporal logs a warning for a large memo. */
const MAX_REASON_LENGTH = 600
/** Limits the backups and restores that a run repeats if its probes pass, but its attempts still fail in part. */
const MAX_REPETITIONS = 3
const PATCH_ID = 'outlast-outage'

/** Makes a scheduled run try again even if it ends as degraded. Ignores a failure that is not an outage. */
export function noteOutage(outage: Outage): void {
  if (outage.failure?.isOutage !== false) outages.push(outage)
}

/**
 * Like {@link defineWorkflow}, but a run that a schedule has started retries after an outage. It ends with the
 * result or error of its last attempt if its schedule is paused or deleted, or before its next run is due or its backup
 * window closes.
 */
export function defineRetriedWorkflow<T extends WorkflowType>(
  type: T,
  definition: Parameters<typeof defineWorkflow<T>>[1] & {
    /** Throws while the outage that has caused `failure` lasts. */
    probe?(input: ParsedInput<T>, failure: RootFailure): Promise<unknown>
  },
) {
  let started: { run: Run; subject: string; input: ParsedInput<T> } | undefined
  const attempt = defineWorkflow(type, {
    ...definition,
    execute(input, run) {
      const { source, set } = input as { source?: string; set?: string }
      started = { run, subject: source ?? set ?? type, input }
      return definition.execute(input, run)
    },
  })

  return async (input: WorkflowInput<T>): Promise<WorkflowResult<T>> => {
    const retry = async (outcome: InterruptedAttempt['outcome']) => {
      if (!started || outages.length === 0 || !isScheduledRun() || !patched(PATCH_ID)) return
      const last = await awaitNextAttempt(started.run, started.subject, outcome)
      if (!last) return
      const { steps: _, ...memo } = workflowInfo().memo ?? {}
      await makeContinueAsNewFunc({ memo: { ...memo, [ATTEMPT_MEMO_KEY]: last } })(input)
    }
    const result = await attempt(input).catch(async (error: unknown) => {
      const failure = rootFailure(explainMissingWorker(error, started?.subject ?? type))
      if (failure.isOutage) {
        outages.unshift({ failure, probe: async () => started && definition.probe?.(started.input, failure) })
        await retry('failed')
      }
      throw error
    })
    await retry('degraded')
    return result
  }
}

/** Waits until the next attempt is due, and returns the record of this one. Returns undefined if the run is to end. */
async function awaitNextAttempt(
  run: Run,
  subject: string,
  outcome: InterruptedAttempt['outcome'],
): Promise<InterruptedAttempt | undefined> {
  const { workflowId, runId, workflowType, memo } = workflowInfo()
  const times = { startedAt: new Date(run.startedAt).toISOString(), endedAt: new Date().toISOString() }
  let attemptMs = Date.now() - run.startedAt
  const scope = {
    scheduleId: getScheduleId() ?? '',
    workflowId,
    source: workflowType === 'backup' ? subject : undefined,
  }
  const findDeadline = () =>
    control.findRetryDeadline(scope).catch(tolerate(({ message }) => ({ deadline: undefined, obstacle: message })))

  // A degraded attempt may only know that it has used a replica, and not why.
  await runProbes(({ failure }) => !failure)
  const failure = outages[0]?.failure
  if (!failure) return undefined
  const needsAttempt = outages.some(({ isRepairedByProbe }) => !isRepairedByProbe)
  const repeatsWork = outages.some(({ repeatsWork }) => repeatsWork)

  const { phase } = run.view
  const end = (status: 'done' | 'skipped', detail?: string) => {
    run.setStep('awaitRetry', status, detail)
    if (run.view.phase !== phase) run.phase(phase)
    return undefined
  }
  let isWoken = false
  setHandler(retryNowSignal, () => {
    isWoken = true
  })

  let { pauses = 0, repetitions = 0 } = (memo?.[ATTEMPT_MEMO_KEY] ?? {}) as Partial<InterruptedAttempt>
  if (repeatsWork && repetitions >= MAX_REPETITIONS)
    return end('skipped', `${repetitions + 1} attempts were incomplete`)
  let attempt: InterruptedAttempt
  do {
    const { deadline, obstacle } = await findDeadline()
    if (deadline === undefined) return end('skipped', obstacle)
    const startAt = planNextAttempt({ now: Date.now(), deadline: Date.parse(deadline), pauses, attemptMs })
    if (startAt === undefined) return end('skipped', `no further attempt fits before ${deadline}`)

    // The status reads the memo, and reports the attempt as if the run had ended.
    pauses += 1
    const nextAttemptAt = new Date(startAt).toISOString()
    attempt = { runId, outcome, ...times, failure: summarizeFailure(failure), pauses, nextAttemptAt, repetitions }
    upsertMemo({ [ATTEMPT_MEMO_KEY]: attempt })
    run.setStep('awaitRetry', 'running', `the next attempt is at ${nextAttemptAt}`)
    if (run.view.phase !== RETRY_PHASE) run.phase(RETRY_PHASE)
    await condition(() => isWoken, startAt - Date.now())
    isWoken = false

    // The schedule may have been paused or deleted meanwhile, or the workers were stopped until the window had closed.
    const current = await findDeadline()
    if (current.deadline === undefined) return end('skipped', current.obstacle)

    // Only a new attempt starts a new history.
    if (workflowInfo().continueAsNewSuggested) return attempt
    const probedAt = Date.now()
    await runProbes(() => true)
    attemptMs = Date.now() - probedAt
  } while (outages.length > 0)
  return needsAttempt ? { ...attempt, repetitions: repetitions + Number(repeatsWork) } : end('done')
}

/** Probes the selected outages, and forgets those that are over. Any other error is left to the next attempt. */
async function runProbes(isSelected: (outage: Outage) => boolean): Promise<void> {
  const probed = outages.map(async (outage) => {
    if (!isSelected(outage)) return [outage]
    const failure = await outage.probe?.().then(
      () => undefined,
      tolerate((failure) => failure),
    )
    return failure?.isOutage ? [{ ...outage, failure }] : []
  })
  outages = (await Promise.all(probed)).flat()
}

/** The pauses of the run replace the retries of a probe. */
const PROBE_OPTIONS = { retry: { maximumAttempts: 1 } }

/** Runs the checks that precede a backup. Throws if the source or its worker cannot be reached. Takes no lock. */
export async function probeSource(source: string, kind: PointKind): Promise<void> {
  const { host } = await controlWith(PROBE_OPTIONS).resolveSource({ source })
  await dataWorker(host, 'backup', PROBE_OPTIONS).preflight({ source, kind }, source)
}

const summarizeFailure = ({ code, reason, next, details }: RootFailure): InterruptedAttempt['failure'] => ({
  code,
  reason: reason.length > MAX_REASON_LENGTH ? `${reason.slice(0, MAX_REASON_LENGTH)}…` : reason,
  next,
  object: details.object,
})

/** A waiting run retries by itself within ten minutes, so waking it is not worth a delay. */
const { wakeWaitingRuns } = controlWith({ scheduleToCloseTimeout: '15s', retry: { maximumAttempts: 1 } })

/** Makes the runs that wait for the server or the repository of `source` try again now. A failure becomes a note. */
export async function retryWaitingRuns(run: Run, source: string): Promise<void> {
  if (!patched(PATCH_ID)) return
  await wakeWaitingRuns({ source }).catch(
    tolerate(({ reason }) => run.notes.push(`Cannot tell the waiting scheduled runs to try again now: ${reason}`)),
  )
}
