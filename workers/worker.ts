/** A worker process: one connection, one Temporal worker for each queue that its roles serve, an orderly end. */
import { Client } from '@temporalio/client'
import { NativeConnection, Worker, type WorkerOptions } from '@temporalio/worker'
import { createAdoptActivities } from '../activities/adopt.ts'
import { createApplicationActivities } from '../activities/applications.ts'
import { createBackupActivities } from '../activities/backup.ts'
import { createCopyActivities } from '../activities/copies.ts'
import { ErrorInterceptor } from '../activities/errors.ts'
import { HeartbeatInterceptor } from '../activities/heartbeat.ts'
import { createEvidenceActivities } from '../activities/evidence.ts'
import { createHostActivities } from '../activities/host.ts'
import { createKeyActivities } from '../activities/keys.ts'
import { createLockActivities } from '../activities/lock.ts'
import { LongStepInterceptor } from '../activities/long-steps.ts'
import { createMigrateActivities } from '../activities/migrate.ts'
import { createNotifyActivities } from '../activities/notify.ts'
import { createPairActivities } from '../activities/pair.ts'
import { createProofActivities } from '../activities/proof.ts'
import { createCopyBackActivities } from '../activities/copy-back.ts'
import { createRecoverActivities } from '../activities/recover.ts'
import { createRestoreActivities } from '../activities/restore.ts'
import { createRetentionActivities } from '../activities/retention.ts'
import { createSetActivities } from '../activities/sets.ts'
import { StragglerInterceptor } from '../activities/straggler.ts'
import { WatchdogInterceptor } from '../activities/watchdog.ts'
import type { Config } from '../src/config/schema.ts'
import { CONTROL_QUEUE, DATA_QUEUE, hostQueue } from '../src/contract/vocabulary.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { createTurns, type Turns } from '../src/pipeline/turns.ts'
import { connectionSettings, unreachable } from '../src/temporal/connection.ts'
import { createServices } from './services.ts'
import { isTraced, openTracing, type Tracing } from './tracing.ts'
import { bundleWorkflows } from './workflows.ts'

export interface WorkerRoles {
  control: boolean
  data: boolean
  hosts: string[]
}

export interface RunningWorker {
  /** Resolves when the worker has ended, rejects when it failed. */
  ended: Promise<void>
  stop(): Promise<void>
}

/** More than ever run: a step that has to wait for others waits in the worker, where it can say for whom. */
const STEPS = 1_000
/** Long steps at once, each with about 4 parts of an object in memory; and how many restores may run beside them. */
const LONG_STEPS = { data: 2, host: 4, restores: 2 }

/** `control,data,host:db1` as roles. */
export function parseRoles(text: string): WorkerRoles {
  const roles: WorkerRoles = { control: false, data: false, hosts: [] }
  for (const word of text.split(',').map((part) => part.trim())) {
    if (word === 'control' || word === 'data') roles[word] = true
    else if (/^host:[a-z0-9_-]+$/.test(word)) roles.hosts.push(word.slice('host:'.length))
    else
      throw new HoldfastError('INPUT_INVALID', `There is no role "${word}": the roles are control, data and host:<name>`, {
        object: word,
        next: 'write them like --roles control,data,host:db1',
      })
  }
  return roles
}

export async function startWorker(config: Config, roles: WorkerRoles): Promise<RunningWorker> {
  const connection = await NativeConnection.connect(connectionSettings(config.temporal.address)).catch((error: unknown) => {
    throw unreachable(config.temporal.address, error)
  })
  const client = new Client({ connection, namespace: config.temporal.namespace })
  const services = createServices(config, client)
  const tracing = await openTracing()
  const queues: WorkerOptions[] = []
  const common = {
    connection,
    namespace: config.temporal.namespace,
    // The default would hold a cancel back for 8 of the 10 s that a pre-empted run has to let go.
    maxHeartbeatThrottleInterval: '2s',
    shutdownGraceTime: '5s',
    shutdownForceTime: '20s',
    maxConcurrentActivityTaskExecutions: STEPS,
  } as const
  const interruptible = {
    ...createAdoptActivities(services),
    ...createBackupActivities(services),
    ...createCopyActivities(services),
    ...createProofActivities(services),
    ...createRetentionActivities(services),
    ...createKeyActivities(services),
    ...createRecoverActivities(services),
    ...createRestoreActivities(services),
    ...createSetActivities(services),
  }
  const evidence = createEvidenceActivities(services)
  // The watchdog leaves steps alone that change a live system: a commit, a copy-back, a migration, applications, a failover.
  const watched = new Set(Object.keys({ ...interruptible, ...evidence }))
  watched.delete('swapIn' satisfies keyof typeof interruptible)
  const watchdog = new WatchdogInterceptor(config.sources, watched)
  // Few polls: each one that a frozen worker left open takes a step with it.
  const atOnce = (most: number) => ({
    ...interceptors(tracing, watchdog, createTurns(most, LONG_STEPS.restores)),
    maxConcurrentActivityTaskPolls: 2,
  })
  const data = {
    ...interruptible,
    ...createApplicationActivities(services),
    ...createCopyBackActivities(services),
    ...createMigrateActivities(services),
  }
  const control = {
    ...data,
    ...createLockActivities(services),
    ...evidence,
    ...createPairActivities(services),
    ...createNotifyActivities(services),
  }
  if (roles.control) {
    // A killed worker's sticky queue is waited for: a failover cannot afford the default of ten seconds.
    queues.push({
      ...common,
      ...interceptors(tracing, watchdog),
      ...(tracing && { sinks: tracing.sinks }),
      taskQueue: CONTROL_QUEUE,
      activities: control,
      ...(await workflows()),
      stickyQueueScheduleToStartTimeout: '1s',
    })
  }
  if (roles.data) queues.push({ ...common, ...atOnce(LONG_STEPS.data), taskQueue: DATA_QUEUE, activities: data })
  for (const host of roles.hosts)
    queues.push({
      ...common,
      ...atOnce(LONG_STEPS.host),
      taskQueue: hostQueue(host),
      activities: { ...data, ...createHostActivities(services) },
    })
  if (queues.length === 0)
    throw new HoldfastError('INPUT_INVALID', 'A worker needs at least one role', { next: 'holdfast worker --roles control,data' })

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

function interceptors(tracing: Tracing | undefined, watchdog: WatchdogInterceptor, turns?: Turns): Pick<WorkerOptions, 'interceptors'> {
  return {
    interceptors: {
      activity: [
        ...(tracing?.activity ?? []),
        () => ({ inbound: new HeartbeatInterceptor() }),
        () => ({ inbound: new ErrorInterceptor() }),
        ...(turns ? [() => ({ inbound: new LongStepInterceptor(turns) })] : []),
        // Inside the slot: waiting for one is no stall, and an abandoned attempt gives its slot back.
        () => ({ inbound: watchdog }),
        () => ({ inbound: new StragglerInterceptor() }),
      ],
    },
  }
}

/** Unless they were bundled beforehand: it takes seconds. */
async function workflows(): Promise<Pick<WorkerOptions, 'workflowBundle'>> {
  const codePath = isTraced() ? undefined : process.env['HOLDFAST_WORKFLOW_BUNDLE']
  return { workflowBundle: codePath ? { codePath } : { code: await bundleWorkflows() } }
}
