/** Refuses the activities that must not run with this worker's configuration. */
import { hostname } from 'node:os'
import { Context } from '@temporalio/activity'
import { digestTarget, type TargetNames } from '../../src/config/digests.ts'
import { findWarmStandby } from '../../src/config/lookup.ts'
import type { Config } from '../../src/config/schema.ts'
import {
  BACKUP_ACTIVITIES,
  PREVIEW_ACTIVITIES,
  PRUNING_ACTIVITIES,
  WRITING_ACTIVITIES,
} from '../../src/contract/guarded-activities.ts'
import type { RestoreDestination } from '../../src/contract/restore-sequence.ts'
import type { RunContext } from '../../src/contract/run-context.ts'
import { errors } from '../../src/core/errors.ts'
import { formatList } from '../../src/core/format.ts'
import { SAME_CONFIG_ADVICE } from '../../src/temporal/applied-config.ts'
import type { Services } from './services.ts'

/** The fields of the inputs that name a live system. */
interface GuardedInput extends TargetNames {
  destination?: RestoreDestination
  dryRun?: boolean
}

const WORKER = `${process.pid}@${hostname()}`

/**
 * Runs an activity, unless it is one of src/contract/guarded-activities.ts and this worker's configuration is not the
 * expected one. A backup that runs nevertheless gets the input field `unappliedConfig`. The result of a preview gets
 * the field `runContext`, with its targets.
 *
 * @throws CONFIG_DIFFERS before the activity has any effect.
 */
export async function guardActivity(
  services: Services,
  { input, targets: expected = {}, acceptsUnappliedConfig }: RunContext & { input: GuardedInput },
  activity: (input: unknown) => Promise<unknown>,
): Promise<unknown> {
  const { activityType: type } = Context.current().info
  const isBackup = BACKUP_ACTIVITIES.includes(type)
  const isPreview = PREVIEW_ACTIVITIES.includes(type)

  // A safety backup inherits the targets of its restore, because a backup of another server would protect nothing.
  const hasTarget = isPreview || (Object.keys(expected).length > 0 && (isBackup || WRITING_ACTIVITIES.includes(type)))
  const targets = hasTarget ? await digestTargets(services.config, type, input) : {}
  const [changed] = Object.entries(targets).find(([key, digest]) => (expected[key] ?? digest) !== digest) ?? []
  if (changed)
    throw refusal(
      `The worker ${WORKER} refuses the step ${type}: in its configuration, ${changed} is another server than when this run inspected it`,
      changed,
      'give every worker the same holdfast.yaml and environment. If the server has changed, start the run again',
    )
  if (isPreview) {
    const result = await activity(input)
    return Object.keys(targets).length > 0 ? { ...(result as object), runContext: { targets } } : result
  }

  const needsApplied = isBackup || (PRUNING_ACTIVITIES.includes(type) && !input.dryRun)
  const parts = (needsApplied && input.source && (await services.listUnappliedParts?.(input.source))) || []
  if (parts.length === 0) return activity(input)
  const unappliedConfig = { worker: WORKER, parts }
  if (isBackup && acceptsUnappliedConfig) return activity({ ...input, unappliedConfig })
  throw refusal(
    `The worker ${WORKER} does not ${isBackup ? 'back up' : 'delete backups of'} ${input.source}: its configuration differs from the applied one in the ${formatList(parts)}`,
    input.source,
    SAME_CONFIG_ADVICE,
  )
}

/** Returns the digests of the live systems that an activity acts on. A new instance is none. */
async function digestTargets(config: Config, type: string, { source, group, server, destination }: GuardedInput) {
  const list = (): TargetNames[] => {
    if (type.endsWith('Promotion') && source) return [{ server: findWarmStandby(config.sources[source])?.server }]
    if (!destination) return [{ source, group, server }]
    const named = 'server' in destination && destination.server ? [{ server: destination.server.name }] : []
    return destination.kind === 'in-place' ? [{ source }, ...named] : named
  }
  const digests = await Promise.all(list().map((names) => digestTarget(config, names)))
  return Object.assign({}, ...digests) as Record<string, string>
}

/**
 * The workflow schedules a refused first attempt again, so that refusals use up no retries. A later attempt is left to
 * Temporal, because activities name their objects after the attempt number, which would start at 1 again.
 */
function refusal(message: string, object: string | undefined, next: string) {
  const canReschedule = Context.current().info.attempt === 1
  return errors.configDiffers(message, { object, next, retryable: !canReschedule, details: { canReschedule } })
}
