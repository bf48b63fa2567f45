/** Lists, keeps and expires the restored instances on a worker's machine. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { ListedInstance } from '../../src/contract/instances.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { errors, messageOf } from '../../src/core/errors.ts'
import { INSTANCE_RECORD_FILE, shortPath } from '../../src/drivers/kit/scratch-dir.ts'
import { logger } from '../../src/observability/logger.ts'
import { countRowChanges, wasStartedManually } from '../../src/postgres/instance-use.ts'
import { isFolderOpen, processesIn } from '../../src/process/find-processes.ts'
import { run } from '../../src/process/run.ts'
import { createSemaphore } from '../../src/repository/stream/semaphore.ts'
import { getActivityHost } from '../runtime/heartbeat-context.ts'
import type { Services } from '../runtime/services.ts'
import { instanceDir } from './instance-dirs.ts'
import { type InstanceRecord, listInstanceRecords, readInstanceRecord, writeInstanceRecord } from './instance-records.ts'

const log = logger('instances')

/** Serializes the decision to remove an instance with the requests to keep or use one. */
const expiryLock = createSemaphore(1)

/** Creates the activities that list and keep restored instances. */
export function createInstanceActivities(services: Services) {
  return {
    /** Lists the instances that were restored through this task queue, with their current state. */
    async listHostInstances(_: object): Promise<ListedInstance[]> {
      return Array.fromAsync(await listInstanceRecords(services, [getActivityHost()]), async (record) => {
        const { dir, serverNames, postgres, ...listed } = record
        return { ...listed, state: await inspectState(record) }
      })
    },

    /** Stops an instance from expiring. */
    keepInstance: ({ source, instance, keptBecause }: { source: string; instance: string; keptBecause: string }) =>
      expiryLock.run(async () => {
        const record = await readInstanceRecord(instanceDir(services, source, instance))
        if (record?.source !== source)
          throw errors.notFound(`${instance} is not a restored instance of ${source}`, { object: instance, next: 'holdfast instance list' })
        await writeInstanceRecord({ ...record, expiresAt: undefined, keptBecause })
      }),
  }
}

/** The activities that list and keep restored instances. */
export type InstanceActivities = ReturnType<typeof createInstanceActivities>

/** Throws NOT_READY if the server of the instance in `dir` is gone. Waits for a removal that has already begun. */
export function requireNotStopped(dir: string): Promise<void> {
  return expiryLock.run(async () => {
    const record = await readInstanceRecord(dir)
    if (!record || (await inspectState(record)) !== 'stopped') return
    throw errors.notReady(`The server of ${record.instance} has stopped, for example in a reboot`, {
      object: record.instance,
      next: `restore again, because an instance is not crash-safe. To remove this one: holdfast instance discard ${record.source} ${record.instance}`,
      retryable: false,
    })
  })
}

async function inspectState({ dir, serverNames }: InstanceRecord): Promise<ListedInstance['state']> {
  if (serverNames.length === 0) return 'stored'
  try {
    if (!(await processesIn(dir)).some(({ name }) => serverNames.includes(name))) return 'stopped'
    return (await hasSocketClients(dir)) ? 'in use' : 'running'
  } catch {
    return 'unknown'
  }
}

/** Returns true if a Unix socket in `dir` has a connection. In /proc/net/unix, the state 03 means connected. */
async function hasSocketClients(dir: string): Promise<boolean> {
  const connectedPaths = (await readFile('/proc/net/unix', 'utf8')).matchAll(/^(?:\S+ ){5}03 +\d+ (.+)$/gm)
  return [...connectedPaths].some(([, path]) => path?.startsWith(`${shortPath(dir)}/`))
}

const EXPIRY_INTERVAL_MS = 60_000

/**
 * Runs {@link expireInstances} now and then every minute, as a timer of the worker process and not as a workflow.
 *
 * @param getScope - Returns the current services, and the hosts that the worker serves. Undefined stands for the shared data queue.
 * @returns A function that stops the timer and waits for a check in progress.
 */
export function startInstanceExpiry(getScope: () => { services: Services; hosts: (string | undefined)[] }): () => Promise<void> {
  let running: Promise<void> | undefined
  const check = () => {
    const { services, hosts } = getScope()
    running ??= expireInstances(services, hosts)
      .catch((error: unknown) => log.warn({ error: messageOf(error) }, 'cannot list the restored instances'))
      .finally(() => {
        running = undefined
      })
  }
  check()
  const timer = setInterval(check, EXPIRY_INTERVAL_MS).unref()
  return async () => {
    clearInterval(timer)
    await running
  }
}

/** Removes the instances that have expired at `now` (epoch milliseconds) and are not in use. A failed removal is logged. */
export async function expireInstances(services: Services, hosts: readonly (string | undefined)[], now = Date.now()): Promise<void> {
  for (const { dir, source, instance } of await listInstanceRecords(services, hosts))
    await expiryLock
      .run(() => expireInstance(services, dir, now))
      .catch((error: unknown) => log.warn({ source, instance, error: messageOf(error) }, 'cannot check or remove a restored instance'))
}

async function expireInstance(services: Services, dir: string, now: number): Promise<void> {
  // Read again under the lock, because the instance may have been kept meanwhile.
  const record = await readInstanceRecord(dir)
  if (record?.expiresAt === undefined) return
  const { source, instance, host } = record
  const state = await inspectState(record)
  const isDue = now >= Date.parse(record.expiresAt)
  // PostgreSQL is checked before it is due too, because a reboot erases the server's statistics.
  const keptBecause = (await findOwnData(record, state)) ?? (isDue ? await findChangedFiles(record) : undefined)
  if (keptBecause) {
    await writeInstanceRecord({ ...record, expiresAt: undefined, keptBecause })
    return log.warn({ source, instance }, `the restored instance no longer expires, because ${keptBecause}`)
  }
  if (!isDue || state === 'in use' || state === 'unknown' || (await hasOpenCopyBack(services, source))) return
  const driver = await services.repositoryDriver(source, host)
  // Checked last, because a client may have connected during the queries above.
  if (!(await isIdle(record))) return
  await driver.destroy({ dir })
  log.info({ source, instance }, 'removed an expired restored instance')
}

/** Returns true if the instance's server has no client. Without a running server, no process may have the instance's files open. */
async function isIdle(record: InstanceRecord): Promise<boolean> {
  const state = await inspectState(record)
  return state === 'stored' || state === 'stopped' ? !(await isFolderOpen(record.dir)) : state === 'running'
}

/** Returns a reason to keep an instance without a server if one of its files has changed since its record was written. */
async function findChangedFiles({ dir, serverNames }: InstanceRecord): Promise<string | undefined> {
  if (serverNames.length > 0) return undefined
  const isNewer = ['-type', 'f', '!', '-name', INSTANCE_RECORD_FILE, '-cnewer', join(dir, INSTANCE_RECORD_FILE)]
  const { stdout } = await run({ program: 'find', args: [dir, ...isNewer, '-print', '-quit'] })
  return stdout.length > 0 ? 'its files were changed after the restore' : undefined
}

/** Returns the reason why a PostgreSQL instance may hold data that no backup has, if there is one. */
async function findOwnData({ dir, postgres }: InstanceRecord, state: ListedInstance['state']): Promise<string | undefined> {
  if (!postgres) return undefined
  if (await wasStartedManually(dir)) return 'it was started outside Holdfast'
  if (state === 'stopped' || (await countRowChanges(postgres.connection)) === postgres.rowChanges) return undefined
  return 'its rows were changed after the restore'
}

/** Returns true if a copy-back to the source is running, even if it only waits for a confirmation, a lock or a retry. */
function hasOpenCopyBack({ client }: Services, source: string): Promise<boolean> {
  return client.connection.withDeadline(Date.now() + 10_000, async () => {
    for await (const copyBack of client.workflow.list({ query: `WorkflowType = 'copyBack' AND ExecutionStatus = 'Running'` }))
      if ((copyBack.typedSearchAttributes.get(SEARCH_ATTRIBUTES.source) ?? source) === source) return true
    return false
  })
}
