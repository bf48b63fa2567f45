/** Refuses the activities that must not run with this worker's configuration. */
import { hostname } from 'node:os'
import { Context } from '@temporalio/activity'
import { digestTarget, parseTargetKey, type TargetNames } from '../../src/config/digests.ts'
import { findWarmStandby } from '../../src/config/lookup.ts'
import type { Config } from '../../src/config/schema.ts'
import { type ActivityGuard, findActivityGuard } from '../../src/contract/activity-effects.ts'
import type { RestoreDestination } from '../../src/contract/restore-sequence.ts'
import type { RunContext } from '../../src/contract/run-context.ts'
import { errors } from '../../src/core/errors.ts'
import { formatList } from '../../src/core/format.ts'
import { SAME_CONFIG_ADVICE } from '../../src/temporal/applied-config.ts'
import type { Services } from './services.ts'

/** The fields of the inputs that name a live system. */
interface GuardedInput extends TargetNames {
  destination?: RestoreDestination
  repository?: string
  dryRun?: boolean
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
  { input, targets = {}, acceptsUnappliedConfig }: RunContext & { input: GuardedInput },
  activity: (input: unknown) => Promise<unknown>,
): Promise<unknown> {
  const guard = findActivityGuard(Context.current().info.activityType)
  if (!guard) return activity(input)
  if (guard.needsRunTargets) await requireTargets(services.config, targets)

  // The later steps of the run must find the servers that the preview has seen.
  if (guard.fixesTarget) {
    const fixed = await digestTargets(services.config, listTargets(services.config, guard, input))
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
 * Compares all targets of the run, and not only those that the input names. This also covers a step whose input names
 * none, such as the stop of an application.
 */
async function requireTargets(config: Config, expected: Record<string, string>): Promise<void> {
  const actual = await digestTargets(config, Object.keys(expected).map(parseTargetKey))
  const changed = Object.keys(actual).find((key) => actual[key] !== expected[key])
  if (changed === undefined) return
  throw refusal(
    `The worker ${WORKER} refuses the step ${Context.current().info.activityType}: in its configuration, ${changed} is another server than when this run inspected it`,
    changed,
    'give every worker the same holdfast.yaml and environment. If the server has changed, start the run again',
  )
}

/** Lists the live systems that a preview inspects. A new instance is none. */
function listTargets(config: Config, { fixesTarget }: ActivityGuard, input: GuardedInput): TargetNames[] {
  const { source, group, server, destination } = input
  if (fixesTarget === 'warm-standby') return [{ server: findWarmStandby(config.sources[source ?? ''])?.server }]
  if (!destination) return [{ source, group, server }]
  const named = 'server' in destination && destination.server ? [{ server: destination.server.name }] : []
  return destination.kind === 'in-place' ? [{ source }, ...named] : named
}

async function digestTargets(config: Config, targets: TargetNames[]): Promise<Record<string, string>> {
  return Object.assign({}, ...(await Promise.all(targets.map((names) => digestTarget(config, names)))))
}

/**
 * The workflow schedules a refused first attempt again, so that refusals use up no retries. A later attempt is left to
 * Temporal, because activities name their objects after the attempt number, which would start at 1 again.
 */
function refusal(message: string, object: string | undefined, next: string) {
  const canReschedule = Context.current().info.attempt === 1
  return errors.configDiffers(message, { object, next, retryable: !canReschedule, details: { canReschedule } })
}
