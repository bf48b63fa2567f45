/** Starts and stops a worker process: one Temporal connection, and one Temporal worker for each task queue of its roles. */
import { isDeepStrictEqual } from 'node:util'
import { Context } from '@temporalio/activity'
import { Client } from '@temporalio/client'
import { type ActivityInterceptorsFactory, DefaultLogger, NativeConnection, Runtime, Worker, type WorkerOptions } from '@temporalio/worker'
import { createImportActivities } from '../activities/backup/import.ts'
import { createApplicationActivities } from '../activities/restore/applications.ts'
import { createBackupActivities } from '../activities/backup/backup.ts'
import { HeartbeatInterceptor } from '../activities/runtime/heartbeat-context.ts'
import { createReplicationActivities } from '../activities/replicas/replicate.ts'
import { createCopyBackActivities } from '../activities/restore/copy-back.ts'
import { createInstanceActivities, startInstanceExpiry } from '../activities/restore/instances.ts'
import { ErrorInterceptor } from '../activities/runtime/error-interceptor.ts'
import { createAuditActivities } from '../activities/runtime/audit-log.ts'
import { createKeyActivities } from '../activities/keys/check-and-rotate.ts'
import { createLockActivities } from '../activities/runtime/lock-client.ts'
import { ConcurrencyLimitInterceptor } from '../activities/runtime/concurrency-limit.ts'
import { createMigrateActivities } from '../activities/restore/migrate.ts'
import { createNotifyActivities } from '../activities/notify/detect-and-send.ts'
import { createDrillActivities } from '../activities/drills/resolve-drill.ts'
import { createFailoverActivities } from '../activities/failover/dns-and-probes.ts'
import { createVerifyActivities } from '../activities/verify/verify.ts'
import { createPitrActivities } from '../activities/restore/point-in-time.ts'
import { createRestoreActivities } from '../activities/restore/restore.ts'
import { createRetentionActivities } from '../activities/retention/prune-and-hold-points.ts'
import { createSetActivities } from '../activities/backup/sets.ts'
import { StaleAttemptInterceptor } from '../activities/runtime/stale-attempt.ts'
import { createHostActivities } from '../activities/failover/host-steps.ts'
import { createRehearsalActivities } from '../activities/rehearsal/clone-group.ts'
import { createScratchGroupActivities } from '../activities/rehearsal/scratch-steps.ts'
import { WatchdogInterceptor } from '../activities/runtime/watchdog-interceptor.ts'
import type { Config } from '../src/config/schema.ts'
import { BULK_QUEUE, CONTROL_QUEUE, DATA_QUEUE, hostOfQueue, hostQueue, type LongActivityName } from '../src/contract/queues-and-roles.ts'
import { errors } from '../src/core/errors.ts'
import { logger } from '../src/observability/logger.ts'
import { createSemaphore, type Semaphore } from '../src/repository/stream/semaphore.ts'
import { connectionSettings, temporalUnreachableError } from '../src/temporal/connection.ts'
import { ConfigGenerations, type RunIdentity } from './config-generations.ts'
import { createServices, type WiredServices } from './services.ts'
import { openTracing, type Tracing } from './tracing.ts'
import { loadWorkflowBundle } from './workflow-bundle.ts'

export interface WorkerRoles {
  control: boolean
  data: boolean
  hosts: string[]
}

export interface RunningWorker {
  /** Resolves when the worker has stopped, and rejects if it failed. */
  ended: Promise<void>
  /**
   * Applies a new configuration to the runs that start from now on, and also polls the task queues of any new roles. Runs in progress are
   * not interrupted. The Temporal address and namespace cannot change.
   */
  reload(config: Config, roles: WorkerRoles): Promise<void>
  stop(): Promise<void>
}

const WORKER_SETTINGS = {
  // With the default, a cancellation could take 8 of the 10 seconds in which a preempted run must release its lock.
  maxHeartbeatThrottleInterval: '2s',
  shutdownGraceTime: '5s',
  shutdownForceTime: '20s',
  // Effectively unlimited. Activities queue inside the worker instead, where they can report which runs they wait for.
  maxConcurrentActivityTaskExecutions: 1_000,
} as const

/**
 * Maximum number of concurrent long activities on the data queue and on each host queue. `restores` is the number of extra slots for
 * restores. Each activity buffers about 4 parts of an object in memory.
 */
const LONG_ACTIVITY_LIMITS = { data: 2, host: 4, restores: 2 }
/** The number of tasks that a worker accepts from the bulk queue. Those without a slot report which runs they wait for. */
const BULK_TASK_LIMIT = 8

/**
 * Parses a list of roles such as `control,data,host:db1`.
 *
 * @throws INPUT_INVALID if a role is unknown.
 */
export function parseRoles(text: string): WorkerRoles {
  const roles: WorkerRoles = { control: false, data: false, hosts: [] }
  for (const role of text.split(',').map((part) => part.trim())) {
    if (role === 'control' || role === 'data') roles[role] = true
    else if (/^host:[a-z0-9_-]+$/.test(role)) roles.hosts.push(role.slice('host:'.length))
    else
      throw errors.inputInvalid(`There is no role "${role}": the roles are control, data and host:<name>`, {
        object: role,
        next: 'write them like --roles control,data,host:db1',
      })
  }
  return roles
}

/**
 * Connects to Temporal and starts polling the task queues of the given roles.
 *
 * @throws INPUT_INVALID if no role is given.
 */
export async function startWorker(config: Config, roles: WorkerRoles): Promise<RunningWorker> {
  const connection = await NativeConnection.connect(connectionSettings(config.temporal.address)).catch((error: unknown) => {
    throw temporalUnreachableError(config.temporal.address, error)
  })
  const client = new Client({ connection, namespace: config.temporal.namespace })
  const tracing = await openTracing()
  const generations = new ConfigGenerations(createGeneration(createServices(config, client)))
  const workers = new Map<string, { worker: Worker; running: Promise<void> }>()
  const stopping = Promise.withResolvers<void>()
  const stop = () => {
    stopping.resolve()
    for (const { worker } of workers.values()) if (worker.getState() === 'RUNNING') worker.shutdown()
  }
  const pollQueues = async (queues: TaskQueue[]) => {
    const shared = { ...WORKER_SETTINGS, connection, namespace: config.temporal.namespace }
    const create = async (queue: TaskQueue) => Worker.create({ ...shared, ...(await buildQueueOptions(queue, generations, tracing)) })
    const creating = queues.filter(({ name }) => !workers.has(name)).map(create)
    // Run the created workers even if another one failed, because the SDK can release only a worker that has run.
    for (const result of await Promise.allSettled(creating))
      if (result.status === 'fulfilled')
        workers.set(result.value.options.taskQueue, { worker: result.value, running: result.value.run().finally(stop) })
    await Promise.all(creating)
  }
  const closeWhenStopped = async () => {
    const running = [...workers.values()].map(({ running }) => running)
    await Promise.allSettled(running)
    await generations.close()
    // Closing fails if a failed worker was not released, but that must not hide the cause.
    await connection.close().catch(() => {})
    await tracing?.close()
    await Promise.all(running)
  }
  await pollQueues(listQueues(roles)).catch(async (error: unknown) => {
    stop()
    await closeWhenStopped().catch(() => {})
    throw error
  })
  const stopExpiry = startInstanceExpiry(() => ({
    services: generations.current.services,
    hosts: [...workers.keys()].filter((queue) => queue !== CONTROL_QUEUE && queue !== BULK_QUEUE).map(hostOfQueue),
  }))
  const ended = stopping.promise.then(stopExpiry).then(closeWhenStopped)
  // The worker may fail before the caller awaits `ended`.
  ended.catch(() => {})
  return {
    ended,
    async reload(next, nextRoles) {
      await pollQueues(listQueues(nextRoles))
      const previous = generations.current.services
      // Transfers of old and new runs must count against the same bandwidth and concurrency limits.
      const keptLimits = isDeepStrictEqual(previous.config.repositories, next.repositories) && { limits: previous.limits }
      generations.replace(createGeneration({ ...createServices(next, client), ...keptLimits }))
    },
    async stop() {
      stop()
      await ended
    },
  }
}

interface TaskQueue {
  name: string
  role: 'control' | 'data' | 'host'
  /** The concurrency limit of its long activities. */
  slots?: Semaphore
}

function listQueues({ control, data, hosts }: WorkerRoles): TaskQueue[] {
  const createSlots = (role: 'data' | 'host') => ({
    role,
    slots: createSemaphore(LONG_ACTIVITY_LIMITS[role], LONG_ACTIVITY_LIMITS.restores),
  })
  const queues: TaskQueue[] = hosts.map((host) => ({ name: hostQueue(host), ...createSlots('host') }))
  if (control) queues.push({ name: CONTROL_QUEUE, role: 'control' })
  const shared = createSlots('data')
  if (data) queues.push({ name: DATA_QUEUE, ...shared }, { name: BULK_QUEUE, ...shared })
  if (queues.length === 0) throw errors.inputInvalid('A worker needs at least one role', { next: 'holdfast worker --roles control,data' })
  return queues
}

type Generation = ReturnType<typeof createGeneration>
type ActivitiesByName = Record<string, (input: never) => Promise<unknown>>

/** Creates the activities of each role for one version of the configuration. */
function createGeneration(services: WiredServices) {
  const { config } = services
  const interruptible = {
    ...createImportActivities(services),
    ...createBackupActivities(services),
    ...createReplicationActivities(services),
    ...createVerifyActivities(services),
    ...createRetentionActivities(services),
    ...createKeyActivities(services),
    ...createPitrActivities(services),
    ...createRehearsalActivities(services),
    ...createRestoreActivities(services),
    ...createSetActivities(services),
  } satisfies Record<LongActivityName, unknown>
  const audit = createAuditActivities(services)
  // The watchdog does not interrupt activities that change a live system: commits, copy-backs, migrations, application control and
  // failovers.
  const watched = new Set(Object.keys({ ...interruptible, ...audit }))
  watched.delete('commitRestore' satisfies keyof typeof interruptible)
  const watchdog = new WatchdogInterceptor(config.sources, watched)
  const data = {
    ...interruptible,
    ...createApplicationActivities(services),
    ...createCopyBackActivities(services),
    ...createInstanceActivities(services),
    ...createMigrateActivities(services),
  }
  const control = {
    ...data,
    ...createLockActivities(services),
    ...audit,
    ...createDrillActivities(services),
    ...createFailoverActivities(services),
    ...createNotifyActivities(services),
  }
  const host = { ...data, ...createHostActivities(services), ...createScratchGroupActivities(services) }
  const activities: Record<TaskQueue['role'], ActivitiesByName> = { control, data, host }
  return { services, activities, watchdog, close: services.close }
}

const identifyRun = ({ info }: Context): RunIdentity => info.workflowExecution ?? { workflowId: info.activityId, runId: info.activityId }

/** Returns the worker options for a task queue. Its activities delegate to the generation of the calling run. */
async function buildQueueOptions(
  { name, role, slots }: TaskQueue,
  generations: ConfigGenerations<Generation>,
  tracing: Tracing | undefined,
): Promise<WorkerOptions> {
  const delegate = (type: string) => (input: never) => generations.get(identifyRun(Context.current())).activities[role][type]?.(input)
  const options = {
    taskQueue: name,
    activities: Object.fromEntries(Object.keys(generations.current.activities[role]).map((type) => [type, delegate(type)])),
    interceptors: { activity: listInterceptors(tracing, generations, slots) },
    ...(name === BULK_QUEUE && { maxConcurrentActivityTaskExecutions: BULK_TASK_LIMIT }),
  }
  // Few pollers, because each open poll of a suspended worker can receive a task that then has to time out.
  if (role !== 'control') return { ...options, maxConcurrentActivityTaskPolls: 2 }
  const workflowBundle = await loadWorkflowBundle()
  // Workflow tasks wait on the sticky queue of a killed worker until this timeout. The default of ten seconds is too long for a failover.
  return { ...options, workflowBundle, sinks: tracing?.sinks, stickyQueueScheduleToStartTimeout: '1s' }
}

function listInterceptors(
  tracing: Tracing | undefined,
  generations: ConfigGenerations<Generation>,
  semaphore?: Semaphore,
): ActivityInterceptorsFactory[] {
  return [
    ...(tracing?.activity ?? []),
    (context) => ({ inbound: { execute: (input, next) => generations.hold(identifyRun(context), () => next(input)) } }),
    () => ({ inbound: new HeartbeatInterceptor() }),
    () => ({ inbound: new ErrorInterceptor() }),
    ...(semaphore ? [() => ({ inbound: new ConcurrencyLimitInterceptor(semaphore) })] : []),
    // The watchdog runs inside the concurrency limit, so waiting for a slot is not a stall, and an abandoned attempt frees its slot.
    (context) => ({ inbound: generations.get(identifyRun(context)).watchdog }),
    () => ({ inbound: new StaleAttemptInterceptor() }),
  ]
}

const SDK_LOG_LEVELS = { TRACE: 'trace', DEBUG: 'debug', INFO: 'info', WARN: 'warn', ERROR: 'error' } as const

/**
 * Sends the Temporal SDK's messages to Holdfast's structured log, which redacts secrets and honors HOLDFAST_LOG_LEVEL. Call it before the
 * process creates a worker or connection. The SDK handles no signals, so the caller must stop the worker.
 */
export function installRuntime(): void {
  const log = logger('temporal')
  const sdkLogger = new DefaultLogger('INFO', ({ level, message, meta }) => {
    // The SDK warns about every worker that runs only activities.
    const isExpected = message.startsWith('No workflows registered')
    log[isExpected ? 'debug' : SDK_LOG_LEVELS[level]]({ ...meta }, message)
  })
  Runtime.install({ logger: sdkLogger, shutdownSignals: [] })
}
