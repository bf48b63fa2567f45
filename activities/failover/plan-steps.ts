/**
 * Activities that check, run and undo the user's own steps. Their input names a step, so that its settings stay out of
 * the history.
 */
import type { StepConfig } from '../../src/config/schema.ts'
import type { FailoverPlan } from '../../src/contract/failover.ts'
import { errors, HoldfastError, messageOf } from '../../src/core/errors.ts'
import { parseDurationMs } from '../../src/core/format.ts'
import { getStepType, listSteps, getStandbySwitch } from '../../src/failover/steps/registry.ts'
import type { StepJob, StepType } from '../../src/failover/steps/step-type.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import type { Services } from '../runtime/services.ts'
import { getFailoverGroup } from './resolve-site.ts'

/** Identifies a step, and the switch that it is part of. */
export interface PlanStepRef extends Pick<StepJob, 'from' | 'to' | 'mode'> {
  /** The failover group, or with `isWarmStandby` the source. */
  group: string
  isWarmStandby?: true
  name: string
}

/** Prechecks have a short timeout, because an unplanned failover waits for them. */
const PRECHECK_TIMEOUT_MS = { planned: 15_000, unplanned: 3_000 }

/** Creates the activities for the user's steps. They run on the control queue, or on the queue of a step's `host`. */
export function createPlanStepActivities({ config }: Pick<Services, 'config'>) {
  const define = <Input extends PlanStepRef, Result>(
    action: (type: StepType<StepConfig>, step: StepConfig, job: StepJob, input: Input) => Promise<Result>,
    limits?: typeof PRECHECK_TIMEOUT_MS,
  ) =>
    withContext(async (input: Input, { signal, requireCurrent }) => {
      const { name, from, to, mode } = input
      const group = input.isWarmStandby
        ? getStandbySwitch(config, input.group).group
        : getFailoverGroup(config, input.group)
      const step = listSteps(group).find((entry) => entry.step.name === name)?.step
      if (!step)
        throw errors.notFound(`${input.group} has no step "${name}"`, {
          next: 'give every worker the same holdfast.yaml',
        })
      const timeoutMs = limits?.[mode] ?? parseDurationMs(step.timeout)
      const timeout = AbortSignal.timeout(timeoutMs)
      const job = { config, group, from, to, mode, requireCurrent, signal: AbortSignal.any([signal, timeout]) }
      return action(getStepType(step), step, job, input).catch((error: unknown) => {
        if (!timeout.aborted) throw error
        throw errors.processTimeout(`The step ${name} did not finish within ${timeoutMs / 1000} s`, {
          object: name,
          retryable: false,
        })
      })
    })

  const precheck = define((type, step, job) => type.precheck(step, job), PRECHECK_TIMEOUT_MS)
  return {
    /**
     * Runs the precheck of a step. A failure blocks a planned switch. Only a missing program blocks an unplanned
     * failover.
     */
    async checkPlanStep(input: PlanStepRef): Promise<Omit<FailoverPlan['checks'][number], 'id' | 'name'>> {
      try {
        return { ok: true, blocking: false, detail: await precheck(input) }
      } catch (error) {
        const { code, next } = error instanceof HoldfastError ? error : { code: undefined, next: undefined }
        const detail = [messageOf(error), next].filter(Boolean).join('; ')
        return { ok: false, blocking: input.mode === 'planned' || code === 'TOOL_MISSING', detail }
      }
    },
    inspectPlanStep: define(async (type, step, job) => type.inspect?.(step, job)),
    runPlanStep: define((type, step, job) => type.run(step, job)),
    undoPlanStep: define((type, step, job, { state }: PlanStepRef & { state?: unknown }) =>
      type.undo(step, job, state),
    ),
    releasePlanStep: define(
      async (type, step, job, times: PlanStepRef & { releaseAt: number; dnsCacheExpiresAt: number }) =>
        type.release?.(step, job, times),
    ),
  }
}
