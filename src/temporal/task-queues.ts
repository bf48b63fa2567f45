/** The task queues that a configuration needs, and the workers that poll them. */
import type { Client } from '@temporalio/client'
import type { Config } from '../config/schema.ts'
import { CONTROL_QUEUE, DATA_QUEUE, hostQueue, isDataWorker } from '../contract/queues-and-roles.ts'
import { formatList } from '../core/format.ts'
import { listGroupServers } from '../config/nodes.ts'
import { getTraits } from '../drivers/registry.ts'
import { describeLandlock } from '../util/process/landlock.ts'
import type { SandboxProblem } from '../util/process/sandbox.ts'
import type { ProbeAnswer } from '../core/timeouts.ts'

/** A task queue that the configuration requires. */
interface RequiredQueue {
  queue: string
  /** The value of `holdfast worker --roles` that serves the queue. */
  roles: string
}

export interface QueueStatus extends RequiredQueue {
  /** The sources that cannot be backed up without a worker on the queue. */
  sources: string[]
  workers: number
  /** The host names of the machines on which a worker of the queue has no sandbox. */
  withoutSandbox?: string[]
  /** The machines on which a worker has only Landlock, with the version of its interface. */
  withLandlock?: { machine: string; abi: number }[]
}

const NO_SANDBOX_SUFFIX = '/no-sandbox'
const LANDLOCK_SUFFIX = '/landlock-'

/**
 * Returns the end of the process name of a worker that cannot use bubblewrap. A poller's identity reaches every client,
 * and expires with its worker.
 */
export const formatSandboxSuffix = ({ landlockAbi }: SandboxProblem): string =>
  landlockAbi ? `${LANDLOCK_SUFFIX}${landlockAbi}` : NO_SANDBOX_SUFFIX

/** Describes the sandbox and the exposure of a machine that cannot use bubblewrap. */
export const describeSandboxProblem = ({ reason, landlockAbi }: SandboxProblem): string =>
  landlockAbi
    ? `Landlock instead of bubblewrap. ${describeLandlock(landlockAbi)}`
    : `no sandbox (${reason}). ${NO_SANDBOX_RISK}`

const NO_SANDBOX_RISK =
  "Code in restored data can reach the worker's keys, files and network, and under holdfast up every local user can restore and delete"

/** The numeric value of the enum member TASK_QUEUE_TYPE_ACTIVITY in Temporal's API. */
const ACTIVITY_QUEUE_TYPE = 2
/**
 * The time after its last poll at which a worker counts as dead. A live worker polls at least once a minute, but
 * Temporal lists a dead worker for five minutes.
 */
const POLL_AGE_MS = 120_000
const PROBE_TIMEOUT_MS = 5_000

type QueueClient = Pick<Client, 'connection' | 'workflowService'>

/** Returns the task queues that runs of this configuration need. */
export function listRequiredQueues({ sources, failoverGroups }: Config): RequiredQueue[] {
  const all = Object.values(sources)
  const hosts = [
    ...all.flatMap(({ host }) => host ?? []),
    ...[
      ...all.flatMap((source) => getTraits(source).nodes ?? []),
      ...Object.values(failoverGroups).flatMap(listGroupServers),
    ].map(({ host }) => host),
  ]
  return [
    { queue: CONTROL_QUEUE, roles: 'control' },
    ...(all.some(({ host }) => host === undefined) ? [{ queue: DATA_QUEUE, roles: 'data' }] : []),
    ...[...new Set(hosts)].map((host) => ({ queue: hostQueue(host), roles: `host:${host}` })),
  ]
}

/**
 * Returns the required task queues and the queue of `pruneHost`, which `holdfast up` does not serve and no recovery
 * needs.
 */
function listWorkerQueues(config: Config): RequiredQueue[] {
  const required = listRequiredQueues(config)
  const host = config.pruneHost
  return !host || required.some(({ queue }) => queue === hostQueue(host))
    ? required
    : [...required, { queue: hostQueue(host), roles: `host:${host}` }]
}

/**
 * Lists the processes that polled the queue in the last five minutes. A data worker polls as `<process> <name>` for
 * each of its names.
 */
async function listWorkers({ workflowService }: QueueClient, namespace: string, queue: string, now = Date.now()) {
  const { pollers } = await workflowService.describeTaskQueue({
    namespace,
    taskQueue: { name: queue },
    taskQueueType: ACTIVITY_QUEUE_TYPE,
  })
  return [...Map.groupBy(pollers ?? [], ({ identity }) => identity?.split(' ')[0] ?? '')].map(([processName, own]) => ({
    processName,
    names: own.map(({ identity }) => identity?.split(' ')[1]).filter(isDataWorker),
    isAlive: own.some(({ lastAccessTime }) => now - Number(lastAccessTime?.seconds ?? 0) * 1000 < POLL_AGE_MS),
  }))
}

/** Returns the names of the data workers, including workers that stopped in the last five minutes. */
export async function listDataWorkers(client: Client): Promise<string[]> {
  return [
    ...new Set((await listWorkers(client, client.options.namespace, DATA_QUEUE)).flatMap(({ names }) => names)),
  ].sort()
}

/** Returns true if a data worker that does not have the name `host` polled in the last two minutes. */
export async function hasOtherDataWorker(client: Client, host: string): Promise<boolean> {
  return (await listWorkers(client, client.options.namespace, DATA_QUEUE)).some(
    ({ names, isAlive }) => isAlive && !names.includes(host),
  )
}

/** Returns the processes that polled the queue in the last two minutes, each as `PID@MACHINE/ID`. */
export async function listLiveProcesses(client: Client, queue: string): Promise<string[]> {
  const workers = await listWorkers(client, client.options.namespace, queue)
  return workers.flatMap(({ processName, isAlive }) => (isAlive ? processName.split('/', 2).join('/') : []))
}

/** Returns the host names of the machines whose workers polled the queue of `host` in the last five minutes. */
export async function listWorkerMachines(client: Client, host: string): Promise<string[]> {
  return (await listWorkers(client, client.options.namespace, hostQueue(host))).map(({ processName }) =>
    toMachineName(processName),
  )
}

const toMachineName = (processName: string): string => processName.replace(/^\d+@|\/.*/g, '')

/** Counts the workers that polled the queue in the last two minutes. */
export async function countWorkers(client: QueueClient, namespace: string, queue: string): Promise<number> {
  return (await listWorkers(client, namespace, queue)).filter(({ isAlive }) => isAlive).length
}

/** Probes whether a worker polled the queue in the last two minutes. Unknown if Temporal does not tell in time. */
export function probeWorkers(client: QueueClient, namespace: string, queue: string): Promise<ProbeAnswer> {
  return client.connection
    .withDeadline(Date.now() + PROBE_TIMEOUT_MS, () => countWorkers(client, namespace, queue))
    .then(
      (count) => (count > 0 ? 'yes' : 'no'),
      () => 'unknown',
    )
}

/** Returns every queue of the configuration with its number of workers. */
export function inspectQueues(client: Client, config: Config, now: number): Promise<QueueStatus[]> {
  return Promise.all(
    listWorkerQueues(config).map(async ({ queue, roles }) => {
      const sources = Object.entries(config.sources)
        .filter(
          ([, { host }]) => queue === CONTROL_QUEUE || queue === (host === undefined ? DATA_QUEUE : hostQueue(host)),
        )
        .map(([name]) => name)
      const workers = (await listWorkers(client, config.temporal.namespace, queue, now)).filter(
        ({ isAlive }) => isAlive,
      )
      const exposed = workers.filter(({ processName }) => processName.endsWith(NO_SANDBOX_SUFFIX))
      const withoutSandbox = exposed.map(({ processName }) => toMachineName(processName))
      const withLandlock = workers.flatMap(({ processName }) => {
        const abi = Number(processName.split(LANDLOCK_SUFFIX)[1])
        return abi ? { machine: toMachineName(processName), abi } : []
      })
      return {
        queue,
        roles,
        sources,
        workers: workers.length,
        ...(exposed.length > 0 && { withoutSandbox }),
        ...(withLandlock.length > 0 && { withLandlock }),
      }
    }),
  )
}

/**
 * Returns a warning about the workers with the weakest sandbox, or undefined if all have bubblewrap. It does not
 * affect the health.
 */
export function describeMissingSandboxes(
  queues: readonly QueueStatus[],
): { detail: string; next: string; isAdvice?: boolean } | undefined {
  const machines = [...new Set(queues.flatMap(({ withoutSandbox = [] }) => withoutSandbox))].sort()
  if (machines.length === 0) return describeLandlockWorkers(queues)
  return {
    detail: `Holdfast has no sandbox on ${formatList(machines)}. ${NO_SANDBOX_RISK}`,
    next: "install bubblewrap there, allow user namespaces (docs/running.md#the-sandbox), and restart Holdfast. The worker's log has the cause",
  }
}

function describeLandlockWorkers(queues: readonly QueueStatus[]) {
  const workers = queues.flatMap(({ withLandlock = [] }) => withLandlock)
  if (workers.length === 0) return undefined
  const machines = [...new Set(workers.map(({ machine }) => machine))].sort()
  return {
    detail: `The sandbox on ${formatList(machines)} is Landlock. ${describeLandlock(Math.min(...workers.map(({ abi }) => abi)))}`,
    next: 'give only administrators access there, or allow bubblewrap (docs/containers.md#the-sandbox)',
    isAdvice: true,
  }
}
