/** Keeps a separate worker up to date with its configuration file, and tells the status which version it has. */
import { digestConfig } from '../src/config/digests.ts'
import { loadConfig } from '../src/config/load.ts'
import type { Config } from '../src/config/schema.ts'
import { watchConfigFile } from '../src/config/watch.ts'
import { CONTROL_QUEUE, DATA_QUEUE, hostQueue } from '../src/contract/queues-and-roles.ts'
import { errors, messageOf } from '../src/core/errors.ts'
import { publishWorkerConfig } from '../src/temporal/applied-config.ts'
import { logger } from '../src/util/logging/logger.ts'
import { repeat } from './background-tasks.ts'
import { PROCESS_IDENTITY, type RunningWorker } from './worker.ts'

const log = logger('worker')

const RELOAD_INTERVAL_MS = 500
/** How often a worker checks that Temporal has its digests. A changed secret can change them too. */
const PUBLISH_INTERVAL_MS = 10_000
const CALL_TIMEOUT_MS = 5_000
/** A silent Temporal server must not delay a shutdown for long. */
const WITHDRAW_TIMEOUT_MS = 1_500

/** The last valid version of a configuration file. */
export interface FollowedConfig {
  getConfig(): Config
}

/** Throws CONFIG_INVALID if a new version of the configuration names another Temporal server. */
export function requireSameServer({ temporal: before }: Config, { temporal: after }: Config, command: string): void {
  const identify = ({ address, namespace, standby }: Config['temporal']) =>
    [address, namespace, standby?.address].join()
  if (identify(before) === identify(after)) return
  throw errors.configInvalid(
    `temporal.address, temporal.namespace and temporal.standby cannot change while ${command} runs`,
    {
      object: 'temporal',
      next: `undo that change, or restart ${command}`,
    },
  )
}

/**
 * Loads a configuration file, and each later version until `signal` aborts. Logs a version that cannot be used.
 *
 * @throws CONFIG_INVALID if the first version is invalid.
 */
export async function followConfigFile(path: string, signal: AbortSignal): Promise<FollowedConfig> {
  // Watch before loading, so that a change in between is not missed.
  const changes = await watchConfigFile(path, signal)
  let config = await loadConfig(path)
  const follow = async () => {
    for await (const _ of changes) {
      try {
        const next = await loadConfig(path)
        requireSameServer(config, next, 'holdfast worker')
        config = next
      } catch (error) {
        log.error({ error: messageOf(error) }, 'the previous configuration stays in use')
      }
    }
  }
  void follow()
  return { getConfig: () => config }
}

interface ConfigSource {
  file: FollowedConfig
  /** The version with which the worker was started. */
  first: Config
  /** Adds the Temporal server in use and the discovered databases to a version of the file. */
  expand(written: Config, known: Config): Promise<Config>
}

/**
 * Reloads a worker after each change of its file, and publishes its digests, until `signal` aborts.
 *
 * @returns A function that removes the digests, because Temporal lists a stopped worker for some minutes. Never throws.
 */
export function keepWorkerCurrent(worker: RunningWorker, { file, first, expand }: ConfigSource, signal: AbortSignal) {
  const { client } = worker
  const { control, data, hosts } = worker.getRoles()
  const own = {
    process: PROCESS_IDENTITY,
    queue: control ? CONTROL_QUEUE : data ? DATA_QUEUE : hostQueue(hosts[0] ?? ''),
  }
  const publish = async () => {
    const digests = await digestConfig(worker.getConfig())
    if (signal.aborted) return
    await client.withDeadline(Date.now() + CALL_TIMEOUT_MS, () => publishWorkerConfig(client, { ...own, digests }))
  }
  void repeat('publish the digests of its configuration', PUBLISH_INTERVAL_MS, signal, publish)

  let loaded = first
  void repeat('reload its configuration', RELOAD_INTERVAL_MS, signal, async () => {
    const written = file.getConfig()
    if (written === loaded) return
    await worker.reload(await expand(written, worker.getConfig()), worker.getRoles())
    loaded = written
    // The periodic task repeats a failed call.
    await publish().catch(() => {})
    log.info('reloaded its configuration')
  })

  return () =>
    client.withDeadline(Date.now() + WITHDRAW_TIMEOUT_MS, () => publishWorkerConfig(client, own)).catch(() => {})
}
