/**
 * Implements `holdfast up`: an embedded Temporal server, a worker with all local roles, the web UI and the schedules,
 * in one process tree.
 */
import { once } from 'node:events'
import type { UpOptions } from '../src/cli/context.ts'
import { createSemaphore, type Semaphore } from '../src/util/concurrency/semaphore.ts'
import { loadConfigOrLastValid, loadConfigVersion, saveLastValid } from '../src/config/last-valid.ts'
import type { Config } from '../src/config/schema.ts'
import { watchConfigFile } from '../src/config/watch.ts'
import { errors, hasErrorCode, messageOf } from '../src/core/errors.ts'
import { plural } from '../src/core/format.ts'
import { redact } from '../src/util/logging/redaction.ts'
import { findLockHolder, lockStateDir } from '../src/util/process/state-lock.ts'
import { ensureBackupPrograms } from '../src/util/programs/required-programs.ts'
import { checkListenAddress, type RunningWebServer, startWebServer } from '../src/web/listen.ts'
import { describeLostState } from '../src/monitoring/status/lost-state.ts'
import { type EmbeddedServer, startEmbeddedServer } from '../src/temporal/embedded-server.ts'
import {
  createInventoryTimer,
  DISCOVERY_INTERVAL_MS,
  loadInventories,
} from '../src/config/discovery/load-inventories.ts'
import { recordAppliedConfig } from '../src/temporal/applied-config.ts'
import { syncDatabaseSchedules } from '../src/temporal/database-schedules.ts'
import { readNotice, updateProblem, writeNotice } from '../src/temporal/notices.ts'
import { toFailure } from '../src/temporal/runs/convert-failure.ts'
import { planSchedules, reconcileSchedules } from '../src/temporal/schedules.ts'
import { requireSameServer } from './follow-config.ts'
import { announceFailure } from './announce.ts'
import {
  ignoreOutputErrors,
  keepLivenessProbe,
  keepStoredValues,
  repeat,
  keepProgramsPublished,
  keepRemovingOrphanedDirs,
} from './background-tasks.ts'
import { reportIgnoredVariables } from './container-variables.ts'
import { openFirstBackupQueue, runDiscovery } from './database-watch.ts'
import { listLocalRoles } from './local-roles.ts'
import { createSelfCheck, SELF_CHECK_INTERVAL_MS } from './self-check.ts'
import { openServices } from './services.ts'
import { watchTakeovers } from './takeover-watch.ts'
import { installRuntime, type RunningWorker, startWorker } from './worker.ts'
import { STOP_SIGNALS } from '../src/util/process/stop-signals.ts'

/** How soon `up` notices that Temporal was restarted. */
const RESTART_POLL_MS = 500

/** The running parts, and the configuration that they currently use. */
interface Installation {
  config: Config
  temporal: EmbeddedServer
  worker: RunningWorker
  page: RunningWebServer
  listProblems(): string[]
  /** Why the configuration file is not in use. Empty if it is. */
  configNotice: string
}

/** The tasks for the end of `up`. */
interface Shutdown {
  cleanups: (() => Promise<void>)[]
  /** Returns the configuration whose channels learn of a failure. Absent until a configuration is loaded. */
  getConfig?(): Config
}

/**
 * Runs until SIGINT, SIGTERM or SIGHUP, and applies each change of the configuration file. Sends a failure to the notification
 * channels.
 *
 * @throws BUSY if another `holdfast up` uses the state directory, or a port is in use.
 * @throws TEMPORAL_UNREACHABLE if the Temporal server does not start.
 */
export async function up(options: UpOptions): Promise<void> {
  const { stateDir, report } = options
  const stopping = new AbortController()
  const stop = () => stopping.abort()
  for (const signal of STOP_SIGNALS) process.on(signal, stop)
  const shutdown: Shutdown = { cleanups: [] }
  try {
    await runUntilStopped(options, stopping.signal, shutdown)
  } catch (error) {
    if (stopping.signal.aborted) return
    // If another `holdfast up` has the state directory, the backups continue.
    const holder = await findLockHolder(stateDir).catch(() => undefined)
    const isSecondInstance = holder !== undefined && shutdown.cleanups.length === 0
    if (shutdown.getConfig && !isSecondInstance) await announceFailure(shutdown.getConfig(), stateDir, error, report)
    throw error
  } finally {
    stop()
    for (const cleanUp of shutdown.cleanups.toReversed())
      await cleanUp().catch((error: unknown) => report(describeFailure('Cannot shut down cleanly', error)))
    for (const signal of STOP_SIGNALS) process.off(signal, stop)
  }
}

/** Starts all parts, and appends a function to the cleanups for each. */
async function runUntilStopped(options: UpOptions, signal: AbortSignal, shutdown: Shutdown): Promise<void> {
  const { configFile, stateDir, uiPort, hasSchedules, report } = options
  const { cleanups } = shutdown
  const stopped = once(signal, 'abort')

  // Watch before loading, so that a change during start-up is not missed.
  const changes = await watchConfigFile(configFile, signal)
  const { config: written, text, rejection } = await loadConfigOrLastValid(configFile, stateDir)
  shutdown.getConfig = () => written
  refuseStandby(written)
  const config = await loadInventories(written)

  // The cheap refusals come before the start of Temporal.
  const lock = await lockStateDir(stateDir)
  cleanups.push(lock.release)
  await checkListenAddress(options.page)
  await ensureBackupPrograms({ signal })
  let damage: string | undefined
  const onDamage = (description: string) => {
    damage = description
    report(`Temporal's state file ${description}`)
  }
  const temporal = await startEmbeddedServer({ ...config.temporal, stateDir, uiPort, signal, onDamage })
  cleanups.push(temporal.stop)
  const { client, stateFile, uiUrl, sandboxProblem } = temporal
  signal.throwIfAborted()

  ignoreOutputErrors()
  installRuntime()
  const worker = await startWorker(config, await listLocalRoles(config, report), { definesConfig: true })
  cleanups.push(worker.stop)
  signal.throwIfAborted()

  const getConfig = (): Config => installation.config
  let servedStart = 0
  const isInService = () => servedStart === temporal.getStartCount()
  const { check, listProblems } = createSelfCheck({ getConfig, temporal, isInService, hasSchedules, stateDir, report })
  const page = await startWebServer({ ...options.page, ...openPageContext(config, uiUrl), listProblems })
  cleanups.push(page.stop)
  await lock.announce(page.url)
  signal.throwIfAborted()
  const installation = { config, temporal, worker, page, listProblems, configNotice: '' }
  shutdown.getConfig = getConfig
  await (rejection ? recordRejection(installation, options, rejection) : recordValidFile(installation, options, text))

  // The file, the servers and a restart of Temporal all change the schedules, one change at a time.
  const changing = createSemaphore(1)
  const queueFirstBackups = openFirstBackupQueue({ client, getConfig, report, signal })
  const backUpNewSources = () => hasSchedules && queueFirstBackups()
  const discover = async () => queueFirstBackups(await followDatabases(installation, options, changing, signal))
  const served = Promise.withResolvers<void>()
  const ready = Promise.withResolvers<void>()
  const stateChecked = Promise.withResolvers<void>()

  /**
   * Does everything that Temporal needs after a start. Any start may be on an empty state, so none relies on an earlier
   * one.
   */
  async function bringIntoService(): Promise<void> {
    const start = temporal.getStartCount()
    await changing.run(() => publishConfig(installation, options))
    if (temporal.isDown() || start !== temporal.getStartCount()) return
    servedStart = start
    served.resolve()

    // Not awaited, because an unreachable repository must not delay the start. Retention waits for the result, so a
    // failure is repeated.
    const checkState = async () => {
      await checkForLostState(installation, damage, report)
      damage = undefined
      backUpNewSources()
      stateChecked.resolve()
    }
    ready.promise.then(checkState).catch((error: unknown) => {
      if (!signal.aborted) report(describeFailure("Cannot check whether Temporal's state was lost", error))
      servedStart = 0
    })
  }

  // After a long stop, Temporal may be too busy to answer. The periodic task below then retries.
  await bringIntoService().catch((error: unknown) => report(describeFailure('Cannot update the schedules yet', error)))
  signal.throwIfAborted()
  // The tasks below do not wait for this, because they report and repair a Temporal that is not in service.
  const announced = served.promise.then(async () => {
    if (signal.aborted || worker.isStopping()) return
    await options.onReady({ config: getConfig(), pageUrl: page.url, stateFile, uiUrl, sandboxProblem })
    ready.resolve()
  })

  const checking = Promise.all([
    keepLivenessProbe(config, signal),
    repeat('check itself', SELF_CHECK_INTERVAL_MS, signal, check),
  ])
  cleanups.push(async () => void (await checking))
  // Not awaited, because a silent repository or server must not delay the shutdown.
  void repeat(
    'bring Temporal into service',
    RESTART_POLL_MS,
    signal,
    async () => temporal.isDown() || isInService() || bringIntoService(),
  )
  void keepRemovingOrphanedDirs(worker, signal)
  void keepProgramsPublished(worker, signal)
  void keepStoredValues(client, signal)
  void watchTakeovers({ getConfig, stateDir, isControl: true, isEmbedded: true, signal, report })
  void stateChecked.promise.then(() => repeat('discover databases', DISCOVERY_INTERVAL_MS, signal, discover))

  const applying = (async () => {
    for await (const _ of changes) {
      if (!(await changing.run(() => reload(installation, options)))) continue
      backUpNewSources()
      // The next periodic discovery repeats a failed one, and logs its error.
      discover().catch(() => {})
    }
  })()
  cleanups.push(() => applying.then(() => changing.run(async () => {})))
  await Promise.race([stopped, announced.then(() => stopped), applying, worker.ended, temporal.ended])
}

/** Writes the schedules, the digests and the notice of the configuration to Temporal. Throws if Temporal does not answer. */
async function publishConfig(
  { temporal: { client }, config, configNotice }: Installation,
  options: UpOptions,
): Promise<void> {
  await updateProblem(client, 'configRejected', configNotice)
  await reportIgnoredVariables(client, config, options.report)
  await recordAppliedConfig(client, config)
  if (!options.hasSchedules) return
  await reconcileSchedules(client, config, { dryRun: false }).catch((error: unknown) => {
    // Another attempt would get the same refusal. The SDK throws a TypeError for a schedule that Temporal rejects.
    if (!hasErrorCode(error, 'TAKEN_OVER', 'CONFIG_INVALID') && !(error instanceof TypeError)) throw error
    options.report(describeFailure('Cannot update the schedules', error))
  })
}

const isTimeToRead = createInventoryTimer()

/**
 * Applies the new and dropped databases of the server sources to the running parts. Returns the sources that need a
 * first backup.
 */
async function followDatabases(
  installation: Installation,
  options: UpOptions,
  changing: Semaphore,
  signal: AbortSignal,
): Promise<string[]> {
  const { client } = installation.temporal
  const before = installation.config
  if (!before.serverSources) return []
  // A silent server must not delay a reload of the file, so only the result waits for its turn.
  const config = await runDiscovery(client, before, isTimeToRead(before))
  return changing.run(async () => {
    if (signal.aborted || installation.config !== before) return []
    if (config !== before) await applyConfig(installation, config, options.report)
    if (!options.hasSchedules) return []
    const scheduled = await syncDatabaseSchedules(client, config)
    // Other schedules depend on the databases too, such as the jitter and the one for pings.
    if (config !== before) await reconcileSchedules(client, config, { dryRun: false })
    return [...scheduled, ...Object.keys(config.sources).filter((source) => !Object.hasOwn(before.sources, source))]
  })
}

async function applyConfig(installation: Installation, config: Config, report: UpOptions['report']): Promise<void> {
  const { temporal, worker, page, listProblems } = installation
  // The web server goes first, because it can refuse a configuration.
  await page.reload({ ...openPageContext(config, temporal.uiUrl), listProblems })
  await worker.reload(config, await listLocalRoles(config, report))
  installation.config = config
}

/**
 * Applies the configuration file to the running parts, and reports the outcome. Returns false if the old configuration
 * stays.
 */
async function reload(installation: Installation, options: UpOptions): Promise<boolean> {
  const { configFile, hasSchedules, report } = options
  const { temporal } = installation
  try {
    const { config, text } = await loadConfigVersion(configFile)
    refuseStandby(config)
    requireSameServer(installation.config, config, 'holdfast up')
    await applyConfig(installation, await loadInventories(config, { known: installation.config }), report)
    await recordValidFile(installation, options, text)
  } catch (error) {
    await recordRejection(installation, options, error)
    return false
  }
  const { config } = installation
  await reportIgnoredVariables(temporal.client, config, report)
  try {
    await recordAppliedConfig(temporal.client, config)
    if (hasSchedules) await reconcileSchedules(temporal.client, config, { dryRun: false })
    const schedules = hasSchedules ? `, ${plural(planSchedules(config).length, 'schedule')}` : ''
    report(`Reloaded ${configFile}: ${plural(Object.keys(config.sources).length, 'source')}${schedules}`)
  } catch (error) {
    report(
      `Reloaded ${configFile}, but cannot update the schedules: ${toFailure(error).message}\n  next: holdfast apply`,
    )
  }
  return true
}

/**
 * Keeps the text of the configuration for the next start, and clears an earlier rejection from the status. Never
 * throws.
 */
async function recordValidFile(
  installation: Installation,
  { configFile, stateDir, report }: UpOptions,
  text: string,
): Promise<void> {
  await saveLastValid(configFile, stateDir, text).catch((error: unknown) =>
    report(`Cannot keep a copy of ${configFile}: ${messageOf(error)}`),
  )
  await setConfigNotice(installation, '', report)
}

/** Tells the user why the configuration file is not in use, in the log and in the status. Never throws. */
async function recordRejection(installation: Installation, { report }: UpOptions, error: unknown): Promise<void> {
  report(describeFailure('The previous configuration stays in use', error))
  await setConfigNotice(installation, redact(toFailure(error).message), report)
}

async function setConfigNotice(installation: Installation, text: string, report: UpOptions['report']): Promise<void> {
  installation.configNotice = text
  await updateProblem(installation.temporal.client, 'configRejected', text).catch((error: unknown) =>
    report(describeFailure('Cannot update the status', error)),
  )
}

function refuseStandby({ temporal }: Config): void {
  if (!temporal.standby) return
  throw errors.configInvalid(
    'holdfast up cannot use temporal.standby, because other machines cannot reach its Temporal',
    {
      object: 'temporal.standby',
      next: 'run holdfast worker with two Temporal servers of your own (docs/two-regions.md). If the first one is lost: holdfast take-over',
    },
  )
}

function describeFailure(consequence: string, error: unknown): string {
  const { message, next } = toFailure(error)
  return `${consequence}: ${message}\n  next: ${next}`
}

function openPageContext(config: Config, uiUrl: string | undefined) {
  const services = openServices(config)
  return { services, config: { ...config, temporal: { ui: uiUrl, ...config.temporal } }, onClose: services.close }
}

/**
 * Reports the lost state to the user if Temporal started empty although backups may exist. The result is stored in
 * Temporal, so each new state is checked once, even if its first start was interrupted.
 */
async function checkForLostState(
  { config, temporal }: Installation,
  damage: string | undefined,
  report: UpOptions['report'],
): Promise<void> {
  if ((await readNotice(temporal.client, 'stateLost')) !== undefined) return
  const services = openServices(config)
  const notice = await describeLostState(services, config, temporal.stateFile, damage).finally(() => services.close())
  if (notice) report(notice)
  await writeNotice(temporal.client, 'stateLost', notice ?? '')
}
