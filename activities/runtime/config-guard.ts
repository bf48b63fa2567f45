/** Refuses the activities that must not run with this worker's configuration. */
import { hostname } from 'node:os'
import { Context } from '@temporalio/activity'
import { describeTarget, describeUserSteps, parseTargetKey, type TargetNames } from '../../src/config/digests.ts'
import { findWarmStandby } from '../../src/config/lookup.ts'
import type { Config } from '../../src/config/schema.ts'
import { type ActivityGuard, findActivityGuard } from '../../src/contract/activity-effects.ts'
import type { RestoreDestination } from '../../src/contract/restore-sequence.ts'
import type { RunContext } from '../../src/contract/run-context.ts'
import {
  compareTargets,
  describeChange,
  type RunTargets,
  STEPS_PREFIX,
  type TargetChange,
} from '../../src/contract/run-targets.ts'
import { errors } from '../../src/core/errors.ts'
import { formatList } from '../../src/core/format.ts'
import { SAME_CONFIG_ADVICE } from '../../src/temporal/applied-config.ts'
import type { Services } from './services.ts'

/** The fields of the inputs that name a live system. */
interface GuardedInput extends TargetNames {
  destination?: RestoreDestination
  repository?: string
  dryRun?: boolean
  /** The name of one of the user's steps. With `isWarmStandby`, `group` is the name of a source. */
  name?: string
  isWarmStandby?: true
}

const WORKER = `${process.pid}@${hostname()}`

/**
 * Runs an activity, unless this worker's configuration fails the guard that follows from the activity's effect (see
 * src/contract/activity-effects.ts). A backup that runs nevertheless gets the input field `unappliedConfig`. The result
 * of a preview gets the field `runContext`, with its targets.
 *
 * @throws CONFIG_DIFFERS before the activity has any effect.
 */
export async function guardActivity(
  services: Services,
  call: RunContext & { input: GuardedInput },
  activity: (input: unknown) => Promise<unknown>,
): Promise<unknown> {
  const { input, acceptsUnappliedConfig } = call
  const { activityType } = Context.current().info
  const guard = findActivityGuard(activityType)
  if (!guard) return activity(input)

  const changes = await findTargetChanges(services.config, activityType, call)
  if (changes.length > 0)
    throw refusal(
      `The worker ${WORKER} refuses the step ${activityType}: in its configuration, ${changes.map(describeChange).join('; ')}`,
      changes[0]?.target,
      'revert that change, and give every worker the same holdfast.yaml and environment. If the change is right, start the run again',
      changes,
    )

  // The later steps of the run must find the servers that the preview has seen.
  if (guard.fixesTarget) {
    const fixed = await describeTargets(services.config, listTargets(services.config, guard, input))
    if (guard.fixesSteps) Object.assign(fixed, describeUserSteps(services.config, input))
    const result = await activity(input)
    return Object.keys(fixed).length > 0 ? { ...(result as object), runContext: { targets: fixed } } : result
  }

  // Without a preview, the applied configuration says what is right.
  const { needsApplied, canMarkBackup, action } = guard
  const unapplied = needsApplied && !input.dryRun ? await services.listUnappliedParts?.(input.source) : undefined
  const parts = needsApplied?.filter((part) => unapplied?.includes(part)) ?? []
  if (parts.length === 0) return activity(input)
  if (canMarkBackup && acceptsUnappliedConfig) return activity({ ...input, unappliedConfig: { worker: WORKER, parts } })
  const object = input.source ?? input.group ?? input.repository
  throw refusal(
    `The worker ${WORKER} does not ${action} ${object ?? 'any source'}: its configuration differs from the applied one in the ${formatList(parts)}`,
    object,
    SAME_CONFIG_ADVICE,
  )
}

/**
 * Lists the differences from the run's targets for which a worker with `config` refuses the activity `type`. Compares
 * all servers of the run, and not only those that the input names. This also covers a step whose input names none, such
 * as the stop of an application.
 */
export async function findTargetChanges(
  config: Config,
  type: string,
  { input, targets = {} }: RunContext & { input: GuardedInput },
): Promise<TargetChange[]> {
  const guard = findActivityGuard(type)
  if (!guard?.needsRunTargets) return []
  const servers = Object.keys(targets).filter((key) => !key.startsWith(STEPS_PREFIX))
  const changes = compareTargets(targets, await describeTargets(config, servers.map(parseTargetKey)))
  if (!guard.needsRunStep) return changes

  // An edit of one step must not block the other steps, or the promotion.
  const steps = describeUserSteps(config, input.isWarmStandby ? { source: input.group } : input)
  return [
    ...changes,
    ...compareTargets(targets, steps).filter(({ setting, before }) => before && setting === input.name),
  ]
}

/** Lists the live systems that a preview inspects. A new instance is none. */
function listTargets(config: Config, { fixesTarget }: ActivityGuard, input: GuardedInput): TargetNames[] {
  const { source, group, server, destination } = input
  if (fixesTarget === 'warm-standby') return [{ server: findWarmStandby(config.sources[source ?? ''])?.server }]
  if (!destination) return [{ source, group, server }]
  const named = 'server' in destination && destination.server ? [{ server: destination.server.name }] : []
  return destination.kind === 'in-place' ? [{ source }, ...named] : named
}

async function describeTargets(config: Config, targets: TargetNames[]): Promise<RunTargets> {
  return Object.assign({}, ...(await Promise.all(targets.map((names) => describeTarget(config, names)))))
}

/**
 * The workflow schedules a refused first attempt again, so that refusals use up no retries. A later attempt is left to
 * Temporal, because activities name their objects after the attempt number, which would start at 1 again.
 */
function refusal(message: string, object: string | undefined, next: string, targetChanges?: TargetChange[]) {
  const canReschedule = Context.current().info.attempt === 1
  return errors.configDiffers(message, {
    object,
    next,
    retryable: !canReschedule,
    details: { canReschedule, targetChanges },
  })
}
