/** Lists, keeps and expires the restored instances on a worker's machine. */
import type { ListedInstance } from '../../src/contract/instances.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { errors, messageOf } from '../../src/core/errors.ts'
import { loadDriver } from '../../src/drivers/registry.ts'
import { openSource } from '../../src/drivers/source.ts'
import { logger } from '../../src/util/logging/logger.ts'
import { resolveSecret } from '../../src/util/settings/secrets.ts'
import { buildRetiredSettings } from '../../src/config/discovery/retired-sources.ts'
import { describeRun } from '../../src/temporal/runs/describe.ts'
import { hasOtherDataWorker } from '../../src/temporal/task-queues.ts'
import { getActivityHost } from '../runtime/heartbeat-context.ts'
import type { Services } from '../runtime/services.ts'
import { instanceDir } from './instance-dirs.ts'
import { type InstanceRecord, listInstanceRecords, writeInstanceRecord } from './instance-records.ts'
import { startIfWaiting, stopIfUnused } from './instance-server.ts'
import { inspectState, isIdle, keepIfChanged, withLockedRecord } from './instance-state.ts'
import { pathExists } from '../../src/util/filesystem/missing-files.ts'

const log = logger('instances')

/** Creates the activities that list and keep restored instances. */
export function createInstanceActivities(services: Services) {
  return {
    /** Lists the instances that were restored through this task queue, with their current state. */
    async listHostInstances(_: object): Promise<ListedInstance[]> {
      const finished = (await listInstanceRecords(services, [getActivityHost()])).filter(
        ({ unfinishedRunId }) => !unfinishedRunId,
      )
      return Array.fromAsync(finished, async (record) => {
        const { dir, serverNames, postgres, repositoryId, isRetired, restartOptions, isOnDemand, preview, ...listed } =
          record
        return { ...listed, state: await inspectState(record) }
      })
    },

    hasOtherDataWorker: ({ host }: { host: string }) => hasOtherDataWorker(services.client, host),

    /** Stops an instance from expiring. If it has no server, starts one, and returns the command that connects to it. */
    keepInstance: ({ source, instance, keptBecause }: { source: string; instance: string; keptBecause: string }) =>
      withLockedRecord(instanceDir(services, source, instance), async (record) => {
        if (record?.source !== source || record.unfinishedRunId)
          throw errors.notFound(`${instance} is not a restored instance of ${source}`, {
            object: instance,
            next: 'holdfast instance list',
          })
        await writeInstanceRecord({ ...record, expiresAt: undefined, keptBecause, isOnDemand: undefined })
        const hasServer = record.restartOptions && (await startIfWaiting(record))
        return hasServer ? { connect: record.connect } : undefined
      }),

    /** Removes an instance before it expires, unless it was kept or changed, or is in use. Returns true if it is gone. */
    async removeUnusedInstance({ source, instance }: { source: string; instance: string }): Promise<boolean> {
      if (!(await removeIfUnused(services, instanceDir(services, source, instance)))) return false
      await cancelWaitingCopyBacks(services, { source, instance })
      return true
    },
  }
}

/** The activities that list and keep restored instances. */
export type InstanceActivities = ReturnType<typeof createInstanceActivities>

/** Removes the instance in `dir`, unless it was kept or changed, or is in use. Returns true if it is gone. */
export async function removeIfUnused(services: Services, dir: string): Promise<boolean> {
  await withLockedRecord(dir, async (record) => {
    if (record?.expiresAt === undefined || !(await isIdle(record)) || (await keepIfChanged(record))) return
    await (await services.repositoryDriver(record.source, record.host)).destroy({ dir })
  })
  return !(await pathExists(dir))
}

const CANCEL_TIMEOUT_MS = 10_000

/**
 * Cancels the copy-backs that wait for a confirmation, but can no longer succeed because their instance was removed. Each
 * would otherwise be an open incident until it expires. A failure is only logged.
 */
export async function cancelWaitingCopyBacks(
  { client }: Services,
  { source, instance }: { source: string; instance: string },
): Promise<void> {
  const cancel = async () => {
    const query = "WorkflowType = 'copyBack' AND ExecutionStatus = 'Running'"
    for await (const { workflowId, typedSearchAttributes } of client.workflow.list({ query })) {
      if (typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome) !== 'awaiting-operator') continue
      const { input, view } = await describeRun(client, workflowId)
      if (view?.decision && input?.['source'] === source && input['instance'] === instance)
        await client.workflow.getHandle(workflowId).cancel()
    }
  }
  try {
    await client.withDeadline(Date.now() + CANCEL_TIMEOUT_MS, cancel)
  } catch (error) {
    log.warn({ source, instance, error: messageOf(error) }, 'cannot cancel the copy-backs of a removed instance')
  }
}

const EXPIRY_INTERVAL_MS = 60_000

/**
 * Runs {@link expireInstances} now and then every minute, as a timer of the worker process and not as a workflow.
 *
 * @param getScope - Returns the current services, and the hosts that the worker serves. Undefined stands for the shared
 *   data queue.
 * @returns A function that stops the timer and waits for a check in progress.
 */
export function startInstanceExpiry(
  getScope: () => { services: Services; hosts: (string | undefined)[] },
): () => Promise<void> {
  return startCleanupTimer(EXPIRY_INTERVAL_MS, () => {
    const { services, hosts } = getScope()
    return expireInstances(services, hosts)
  })
}

/**
 * Runs `cleanUp` now and then periodically, and logs its errors. Returns a function that stops the timer and waits for
 * `cleanUp`.
 */
export function startCleanupTimer(intervalMs: number, cleanUp: () => Promise<void>): () => Promise<void> {
  let running: Promise<void> | undefined
  const check = () => {
    running ??= cleanUp()
      .catch((error: unknown) => log.warn({ error: messageOf(error) }, 'cannot clean up the scratch directories'))
      .finally(() => {
        running = undefined
      })
  }
  check()
  const timer = setInterval(check, intervalMs).unref()
  return async () => {
    clearInterval(timer)
    await running
  }
}

/**
 * Removes the instances that have expired at `now` (epoch milliseconds) and are not in use. Also stops the servers that
 * a killed worker has started for a copy-back. A failure is logged.
 */
export async function expireInstances(
  services: Services,
  hosts: readonly (string | undefined)[],
  now = Date.now(),
): Promise<void> {
  for (const { dir, source, instance, expiresAt, isOnDemand } of await listInstanceRecords(services, hosts)) {
    if (isOnDemand) await stopIfUnused(dir)
    if (expiresAt !== undefined)
      await withLockedRecord(dir, (record) => expireInstance(services, record, now)).catch((error: unknown) =>
        log.warn({ source, instance, error: messageOf(error) }, 'cannot check or remove a restored instance'),
      )
  }
}

async function expireInstance(services: Services, record: InstanceRecord | undefined, now: number): Promise<void> {
  if (record?.expiresAt === undefined) return
  const { dir, source, instance, host, postgres, unfinishedRunId } = record
  const isDue = now >= Date.parse(record.expiresAt)
  // PostgreSQL is checked before it is due too, because the files of a stopped server are compared with the time of the
  // last check.
  if (!isDue && !postgres) return
  // An unfinished instance cannot have been used.
  if (!unfinishedRunId && (await keepIfChanged(record))) return
  if (!isDue || (await hasOpenRun(services, record))) return
  const driver = await (record.isRetired
    ? openRetiredDriver(services, source)
    : services.repositoryDriver(source, host))
  // A client may have connected or written during the requests above.
  if (!unfinishedRunId && (!(await isIdle(record)) || (await keepIfChanged(record)))) return
  await driver.destroy({ dir })
  log.info({ source, instance }, 'removed an expired restored instance')
}

async function openRetiredDriver(services: Services, source: string) {
  const config = buildRetiredSettings(services.config)
  return openSource(await loadDriver(config), { source, config, connection: config.connection, secret: resolveSecret })
}

/**
 * Returns true if the instance's unfinished restore or a copy-back to its source is running, even if that run only
 * waits.
 */
function hasOpenRun({ client }: Services, { source, unfinishedRunId }: InstanceRecord): Promise<boolean> {
  const filter = unfinishedRunId ? `RunId = '${unfinishedRunId}'` : `WorkflowType = 'copyBack'`
  return client.connection.withDeadline(Date.now() + 10_000, async () => {
    for await (const { typedSearchAttributes } of client.workflow.list({
      query: `${filter} AND ExecutionStatus = 'Running'`,
    }))
      if (unfinishedRunId || (typedSearchAttributes.get(SEARCH_ATTRIBUTES.source) ?? source) === source) return true
    return false
  })
}
