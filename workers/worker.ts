/** Starts and stops a worker process: one Temporal connection, and one Temporal worker for each task queue of its roles. */
import { Client } from '@temporalio/client'
import { DefaultLogger, NativeConnection, Runtime, Worker, type WorkerOptions } from '@temporalio/worker'
import { createImportActivities } from '../activities/backup/import.ts'
import { createApplicationActivities } from '../activities/restore/applications.ts'
import { createBackupActivities } from '../activities/backup/backup.ts'
import { HeartbeatInterceptor } from '../activities/runtime/heartbeat-context.ts'
import { createReplicationActivities } from '../activities/replicas/replicate.ts'
import { createCopyBackActivities } from '../activities/restore/copy-back.ts'
import { ErrorInterceptor } from '../activities/runtime/error-interceptor.ts'
import { createAuditActivities } from '../activities/runtime/audit-log.ts'
import { createKeyActivities } from '../activities/keys/check-and-rotate.ts'
import { createLockActivities } from '../activities/runtime/lock-client.ts'
import { ConcurrencyLimitInterceptor, type LongActivityName } from '../activities/runtime/concurrency-limit.ts'
import { createMigrateActivities } from '../activities/restore/migrate.ts'
import { createNotifyActivities } from '../activities/notify/detect-and-send.ts'
import { createFailoverActivities } from '../activities/failover/dns-and-probes.ts'
import { createVerifyActivities } from '../activities/verify/verify.ts'
import { createPitrActivities } from '../activities/restore/point-in-time.ts'
import { createRestoreActivities } from '../activities/restore/restore.ts'
import { createRetentionActivities } from '../activities/retention/prune-and-hold-points.ts'
import { createSetActivities } from '../activities/backup/sets.ts'
import { StaleAttemptInterceptor } from '../activities/runtime/stale-attempt.ts'
import { createHostActivities } from '../activities/failover/host-steps.ts'
import { WatchdogInterceptor } from '../activities/runtime/watchdog-interceptor.ts'
import type { Config } from '../src/config/schema.ts'
import { CONTROL_QUEUE, DATA_QUEUE, hostQueue } from '../src/contract/queues-and-roles.ts'
import { errors } from '../src/core/errors.ts'
import { logger } from '../src/observability/logger.ts'
import { createSemaphore, type Semaphore } from '../src/repository/stream/semaphore.ts'
import { connectionSettings, temporalUnreachableError } from '../src/temporal/connection.ts'
import { createServices } from './services.ts'
import { isTraced, openTracing, type Tracing } from './tracing.ts'
import { bundleWorkflows } from './workflow-bundle.ts'

export interface WorkerRoles {
  control: boolean
  data: boolean
  hosts: string[]
}

export interface RunningWorker {
  /** Resolves when the worker has stopped, and rejects if it failed. */
  ended: Promise<void>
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
  const services = createServices(config, client)
  const tracing = await openTracing()
  const interruptible = {
    ...createImportActivities(services),
    ...createBackupActivities(services),
    ...createReplicationActivities(services),
    ...createVerifyActivities(services),
    ...createRetentionActivities(services),
    ...createKeyActivities(services),
    ...createPitrActivities(services),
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
    ...createMigrateActivities(services),
  }
  const control = {
    ...data,
    ...createLockActivities(services),
    ...audit,
    ...createFailoverActivities(services),
    ...createNotifyActivities(services),
  }
  const createQueueOptions = (taskQueue: string, activities: object, longActivityLimit?: number): WorkerOptions => {
    const semaphore = longActivityLimit ? createSemaphore(longActivityLimit, LONG_ACTIVITY_LIMITS.restores) : undefined
    return {
      ...WORKER_SETTINGS,
      connection,
      namespace: config.temporal.namespace,
      taskQueue,
      activities,
      interceptors: { activity: listInterceptors(tracing, watchdog, semaphore) },
      // Few pollers, because each open poll of a suspended worker can receive a task that then has to time out.
      ...(semaphore && { maxConcurrentActivityTaskPolls: 2 }),
    }
  }
  const queues: WorkerOptions[] = []
  if (roles.control) {
    const workflowBundle = await loadWorkflowBundle()
    // Workflow tasks wait on the sticky queue of a killed worker until this timeout. The default of ten seconds is too long for a failover.
    const workflowOptions = { workflowBundle, sinks: tracing?.sinks, stickyQueueScheduleToStartTimeout: '1s' } as const
    queues.push({ ...createQueueOptions(CONTROL_QUEUE, control), ...workflowOptions })
  }
  if (roles.data) queues.push(createQueueOptions(DATA_QUEUE, data, LONG_ACTIVITY_LIMITS.data))
  for (const host of roles.hosts)
    queues.push(createQueueOptions(hostQueue(host), { ...data, ...createHostActivities(services) }, LONG_ACTIVITY_LIMITS.host))
  if (queues.length === 0) throw errors.inputInvalid('A worker needs at least one role', { next: 'holdfast worker --roles control,data' })

  const workers = await Promise.all(queues.map((options) => Worker.create(options)))
  const stop = () => {
    for (const worker of workers) if (worker.getState() === 'RUNNING') worker.shutdown()
  }
  const ended = Promise.all(workers.map((worker) => worker.run().finally(stop)))
    .then(() => undefined)
    .finally(async () => {
      await services.close()
      await connection.close()
      await tracing?.close()
    })
  return {
    ended,
    async stop() {
      stop()
      await ended
    },
  }
}

function listInterceptors(tracing: Tracing | undefined, watchdog: WatchdogInterceptor, semaphore?: Semaphore) {
  return [
    ...(tracing?.activity ?? []),
    () => ({ inbound: new HeartbeatInterceptor() }),
    () => ({ inbound: new ErrorInterceptor() }),
    ...(semaphore ? [() => ({ inbound: new ConcurrencyLimitInterceptor(semaphore) })] : []),
    // The watchdog runs inside the concurrency limit, so waiting for a slot is not a stall, and an abandoned attempt frees its slot.
    () => ({ inbound: watchdog }),
    () => ({ inbound: new StaleAttemptInterceptor() }),
  ]
}

/**
 * Returns the workflow bundle. Uses the prebuilt file that HOLDFAST_WORKFLOW_BUNDLE names, if the variable is set and tracing is disabled.
 * Otherwise builds the bundle, which takes seconds.
 */
async function loadWorkflowBundle(): Promise<WorkerOptions['workflowBundle']> {
  const codePath = isTraced() ? undefined : process.env['HOLDFAST_WORKFLOW_BUNDLE']
  return codePath ? { codePath } : { code: await bundleWorkflows() }
}

const SDK_LOG_LEVELS = { TRACE: 'trace', DEBUG: 'debug', INFO: 'info', WARN: 'warn', ERROR: 'error' } as const

/**
 * Sends the Temporal SDK's messages to Holdfast's structured log, which redacts secrets and honors HOLDFAST_LOG_LEVEL. Call it before the
 * process creates a worker or connection.
 */
export function installRuntime(): void {
  const log = logger('temporal')
  Runtime.install({ logger: new DefaultLogger('INFO', ({ level, message, meta }) => log[SDK_LOG_LEVELS[level]]({ ...meta }, message)) })
}
