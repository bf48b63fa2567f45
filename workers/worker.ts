/**
 * Starts and stops a worker process: one Temporal connection, and one Temporal worker for each task queue of its roles.
 */
import { randomBytes } from 'node:crypto'
import { hostname } from 'node:os'
import { isDeepStrictEqual } from 'node:util'
import { Context } from '@temporalio/activity'
import { Client } from '@temporalio/client'
import {
  type ActivityInterceptorsFactory,
  DefaultLogger,
  Runtime,
  Worker,
  type WorkerOptions,
} from '@temporalio/worker'
import { createImportActivities } from '../activities/backup/import.ts'
import { createApplicationActivities } from '../activities/restore/applications.ts'
import { createBackupActivities } from '../activities/backup/backup.ts'
import { HeartbeatInterceptor } from '../activities/runtime/heartbeat-context.ts'
import { createReplicationActivities } from '../activities/replicas/replicate.ts'
import { createCopyBackActivities } from '../activities/restore/copy-back.ts'
import { createInstanceActivities, startCleanupTimer, startInstanceExpiry } from '../activities/restore/instances.ts'
import { suggestUndeleteOnce } from '../activities/runtime/hidden-objects.ts'
import { guardActivity } from '../activities/runtime/config-guard.ts'
import { listUnappliedParts } from '../src/temporal/applied-config.ts'
import { ErrorInterceptor } from '../activities/runtime/error-interceptor.ts'
import { type AuditActivities, createAuditActivities, startAuditCatchUp } from '../activities/runtime/audit-log.ts'
import { limitRetriesOnSilence } from '../activities/runtime/silent-repository.ts'
import { createKeptDatabaseActivities } from '../activities/restore/kept-databases.ts'
import { createKeyActivities } from '../activities/keys/check-and-rotate.ts'
import { createLockActivities } from '../activities/runtime/lock-client.ts'
import { createOutageRetryActivities } from '../activities/runtime/outage-retry.ts'
import { ConcurrencyLimitInterceptor } from '../activities/runtime/concurrency-limit.ts'
import { createMigrateActivities } from '../activities/restore/migrate.ts'
import { createNotifyActivities } from '../activities/notify/detect-and-send.ts'
import { createDrillActivities } from '../activities/drills/resolve-drill.ts'
import { createFailoverActivities } from '../activities/failover/dns-and-probes.ts'
import { createVerifyActivities } from '../activities/verify/verify.ts'
import { createPatroniActivities } from '../activities/restore/patroni.ts'
import { createPitrActivities } from '../activities/restore/point-in-time.ts'
import { createRestoreActivities } from '../activities/restore/restore.ts'
import { createRetentionActivities } from '../activities/retention/prune-and-hold-points.ts'
import { createSetActivities } from '../activities/backup/sets.ts'
import { openScratchDisks, type ScratchDisk } from '../activities/runtime/scratch-disk.ts'
import { removeLeftovers, runOnScratchDisk } from '../activities/runtime/scratch-journal.ts'
import { StaleAttemptInterceptor } from '../activities/runtime/stale-attempt.ts'
import { createHostActivities } from '../activities/failover/host-steps.ts'
import { createWatchActivities } from '../activities/failover/watch-groups.ts'
import { createRehearsalActivities } from '../activities/rehearsal/clone-group.ts'
import { createScratchGroupActivities } from '../activities/rehearsal/scratch-steps.ts'
import { WatchdogInterceptor } from '../activities/runtime/watchdog-interceptor.ts'
import { viewConfigAsOf } from '../src/config/as-of.ts'
import type { Config } from '../src/config/schema.ts'
import { ACTIVITY_EFFECTS, type ActivityEffect } from '../src/contract/activity-effects.ts'
import {
  BULK_QUEUE,
  CONTROL_QUEUE,
  DATA_QUEUE,
  hostOfQueue,
  hostQueue,
  type LongActivityName,
} from '../src/contract/queues-and-roles.ts'
import { splitRunContext } from '../src/contract/run-context.ts'
import { errors } from '../src/core/errors.ts'
import type { SiteOutage } from '../src/contract/drills.ts'
import { logger } from '../src/util/logging/logger.ts'
import { findSandboxProblem } from '../src/util/process/sandbox.ts'
import { createSemaphore, type Semaphore } from '../src/util/concurrency/semaphore.ts'
import { loadInventories } from '../src/config/discovery/load-inventories.ts'
import { explainHiddenObjects } from '../src/repository/undelete.ts'
import { describeSandboxProblem, formatSandboxSuffix } from '../src/temporal/task-queues.ts'
import {
  connectionSettings,
  missingNamespace,
  explainFailedConnection,
} from '../src/util/network/temporal-connection.ts'
import {
  findRetiredSource,
  RETIRED_SOURCE_WORKFLOWS,
  retiredSourceError,
} from '../src/config/discovery/retired-sources.ts'
import { ConfigGenerations, type RunIdentity } from './config-generations.ts'
import { connectWorker } from './connect-worker.ts'
import { hasSite, startGroupWatch } from './group-watch.ts'
import {
  createOutageServices,
  createRetiredServices,
  createServices,
  openServices,
  type WiredServices,
} from './services.ts'
import { createLeaseInterceptor } from './lease-interceptor.ts'
import { openTracing, type Tracing } from './tracing.ts'
import { loadWorkflowBundle } from './workflow-bundle.ts'
import { createWarmStandbyActivities } from '../activities/restore/warm-standby.ts'
import { createWalStreamActivities } from '../activities/backup/stream-wal.ts'
import { createRepositoryCheckActivities } from '../activities/verify/check-repository.ts'

export interface WorkerRoles {
  control: boolean
  data: boolean
  hosts: string[]
}

export interface RunningWorker {
  /** Resolves when the worker has stopped, and rejects if it failed. */
  ended: Promise<void>
  /** Returns true from a failure or a call of `stop` on. `ended` settles later. */
  isStopping(): boolean
  /**
   * Applies a new configuration to the runs that start from now on, and also polls the task queues of any new roles.
   * Runs in progress are not interrupted. The Temporal address and namespace cannot change.
   */
  reload(config: Config, roles: WorkerRoles): Promise<void>
  /** Reads the inventories of the server sources again, and applies them as `reload` does. */
  refreshSources(): Promise<void>
  getConfig(): Config
  getRoles(): WorkerRoles
  /** Usable until the worker stops. */
  client: Client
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
 * Maximum number of concurrent long activities on the data queue and on each host queue. `restores` is the number of
 * extra slots for restores. Each activity buffers about 4 parts of an object in memory.
 */
const LONG_ACTIVITY_LIMITS = { data: 2, host: 4, restores: 2 }
/**
 * The number of tasks that a worker accepts from the bulk queue. Those without a slot report which runs they wait for.
 */
const BULK_TASK_LIMIT = 8
const LEFTOVER_INTERVAL_MS = 10_000
/** Identifies this process among the pollers of a task queue. Containers repeat both process IDs and host names. */
export const PROCESS_IDENTITY = `${process.pid}@${hostname()}/${randomBytes(4).toString('hex')}`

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

interface StartOptions {
  /** Fails the start if it resolves before the connection is open, so that the worker never polls a replaced server. */
  abandoned?: Promise<unknown>
  /** True if this process applies its configuration itself, so that it cannot differ from the applied one. */
  definesConfig?: boolean
}

/**
 * Connects to Temporal and starts polling the task queues of the given roles.
 *
 * @throws INPUT_INVALID if no role is given.
 */
export async function startWorker(
  config: Config,
  roles: WorkerRoles,
  { abandoned, definesConfig }: StartOptions = {},
): Promise<RunningWorker> {
  const settings = connectionSettings(config.temporal.address, config.temporal.standby)
  // A worker must start even if the probe fails. Each later use of the sandbox then repeats the probe, and reports its
  // error.
  const sandboxProblem = await findSandboxProblem().catch(() => undefined)
  if (sandboxProblem) logger('worker').warn(sandboxProblem, `This worker has ${describeSandboxProblem(sandboxProblem)}`)
  const identity = `${PROCESS_IDENTITY}${sandboxProblem ? formatSandboxSuffix(sandboxProblem) : ''}`
  // Starts first, because an old primary must be fenced even if Temporal is unreachable.
  let stopGroupWatch = startGroupWatch(config, roles)
  const connection = await connectWorker(settings, { abandoned, isPatient: hasSite(config, roles) }).catch(
    async (error: unknown) => {
      await stopGroupWatch()
      throw await explainFailedConnection(config.temporal, error)
    },
  )
  const client = new Client({ connection, namespace: config.temporal.namespace })
  // Without this check, the SDK may first log a missing namespace as a network error. Creating the workers reports
  // other failures.
  const describeNamespace = () => connection.workflowService.describeNamespace({ namespace: config.temporal.namespace })
  const namespaceError = await connection
    .withDeadline(Date.now() + 10_000, describeNamespace)
    .then(() => undefined, missingNamespace)
  if (namespaceError) {
    await Promise.all([stopGroupWatch(), connection.close()])
    throw namespaceError
  }
  const tracing = await openTracing()
  const openGeneration = async (services: WiredServices, { data }: WorkerRoles) =>
    createGeneration(
      definesConfig ? services : addConfigCheck(services),
      data ? await openScratchDisks(services) : new Map(),
    )
  const generations = new ConfigGenerations(await openGeneration(createServices(config, client), roles))
  const dataSlots = createSemaphore(LONG_ACTIVITY_LIMITS.data, LONG_ACTIVITY_LIMITS.restores)
  const workers = new Map<string, { worker: Worker; running: Promise<void> }>()
  const stopping = Promise.withResolvers<void>()
  const shutdown = new AbortController()
  const lasting = createLastingActivities(() => generations.current.services, shutdown.signal)
  const stop = () => {
    stopping.resolve()
    shutdown.abort()
    for (const { worker } of workers.values()) if (worker.getState() === 'RUNNING') worker.shutdown()
  }
  const reloader = createReloader(generations, roles, async (next, nextRoles) => {
    if (shutdown.signal.aborted) return
    const previous = generations.current.services
    // Transfers of old and new runs must count against the same bandwidth and concurrency limits.
    const keptLimits = isDeepStrictEqual(previous.config.repositories, next.repositories) && { limits: previous.limits }
    const generation = await openGeneration({ ...createServices(next, client), ...keptLimits }, nextRoles)
    await pollQueues(listQueues(nextRoles, generation, dataSlots, identity))
    generations.replace(generation)
    await stopGroupWatch()
    if (!shutdown.signal.aborted) stopGroupWatch = startGroupWatch(next, nextRoles)
  })
  const pollQueues = async (queues: TaskQueue[]) => {
    const shared = { ...WORKER_SETTINGS, connection, identity, namespace: config.temporal.namespace }
    const create = async (queue: TaskQueue) => {
      const { activities, ...options } = await buildQueueOptions(queue, generations, tracing, reloader.refreshSources)
      return Worker.create({ ...shared, ...options, activities: { ...activities, ...lasting } })
    }
    const missing = queues.filter(({ name, identity = name }) => !workers.has(identity))
    const creating = missing.map(async (queue) => ({ key: queue.identity ?? queue.name, worker: await create(queue) }))
    // Run the created workers even if another one failed, because the SDK can release only a worker that has run.
    for (const result of await Promise.allSettled(creating)) {
      if (result.status === 'rejected') continue
      const { key, worker } = result.value
      const running = worker.run().finally(stop)
      // `ended` reports the failure, but only after the background tasks have stopped.
      running.catch(() => {})
      workers.set(key, { worker, running })
    }
    await Promise.all(creating)
  }
  const closeWhenStopped = async () => {
    const running = [...workers.values()].map(({ running }) => running)
    await Promise.allSettled([...running, stopGroupWatch()])
    await generations.close()
    // Closing fails if a failed worker was not released, but that must not hide the cause.
    await connection.close().catch(() => {})
    await tracing?.close()
    await Promise.all(running)
  }
  await pollQueues(listQueues(roles, generations.current, dataSlots, identity)).catch(async (error: unknown) => {
    stop()
    await closeWhenStopped().catch(() => {})
    throw error
  })
  const stopExpiry = startInstanceExpiry(() => ({
    services: generations.current.services,
    hosts: [...workers.values()]
      .map(({ worker }) => worker.options.taskQueue)
      .filter((queue) => queue !== CONTROL_QUEUE && queue !== BULK_QUEUE)
      .map(hostOfQueue),
  }))
  const stopRemoval = startCleanupTimer(LEFTOVER_INTERVAL_MS, () =>
    removeLeftovers(generations.current.services, generations.current.disks),
  )
  const isControl = () => [...workers.values()].some(({ worker }) => worker.options.taskQueue === CONTROL_QUEUE)
  const stopCatchUp = startAuditCatchUp(() => (isControl() ? generations.current.services : undefined))
  const ended = stopping.promise.then(stopCatchUp).then(stopExpiry).then(stopRemoval).then(closeWhenStopped)
  // The worker may fail before the caller awaits `ended`.
  ended.catch(() => {})
  return {
    ended,
    isStopping: () => shutdown.signal.aborted,
    ...reloader,
    getConfig: () => generations.current.services.config,
    client,
    async stop() {
      stop()
      await ended
    },
  }
}

const addConfigCheck = (services: WiredServices): WiredServices => ({
  ...services,
  listUnappliedParts: (source) => listUnappliedParts(services.client, services.config, source),
})

/** Creates the activities that never end, and so follow each reload of the configuration. */
const createLastingActivities = (getServices: () => WiredServices, stopping: AbortSignal) => ({
  ...createWatchActivities(getServices().client, () => getServices().config, stopping),
  ...createWalStreamActivities(getServices, stopping),
})

/**
 * Returns the two functions that replace the configuration of a worker, and its current roles. They call `apply` one at
 * a time.
 */
function createReloader(
  generations: ConfigGenerations<Generation>,
  initialRoles: WorkerRoles,
  apply: RunningWorker['reload'],
) {
  const reloading = createSemaphore(1)
  let roles = initialRoles
  const reload: RunningWorker['reload'] = (config, nextRoles) =>
    reloading.run(async () => {
      await apply(config, nextRoles)
      roles = nextRoles
    })
  const refreshSources = () =>
    reloading.run(async () => {
      const { config } = generations.current.services
      const next = await loadInventories(config)
      if (next !== config) await apply(next, roles)
    })
  return { reload, refreshSources, getRoles: () => roles }
}

interface TaskQueue {
  name: string
  role: 'control' | 'data' | 'host'
  /** The concurrency limit of its long activities. */
  slots?: Semaphore
  /**
   * The identity with which the worker polls. On the data queue it ends with a name of the worker, so that clients can
   * find its own queue.
   */
  identity?: string
}

function listQueues(
  { control, data, hosts }: WorkerRoles,
  { disks }: Generation,
  dataSlots: Semaphore,
  processName: string,
): TaskQueue[] {
  const createSlots = () => createSemaphore(LONG_ACTIVITY_LIMITS.host, LONG_ACTIVITY_LIMITS.restores)
  const queues: TaskQueue[] = hosts.map((host) => ({ name: hostQueue(host), role: 'host', slots: createSlots() }))
  if (control) queues.push({ name: CONTROL_QUEUE, role: 'control' })
  const shared = { role: 'data', slots: dataSlots } as const
  const names = [...new Set([...disks.values()].map(({ name }) => name))]
  // One poller for each name, because Temporal limits the length of an identity, and a reload can add names.
  const identities = names.length > 0 ? names.map((name) => `${processName} ${name}`) : [processName]
  if (data) {
    queues.push(...identities.map((identity) => ({ name: DATA_QUEUE, identity, ...shared })))
    queues.push(...[BULK_QUEUE, ...names.map(hostQueue)].map((name) => ({ name, ...shared })))
  }
  if (queues.length === 0)
    throw errors.inputInvalid('A worker needs at least one role', { next: 'holdfast worker --roles control,data' })
  return queues
}

type Generation = ReturnType<typeof createGeneration>
type ActivitiesByName = Record<string, (input: never) => Promise<unknown>>

/**
 * Creates the activities for one version of the configuration. A drill that simulates the outage of a site gets its
 * own.
 */
function createGeneration(services: WiredServices, disks: ReadonlyMap<string, ScratchDisk>) {
  const audit = createAuditActivities(services)
  const usual = createActivities(services, audit)
  const variants = new Map<string, typeof usual>()
  return {
    ...usual,
    disks,
    /** The caller must close the services that it gets for `asOf`. */
    select(outage: SiteOutage | undefined, asOf?: string) {
      // The view is not compared with the records that Temporal expects, which describe the present.
      if (asOf)
        return createActivities(
          { ...openServices(viewConfigAsOf(services.config, asOf)), client: services.client },
          audit,
        )
      if (!outage) return usual
      const key = JSON.stringify(outage)
      // The audit record is not part of the recovery, and belongs in every repository.
      const simulation = variants.get(key) ?? createActivities(createOutageServices(services, outage), audit)
      variants.set(key, simulation)
      return simulation
    },
    /** Returns the activities for a retired source, or undefined if the source is configured or unknown. */
    async selectRetired(source: string) {
      const key = `retired/${source}`
      const { retired } = variants.has(key) ? {} : await findRetiredSource(services, services.config, source)
      if (retired && !retired.isDump) throw retiredSourceError(retired)
      if (retired && !variants.has(key))
        variants.set(key, createActivities(createRetiredServices(services, retired), audit))
      return variants.get(key)
    },
    close: async () =>
      void (await Promise.all([usual, ...variants.values()].map((created) => created.services.close()))),
  }
}

/** Creates the activities of each role. */
function createActivities(services: WiredServices, audit: AuditActivities) {
  const { config } = services
  const interruptible = {
    ...createImportActivities(services),
    ...createBackupActivities(services),
    ...createReplicationActivities(services),
    ...createVerifyActivities(services),
    ...createRetentionActivities(services),
    ...createKeyActivities(services),
    ...createRepositoryCheckActivities(services),
    ...createPitrActivities(services),
    ...createRehearsalActivities(services),
    ...createRestoreActivities(services),
    ...createSetActivities(services),
    ...createWarmStandbyActivities(services),
  } satisfies Record<LongActivityName, unknown>
  // The watchdog does not interrupt activities that change a live system: commits, copy-backs, migrations, application
  // control and failovers.
  const watched = new Set(Object.keys({ ...interruptible, ...audit }))
  watched.delete('commitRestore' satisfies keyof typeof interruptible)
  const watchdog = new WatchdogInterceptor(config.sources, watched)
  const data = {
    ...interruptible,
    ...createApplicationActivities(services),
    ...createCopyBackActivities(services),
    ...createInstanceActivities(services),
    ...createPatroniActivities(services),
    ...createKeptDatabaseActivities(services),
    ...createMigrateActivities(services),
  }
  const control = {
    ...data,
    ...createLockActivities(services),
    ...createOutageRetryActivities(services),
    ...audit,
    ...createDrillActivities(services),
    ...createFailoverActivities(services),
    ...createNotifyActivities(services),
  }
  const host = { ...data, ...createHostActivities(services), ...createScratchGroupActivities(services) }
  // If this reports a missing property, declare the effect of that activity in src/contract/activity-effects.ts.
  type Registered = keyof (typeof control & typeof host & ReturnType<typeof createLastingActivities>)
  ACTIVITY_EFFECTS satisfies Record<Registered, ActivityEffect>
  const activities: Record<TaskQueue['role'], ActivitiesByName> = { control, data, host }
  return { services, activities, watchdog }
}

const identifyRun = ({ info }: Context): RunIdentity =>
  info.workflowExecution ?? { workflowId: info.activityId, runId: info.activityId }

/**
 * Returns the source of the current activity, if its workflow accepts a retired source. The audit record needs no
 * source.
 */
function findRestoredSource(type: string, input: { source?: string } | undefined): string | undefined {
  const { workflowType = '' } = Context.current().info
  return RETIRED_SOURCE_WORKFLOWS.includes(workflowType) && type !== 'writeAuditRecord' ? input?.source : undefined
}

/** Returns the worker options for a task queue. Its activities delegate to the generation of the calling run. */
async function buildQueueOptions(
  { name, role, slots, identity }: TaskQueue,
  generations: ConfigGenerations<Generation>,
  tracing: Tracing | undefined,
  refreshSources: () => Promise<void>,
): Promise<WorkerOptions> {
  const delegate = (type: string) => async (argument: never) => {
    const call = splitRunContext(argument)
    const { input, outage, asOf } = call
    const generation = generations.get(identifyRun(Context.current()))
    const source = outage || asOf ? undefined : findRestoredSource(type, input)
    const { services, activities } =
      (source && (await generation.selectRetired(source))) || generation.select(outage, asOf)
    const activity = () =>
      guardActivity(generation.services, call, async (given) => activities[role][type]?.(given as never))
    try {
      return await (role === 'data'
        ? runOnScratchDisk(generation.services, generation.disks, input, activity)
        : activity())
    } catch (error) {
      const explained = await explainHiddenObjects(error, () => suggestUndeleteOnce(services.config))
      throw limitRetriesOnSilence(services.config, type, input, explained)
    } finally {
      if (asOf) await services.close()
    }
  }
  const options = {
    taskQueue: name,
    // The SDK refuses a second worker on a task queue unless the build IDs differ. Without versioning, they do not
    // affect routing.
    ...(identity && {
      identity,
      workerDeploymentOptions: {
        version: { deploymentName: name, buildId: identity },
        useWorkerVersioning: false as const,
      },
    }),
    activities: Object.fromEntries(
      Object.keys(generations.current.activities[role]).map((type) => [type, delegate(type)]),
    ),
    interceptors: { activity: listInterceptors(tracing, generations, refreshSources, slots) },
    ...(name === BULK_QUEUE && { maxConcurrentActivityTaskExecutions: BULK_TASK_LIMIT }),
  }
  // Few pollers, because each open poll of a suspended worker can receive a task that then has to time out.
  if (role !== 'control') return { ...options, maxConcurrentActivityTaskPolls: 2 }
  const workflowBundle = await loadWorkflowBundle()
  // Workflow tasks wait on the sticky queue of a killed worker until this timeout. The default of ten seconds is too
  // long for a failover.
  return { ...options, workflowBundle, sinks: tracing?.sinks, stickyQueueScheduleToStartTimeout: '1s' }
}

function listInterceptors(
  tracing: Tracing | undefined,
  generations: ConfigGenerations<Generation>,
  refreshSources: () => Promise<void>,
  semaphore?: Semaphore,
): ActivityInterceptorsFactory[] {
  return [
    ...(tracing?.activity ?? []),
    // Another worker may have discovered the database of this activity just now. This must precede the choice of the
    // run's generation.
    () => ({
      inbound: {
        async execute(input, next) {
          const { source } = (input.args[0] ?? {}) as { source?: unknown }
          const { sources, serverSources } = generations.current.services.config
          if (serverSources && typeof source === 'string' && !Object.hasOwn(sources, source)) await refreshSources()
          return next(input)
        },
      },
    }),
    (context) => ({ inbound: createLeaseInterceptor(generations, identifyRun(context), context.info.activityType) }),
    () => ({ inbound: new HeartbeatInterceptor() }),
    () => ({ inbound: new ErrorInterceptor() }),
    ...(semaphore ? [() => ({ inbound: new ConcurrencyLimitInterceptor(semaphore) })] : []),
    // The watchdog runs inside the concurrency limit, so waiting for a slot is not a stall, and an abandoned attempt
    // frees its slot.
    (context) => ({ inbound: generations.get(identifyRun(context)).watchdog }),
    () => ({ inbound: new StaleAttemptInterceptor() }),
  ]
}

const SDK_LOG_LEVELS = { TRACE: 'trace', DEBUG: 'debug', INFO: 'info', WARN: 'warn', ERROR: 'error' } as const

/**
 * Sends the Temporal SDK's messages to Holdfast's structured log, which redacts secrets and honors HOLDFAST_LOG_LEVEL.
 * Call it before the process creates a worker or connection. The SDK handles no signals, so the caller must stop the
 * worker.
 */
export function installRuntime(): void {
  const log = logger('temporal')
  const sdkLogger = new DefaultLogger('INFO', ({ level, message, meta }) => {
    // The SDK warns about every worker that runs only activities.
    const isExpected = message.startsWith('No workflows registered')
    log[isExpected ? 'debug' : SDK_LOG_LEVELS[level]]({ ...meta }, message)
  })
  Runtime.install({
    logger: sdkLogger,
    shutdownSignals: [],
    telemetryOptions: { logging: { filter: 'WARN', forward: {} } },
  })
}
