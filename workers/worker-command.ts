/** Implements `holdfast worker`. */
import type { WorkerCommandOptions } from '../src/cli/context.ts'
import type { Config } from '../src/config/schema.ts'
import { hasErrorCode } from '../src/core/errors.ts'
import { logger } from '../src/util/logging/logger.ts'
import { resolveStateDir } from '../src/util/process/state-lock.ts'
import { selectTemporal } from '../src/temporal/control-plane.ts'
import {
  createInventoryTimer,
  DISCOVERY_INTERVAL_MS,
  loadInventories,
} from '../src/config/discovery/load-inventories.ts'
import { listUnappliedSources } from '../src/temporal/applied-config.ts'
import { syncDatabaseSchedules } from '../src/temporal/database-schedules.ts'
import { requireOwnNamespace } from '../src/temporal/schedules.ts'
import {
  ignoreOutputErrors,
  keepLivenessProbe,
  keepStoredValues,
  repeat,
  withNewClient,
  keepProgramsPublished,
  keepRemovingOrphanedDirs,
} from './background-tasks.ts'
import { openFirstBackupQueue, runDiscovery } from './database-watch.ts'
import { type FollowedConfig, followConfigFile, keepWorkerCurrent } from './follow-config.ts'
import { watchTakeovers } from './takeover-watch.ts'
import { installRuntime, parseRoles, type RunningWorker, startWorker } from './worker.ts'
import { STOP_SIGNALS } from '../src/util/process/stop-signals.ts'

const log = logger('worker')

/**
 * Runs a worker until SIGINT, SIGTERM or SIGHUP, then shuts it down gracefully. It applies each change of the
 * configuration file. After a takeover, it serves the new control plane instead.
 */
export async function serve(options: WorkerCommandOptions): Promise<void> {
  const watching = new AbortController()
  const file = await followConfigFile(options.configFile, watching.signal)
  const isControl = parseRoles(options.roles).control
  const stateDir = resolveStateDir(options.configFile)
  let temporal = await selectTemporal(file.getConfig().temporal, stateDir)
  let moved = Promise.withResolvers<Config['temporal']>()
  const onSelect = (selected: Config['temporal']) => selected.address !== temporal.address && moved.resolve(selected)
  // Not awaited, because a silent server must not delay the shutdown.
  void watchTakeovers({ getConfig: file.getConfig, stateDir, isControl, signal: watching.signal, onSelect })
  ignoreOutputErrors()
  installRuntime()

  try {
    for (;;) {
      // The next worker does not wait for this one, whose start or shutdown may hang on a silent server.
      const next = await Promise.race([moved.promise, serveTemporal(file, temporal, options, moved.promise)])
      if (!next) return
      log.warn({ from: temporal.address, to: next.address }, 'another control plane has taken over')
      temporal = next
      moved = Promise.withResolvers()
    }
  } finally {
    watching.abort()
  }
}

/** Serves one Temporal server until a signal arrives or `moved` resolves. */
async function serveTemporal(
  file: FollowedConfig,
  temporal: Config['temporal'],
  { roles, onReady }: WorkerCommandOptions,
  moved: Promise<unknown>,
): Promise<void> {
  const { control, data } = parseRoles(roles)
  const expand = async (written: Config, known?: Config) =>
    control || data ? loadInventories({ ...written, temporal }, { known }) : { ...written, temporal }
  const first = file.getConfig()
  const config = await expand(first)
  // A host's worker does not wait for this, because it may have to fence its server. A Temporal that does not answer is
  // reported below.
  if (control || data)
    await withNewClient(config, (client) => requireOwnNamespace(client, config)).catch((error: unknown) => {
      if (hasErrorCode(error, 'CONFIG_INVALID')) throw error
    })
  const worker = await startWorker(config, parseRoles(roles), { abandoned: moved })
  const signalled = new Promise<string>((resolve) => {
    for (const signal of STOP_SIGNALS) process.on(signal, resolve)
  })
  const stopping = new AbortController()
  void keepRemovingOrphanedDirs(worker, stopping.signal)
  const probing = control && keepLivenessProbe(config, stopping.signal)
  // Not awaited, because a silent server must not delay the shutdown.
  void keepProgramsPublished(worker, stopping.signal)
  if (control) void keepStoredValues(worker.client, stopping.signal)
  if (control || data) void followDatabases(worker, control, stopping.signal)
  const withdrawConfig = keepWorkerCurrent(worker, { file, first, expand }, stopping.signal)
  try {
    log.info({ roles, address: config.temporal.address }, 'serving')
    await onReady({ address: config.temporal.address, roles })
    log.info({ signal: await Promise.race([signalled, worker.ended, moved.then(() => 'takeover')]) }, 'stopping')
  } finally {
    stopping.abort()
    await withdrawConfig()
    await Promise.all([worker.stop(), probing])
  }
}

/**
 * Keeps the sources of a worker up to date. A control worker also discovers the databases, and schedules their backups.
 */
function followDatabases(worker: RunningWorker, isControl: boolean, signal: AbortSignal): Promise<void> {
  const { client, getConfig } = worker
  const queueFirstBackups = openFirstBackupQueue({ client, getConfig, signal, report: (message) => log.info(message) })
  const isTimeToRead = createInventoryTimer()
  return repeat('discover databases', DISCOVERY_INTERVAL_MS, signal, async () => {
    const known = getConfig()
    if (!known.serverSources) return
    // With another server, the discovery would record the wrong databases as new, and the right ones as dropped.
    const mayDiscover =
      isControl && !(await listUnappliedSources(client, known)).some((name) => known.serverSources?.has(name))
    const isReadDue = isTimeToRead(known)
    const found = mayDiscover ? await runDiscovery(client, known, isReadDue) : known
    if (isReadDue || found !== known) await worker.refreshSources()
    if (mayDiscover && !signal.aborted) queueFirstBackups(await syncDatabaseSchedules(client, getConfig()))
  })
}
