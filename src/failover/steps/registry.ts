/** Lists the step types, and selects the steps of a switch from the configuration. */
import type { Config, StepConfig } from '../../config/schema.ts'
import type { PlanStep } from '../../contract/failover.ts'
import { errors } from '../../core/errors.ts'
import { parseDurationSeconds } from '../../core/format.ts'
import { applicationStep } from './application.ts'
import { dnsStep } from './dns.ts'
import { httpStep } from './http.ts'
import { manualStep } from './manual.ts'
import { pgbouncerStep } from './pgbouncer.ts'
import { redisStep } from './redis.ts'
import type { StepType, SwitchContext } from './step-type.ts'
import { getWarmStandby } from '../../config/lookup.ts'

const STEP_TYPES: { [Type in StepConfig['type']]: StepType<Extract<StepConfig, { type: Type }>> } = {
  application: applicationStep,
  dns: dnsStep,
  http: httpStep,
  manual: manualStep,
  pgbouncer: pgbouncerStep,
  redis: redisStep,
}

/** Returns the implementation of a step. */
export const getStepType = (step: StepConfig) => STEP_TYPES[step.type] as StepType<StepConfig>

/** Returns the host whose worker runs a step, or undefined for a control worker. */
export const getStepHost = (step: StepConfig, { config }: SwitchContext): string | undefined =>
  step.host ?? (step.type === 'application' ? config.applications[step.application]?.host : undefined)

/** Returns all steps of a group in their order. Steps with the same `phase` and `stage` run in parallel. */
export function listSteps({
  steps,
}: SwitchContext['group']): (Pick<PlanStep, 'phase' | 'stage'> & { step: StepConfig })[] {
  return (['before', 'after'] as const).flatMap((phase) =>
    steps[phase].flatMap((entry, stage) =>
      (entry.type === 'parallel' ? entry.steps : [entry]).map((step) => ({ phase, stage, step })),
    ),
  )
}

/**
 * Returns the steps for the direction of a switch, of both modes, in the form that the workflow needs.
 *
 * @param skipped - The names of the steps to leave out.
 * @throws INPUT_INVALID if the group has no step with one of these names.
 */
export function planSteps(context: SwitchContext, skipped: string[] = []): PlanStep[] {
  const all = listSteps(context.group)
  const names = all.map(({ step }) => step.name)
  const unknown = skipped.find((name) => !names.includes(name))
  if (unknown !== undefined)
    throw errors.inputInvalid(`Cannot skip "${unknown}": the group's own steps are ${names.join(', ') || 'none'}`, {
      next: 'correct --skip-step',
    })
  const applicable = all.filter(({ step }) => (step.to ?? context.to) === context.to && !skipped.includes(step.name))
  return applicable.map(({ phase, stage, step }) => ({
    name: step.name,
    phase,
    stage,
    mode: step.mode,
    text: getStepType(step).describe(step, context),
    host: getStepHost(step, context),
    timeoutSeconds: parseDurationSeconds(step.timeout),
    hasState: getStepType(step).inspect !== undefined,
    hasUndo: phase === 'before' && (step.type === 'http' || step.type === 'manual' ? step.undo !== undefined : true),
    application:
      step.type === 'application'
        ? { name: step.application, running: step.action === 'start', replicas: step.replicas }
        : undefined,
    instructions: step.type === 'manual' ? step.instructions : undefined,
    maxPauseSeconds: step.type === 'pgbouncer' ? parseDurationSeconds(step.maxPause) : undefined,
  }))
}

/** Returns the lines of a plan for the steps of one phase: one line per stage. */
export function describeSteps(steps: PlanStep[], phase: PlanStep['phase'], mode: string): string[] {
  const selected = steps.filter((step) => step.phase === phase && (step.mode ?? mode) === mode)
  const stages = [...Map.groupBy(selected, ({ stage }) => stage).values()]
  return stages.map((stage) => stage.map(({ name, text }) => `${name}: ${text}`).join('; at the same time, '))
}

/** Describes the promotion of a warm standby as an unplanned switch from the source to the standby's server. */
export function getStandbySwitch(config: Config, source: string): SwitchContext {
  const { server, steps } = getWarmStandby(config, source).standby
  const after = steps.map((step) => (step.type === 'dns' ? { ...step, addresses: { [server]: step.address } } : step))
  return {
    config,
    group: { sites: {}, traffic: [], steps: { before: [], after } },
    from: source,
    to: server,
    mode: 'unplanned',
  }
}
