/**
 * Typed proxies through which workflows call activities, with the task queue, timeouts and retry policy of each kind of
 * activity.
 */
import type { Duration } from '@temporalio/common'
import {
  ActivityCancellationType,
  type ActivityOptions,
  proxyActivities,
  proxyLocalActivities,
} from '@temporalio/workflow'
import type { BackupActivities } from '../../activities/backup/backup.ts'
import type { ImportActivities } from '../../activities/backup/import.ts'
import type { SetActivities } from '../../activities/backup/sets.ts'
import type { DrillActivities } from '../../activities/drills/resolve-drill.ts'
import type { FailoverActivities } from '../../activities/failover/dns-and-probes.ts'
import type { HostActivities } from '../../activities/failover/host-steps.ts'
import type { KeyActivities } from '../../activities/keys/check-and-rotate.ts'
import type { RehearsalActivities } from '../../activities/rehearsal/clone-group.ts'
import type { ScratchGroupRef, ScratchSteps } from '../../activities/rehearsal/scratch-steps.ts'
import type { ReplicationActivities } from '../../activities/replicas/replicate.ts'
import type { ApplicationActivities } from '../../activities/restore/applications.ts'
import type { CopyBackActivities } from '../../activities/restore/copy-back.ts'
import type { InstanceActivities } from '../../activities/restore/instances.ts'
import type { KeptDatabaseActivities } from '../../activities/restore/kept-databases.ts'
import type { MigrateActivities } from '../../activities/restore/migrate.ts'
import type { PatroniActivities } from '../../activities/restore/patroni.ts'
import type { PitrActivities } from '../../activities/restore/point-in-time.ts'
import type { RestoreActivities } from '../../activities/restore/restore.ts'
import type { RetentionActivities } from '../../activities/retention/prune-and-hold-points.ts'
import type { AuditActivities } from '../../activities/runtime/audit-log.ts'
import type { LockActivities } from '../../activities/runtime/lock-client.ts'
import type { OutageRetryActivities } from '../../activities/runtime/outage-retry.ts'
import type { NotifyActivities } from '../../activities/notify/detect-and-send.ts'
import type { VerifyActivities } from '../../activities/verify/verify.ts'
import {
  BULK_QUEUE,
  CONTROL_QUEUE,
  DATA_QUEUE,
  hostOfQueue,
  hostQueue,
  isDataWorker,
  isLongActivity,
  type OperationKind,
  PRIORITY,
} from '../../src/contract/queues-and-roles.ts'
import { findActivityGuard } from '../../src/contract/activity-effects.ts'
import { runGuardedActivity } from './hand-over.ts'
import { recordFailedHost, rootFailure, workflowFailure } from './failure.ts'
import type { WarmStandbyActivities } from '../../activities/restore/warm-standby.ts'
import { addRunContext, getScratchGroup } from './run-context.ts'
import type { RepositoryCheckActivities } from '../../activities/verify/check-repository.ts'

type DataActivities = ApplicationActivities &
  BackupActivities &
  CopyBackActivities &
  ImportActivities &
  InstanceActivities &
  KeptDatabaseActivities &
  KeyActivities &
  MigrateActivities &
  PatroniActivities &
  PitrActivities &
  RehearsalActivities &
  ReplicationActivities &
  RepositoryCheckActivities &
  RestoreActivities &
  RetentionActivities &
  SetActivities &
  VerifyActivities &
  WarmStandbyActivities
type ControlActivities = DataActivities &
  AuditActivities &
  DrillActivities &
  FailoverActivities &
  LockActivities &
  NotifyActivities &
  OutageRetryActivities

/**
 * A set of activities as a workflow calls them. Each method takes the input of the activity, and optionally a summary
 * for the Temporal UI.
 */
type ActivityProxy<A> = {
  [K in keyof A]: A[K] extends (...args: infer P) => infer R ? (...args: [...P, summary?: string]) => R : never
}

/** The activities that a workflow can run on the shared data queue or on the task queue of a host. */
export type DataWorker = ActivityProxy<DataActivities>

/** Temporal runs lower keys first. */
const toPriorityKey = (work: OperationKind): number => Math.max(1, 1 + PRIORITY.restore - PRIORITY[work])

/**
 * Moves routine long activities from the data queue to the bulk queue. An upload stays, because its snapshot uses space
 * on the source.
 */
function selectQueue(name: string, { taskQueue, priority }: ActivityOptions): string | undefined {
  const isRoutine = (priority?.priorityKey ?? 0) >= toPriorityKey('backup')
  return taskQueue === DATA_QUEUE && isRoutine && isLongActivity(name) && name !== 'upload' ? BULK_QUEUE : taskQueue
}

/**
 * How long a step waits for the data worker that has its files, before the worker counts as lost. Enough for a restart.
 */
const DATA_WORKER_WAIT_MS = 30_000

/**
 * Runs an activity on one data worker. Waits for as long as no other data worker could take over, unless `options`
 * limit the total time.
 *
 * @throws WORKER_UNREACHABLE, with the worker as its object, if the worker is lost.
 */
async function runOnDataWorker(host: string, options: ActivityOptions, name: string, input: unknown): Promise<unknown> {
  const schedule = (scheduleToStartTimeout?: number) =>
    proxyActivities({ ...options, scheduleToStartTimeout })[name]?.(addRunContext(name, input))
  // The wait doubles, so that a long outage adds little history.
  for (let waitMs = DATA_WORKER_WAIT_MS; ; waitMs *= 2) {
    try {
      return await schedule(waitMs)
    } catch (error) {
      if (rootFailure(error).code !== 'WORKER_UNREACHABLE') throw error
    }
    // These activities name their objects after the attempt number, which would start at 1 again.
    const canReschedule = name !== 'upload' && name !== 'importBackup'
    if (!canReschedule || (await control.hasOtherDataWorker({ host })))
      throw workflowFailure('WORKER_UNREACHABLE', `The data worker ${host} did not answer in the step ${name}`, {
        object: host,
        next: 'if that worker has stopped, start it with its scratch directory; then run the command again',
      })
    if (options.scheduleToCloseTimeout) return schedule()
  }
}

function createProxy<A>(options: ActivityOptions, scratchGroup?: ScratchGroupRef): ActivityProxy<A> {
  // Always set explicitly, because an unset cancellation type behaves like TRY_CANCEL.
  const cancellationType = ActivityCancellationType.WAIT_CANCELLATION_COMPLETED
  const host = hostOfQueue(options.taskQueue ?? '')
  const schedule = (name: string, input: unknown, summary?: string) => {
    const scratch = scratchGroup ?? getScratchGroup()
    if (!scratch && isDataWorker(host) && !options.scheduleToStartTimeout)
      return runOnDataWorker(host, { ...options, cancellationType, summary }, name, input)
    if (!scratch) {
      const activities = proxyActivities({
        ...options,
        taskQueue: selectQueue(name, options),
        cancellationType,
        summary,
      })
      const result = activities[name]?.(addRunContext(name, input))
      // Runs before the caller's handlers, and leaves the type of the failure unchanged.
      if (host && !isDataWorker(host)) result?.catch((error: unknown) => recordFailedHost(error, host))
      return result
    }
    // The timeout allows for a restart of the worker.
    const routing = { taskQueue: hostQueue(scratch.host), scheduleToStartTimeout: '90s', summary: name } as const
    return proxyActivities({ ...options, ...routing, cancellationType })['runOnScratchGroup']?.({
      scratch,
      name,
      input,
    })
  }
  return new Proxy({} as ActivityProxy<A>, {
    get: (_, name: string) => (input: unknown, summary?: string) =>
      findActivityGuard(name)
        ? runGuardedActivity(() => schedule(name, input, summary), host === undefined)
        : schedule(name, input, summary),
  })
}

/** Returns a proxy for the activities that exist only for the scratch group of a rehearsal. */
export const scratchWorker = (scratch: ScratchGroupRef) =>
  createProxy<ScratchSteps>({ startToCloseTimeout: '48h', heartbeatTimeout: '10s', retry: CONTROL_RETRY }, scratch)

/** The retry policy of activities on the control queue. */
export const CONTROL_RETRY = {
  initialInterval: '500ms',
  backoffCoefficient: 2,
  maximumInterval: '20s',
  maximumAttempts: 6,
} as const
const DATA_RETRY = { initialInterval: '2s', backoffCoefficient: 3, maximumInterval: '1m', maximumAttempts: 4 } as const
const ROLLBACK_RETRY = { initialInterval: '1s', maximumInterval: '30s' } as const

/**
 * Returns a proxy for the activities on the control queue. `overrides` replaces the default timeouts and retry policy.
 */
export const controlWith = (overrides: ActivityOptions) =>
  createProxy<ControlActivities>({
    taskQueue: CONTROL_QUEUE,
    startToCloseTimeout: '2m',
    heartbeatTimeout: '12s',
    retry: CONTROL_RETRY,
    ...overrides,
  })

/** The proxy for short activities on the control queue, such as catalog reads, lock requests and DNS updates. */
export const control = controlWith({})

/**
 * The proxy for read-only lookups in the configuration. They run as local activities, inside the workflow task and
 * without a round trip to Temporal. Not for rehearsals, because it ignores the confinement to a scratch group.
 */
export const lookup = proxyLocalActivities<
  Pick<BackupActivities, 'checkBackupWindow' | 'resolveSource'> & Pick<WarmStandbyActivities, 'resolveWarmStandby'>
>({
  startToCloseTimeout: '2m',
  retry: CONTROL_RETRY,
})

/**
 * Selects the task queue of `host`. `timeout` does not apply to a data worker, which {@link runOnDataWorker} waits for.
 */
const routeTo = (host: string, timeout: Duration): ActivityOptions => ({
  taskQueue: hostQueue(host),
  scheduleToStartTimeout: isDataWorker(host) ? undefined : timeout,
})

/**
 * Returns a proxy that runs data transfer activities on `host`, which can be the name of a data worker, or on any data
 * worker if `host` is undefined.
 *
 * @param work - The kind of operation, which determines the priority of the activities when a worker is at its
 *   concurrency limit.
 */
export const dataWorker = (host: string | undefined, work?: OperationKind, overrides: ActivityOptions = {}) =>
  createProxy<DataActivities>({
    // Workers accept every task immediately, so a schedule-to-start timeout means that the host has no running worker.
    ...(host ? routeTo(host, '90s') : { taskQueue: DATA_QUEUE }),
    // One day of work, plus one day of waiting for a free slot on the worker.
    startToCloseTimeout: '48h',
    // Short enough for a preemption to take effect within ten seconds.
    heartbeatTimeout: '10s',
    retry: DATA_RETRY,
    priority: work && { priorityKey: toPriorityKey(work) },
    ...overrides,
  })

/**
 * Returns the host and the activity proxy for work that needs only a source's repository. Also works while a failover
 * group has no primary.
 */
export async function findRepositoryWorker(source: string, work: OperationKind) {
  const resolved = await control.resolveSource({ source, repositoryOnly: true })
  return { ...resolved, worker: dataWorker(resolved.host, work) }
}

/**
 * Returns a proxy that runs activities on the host of a failover site. A short schedule-to-start timeout detects a
 * missing worker quickly.
 */
export const siteWorker = (host: string, overrides: ActivityOptions = {}) =>
  createProxy<HostActivities & DataActivities>({
    taskQueue: hostQueue(host),
    scheduleToStartTimeout: '15s',
    startToCloseTimeout: '5m',
    heartbeatTimeout: '10s',
    retry: { initialInterval: '500ms', backoffCoefficient: 2, maximumInterval: '10s', maximumAttempts: 3 },
    ...overrides,
  })

/** The options of an activity that waits for as long as a server replays WAL, and has its own limit for a standstill. */
export const WHILE_REPLAYING: ActivityOptions = { startToCloseTimeout: '24h' }

/**
 * Returns a proxy that runs rollback activities with unlimited retries on `host`, or on any data worker if `host` is
 * undefined.
 *
 * An activity fails without a retry if no worker on `host` starts it within 15 seconds. The workflow holds its locks
 * while it waits, so a longer wait could block a failover.
 */
export const rollbackWorker = (host: string | undefined, overrides: ActivityOptions = {}) =>
  createProxy<DataActivities>({
    ...(host
      ? { ...routeTo(host, '15s'), heartbeatTimeout: '10s' }
      : { taskQueue: DATA_QUEUE, heartbeatTimeout: '30s' }),
    startToCloseTimeout: '5m',
    retry: ROLLBACK_RETRY,
    ...overrides,
  })

/**
 * Returns a proxy for rollback activities that are retried for at most six minutes. Without this limit, an unreachable
 * source or repository could keep a failed run and its locks open forever.
 */
export const cleanupWorker = (host: string | undefined, overrides: ActivityOptions = {}) =>
  rollbackWorker(host, { scheduleToCloseTimeout: '6m', ...overrides })

/** The proxy for cleanup activities on the control queue. */
export const controlCleanup = cleanupWorker(undefined, { taskQueue: CONTROL_QUEUE })

/**
 * Returns the proxies for one backup and its cleanup.
 *
 * @param hasAlternative - True if another repository has the backup or can take it. An unreachable repository is then
 *   not retried.
 */
export function backupWorkers(host: string | undefined, work: OperationKind, hasAlternative: boolean) {
  const nonRetryableErrorTypes = hasAlternative ? ['STORE_UNREACHABLE'] : []
  const cleanup = { retry: { ...ROLLBACK_RETRY, nonRetryableErrorTypes } }
  return {
    control: controlWith({ retry: { ...CONTROL_RETRY, nonRetryableErrorTypes } }),
    worker: dataWorker(host, work, { retry: { ...DATA_RETRY, nonRetryableErrorTypes } }),
    cleanup: cleanupWorker(host, cleanup),
    controlCleanup: cleanupWorker(undefined, { ...cleanup, taskQueue: CONTROL_QUEUE }),
  }
}
