/** Helpers for the periodic tasks of a worker process that run outside of Temporal. */
import { setTimeout as delay } from 'node:timers/promises'
import type { Client } from '@temporalio/client'
import type { Config } from '../src/config/schema.ts'
import { CONTROL_QUEUE, LIVENESS_PROBE } from '../src/contract/queues-and-roles.ts'
import { messageOf } from '../src/core/errors.ts'
import { logger } from '../src/util/logging/logger.ts'
import { withShortConnection } from '../src/util/network/temporal-connection.ts'
import { APPLIED_CONFIG } from '../src/temporal/applied-config.ts'
import { renewNotices } from '../src/temporal/notices.ts'
import { renewStoredValue } from '../src/temporal/stored-values.ts'
import { inspectPrograms, publishWorkerPrograms } from '../src/temporal/worker-programs.ts'
import { removeOrphanedDirs } from '../src/driver-kit/orphaned-dirs.ts'

const log = logger('worker')
const RETRY_MS = 5_000
const CALL_TIMEOUT_MS = 5_000
/** How often a control worker checks that its internal workflows were not terminated. */
export const RESTART_INTERVAL_MS = 30_000

/**
 * Runs `task` now and then periodically, until `signal` aborts. A failure is logged once, and retried after five
 * seconds.
 */
export async function repeat(
  name: string,
  everyMs: number,
  signal: AbortSignal,
  task: () => Promise<unknown>,
): Promise<void> {
  let lastError: string | undefined
  while (!signal.aborted) {
    const startedAt = performance.now()
    const error = await task().then(() => undefined, messageOf)
    if (error !== undefined && error !== lastError && !signal.aborted) log.warn({ error }, `cannot ${name}`)
    lastError = error
    const pauseMs = (error === undefined ? everyMs : RETRY_MS) - (performance.now() - startedAt)
    await delay(Math.max(0, pauseMs), undefined, { signal }).catch(() => {})
  }
}

/** Calls Temporal on a new connection. Throws PROCESS_TIMEOUT after `timeoutMs`, by default five seconds. */
export const withNewClient = <T>(
  { temporal }: Config,
  call: (client: Client) => Promise<T>,
  timeoutMs = CALL_TIMEOUT_MS,
): Promise<T> => withShortConnection(temporal, timeoutMs, call)

/**
 * Keeps the workflow `livenessProbe` running until `signal` aborts. The first start replaces an old run, which is
 * overdue after a stop.
 */
export function keepLivenessProbe(config: Config, signal: AbortSignal): Promise<void> {
  let policy: 'TERMINATE_EXISTING' | 'USE_EXISTING' = 'TERMINATE_EXISTING'
  return repeat(`start ${LIVENESS_PROBE}`, RESTART_INTERVAL_MS, signal, async () => {
    const options = { workflowId: LIVENESS_PROBE, taskQueue: CONTROL_QUEUE, workflowIdConflictPolicy: policy }
    await withNewClient(config, ({ workflow }) => workflow.start(LIVENESS_PROBE, options))
    policy = 'USE_EXISTING'
  })
}

/** Far below the shortest retention of a Temporal namespace, which is a day. */
const RENEWAL_INTERVAL_MS = 3_600_000

/** Keeps the stored values that nothing else would write again, until `signal` aborts. */
export const keepStoredValues = (client: Client, signal: AbortSignal): Promise<void> =>
  repeat('renew the stored values', RENEWAL_INTERVAL_MS, signal, () =>
    Promise.all([renewNotices(client), renewStoredValue(client, APPLIED_CONFIG)]),
  )

/** How soon the status learns that a program was installed or removed. */
const PROGRAM_INTERVAL_MS = 60_000

interface InspectedWorker {
  client: Client
  getConfig(): Config
  getRoles(): { data: boolean; hosts: string[] }
}

/** Tells the status which programs a worker has, until `signal` aborts. */
export function keepProgramsPublished(
  { client, getConfig, getRoles }: InspectedWorker,
  signal: AbortSignal,
): Promise<void> {
  return repeat('publish the list of its programs', PROGRAM_INTERVAL_MS, signal, async () => {
    const { data: isData, hosts } = getRoles()
    if (!isData && hosts.length === 0) return
    const programs = await inspectPrograms(getConfig(), { isData, hosts })

    // A failure needs no quick retry.
    await client
      .withDeadline(Date.now() + CALL_TIMEOUT_MS, () => publishWorkerPrograms(client, programs))
      .catch((error: unknown) => log.debug({ error: messageOf(error) }, 'cannot publish the list of its programs'))
  })
}

const ORPHAN_INTERVAL_MS = 600_000

/** Removes what killed workers and commands have left on this machine, until `signal` aborts. */
export const keepRemovingOrphanedDirs = ({ getConfig }: InspectedWorker, signal: AbortSignal): Promise<void> =>
  repeat('remove the directories of killed processes', ORPHAN_INTERVAL_MS, signal, () =>
    removeOrphanedDirs(Object.values(getConfig().sources)),
  )

/** Keeps the process alive if its output cannot be written, for example to a log file on a full disk. */
export function ignoreOutputErrors(): void {
  for (const stream of [process.stdout, process.stderr]) stream.removeAllListeners('error').on('error', () => {})
}
