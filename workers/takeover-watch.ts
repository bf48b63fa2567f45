/** Lets a worker learn of takeovers. A control worker also stops the control plane that a takeover has replaced. */
import { hostname } from 'node:os'
import type { Client } from '@temporalio/client'
import { createSemaphore } from '../src/util/concurrency/semaphore.ts'
import { until } from '../src/util/concurrency/wait.ts'
import type { Config } from '../src/config/schema.ts'
import { messageOf } from '../src/core/errors.ts'
import {
  describeTakeover,
  isNewerTakeover,
  selectNewestTakeover,
  type Takeover,
} from '../src/core/records/takeovers.ts'
import { withShortConnection } from '../src/util/network/temporal-connection.ts'
import { send } from '../src/monitoring/notify/send.ts'
import { logger } from '../src/util/logging/logger.ts'
import { type Repositories, readTakeovers, spreadTakeover } from '../src/temporal/repository-ownership.ts'
import {
  askOwnership,
  followTakeover,
  listKnownTakeovers,
  readSeenTakeover,
  saveSeenTakeover,
  swapServers,
} from '../src/temporal/control-plane.ts'
import { readNotice, updateProblem, writeOwnership } from '../src/temporal/notices.ts'
import { deleteActiveSchedules, NOTIFY_SCHEDULE_ID } from '../src/temporal/schedules.ts'
import { listAnnouncements } from './announce.ts'
import { repeat } from './background-tasks.ts'
import { openServices } from './services.ts'
import { getLocalPath } from '../src/repository/stores/registry.ts'
import { terminateWalStreams } from '../src/temporal/wal-streams.ts'

const log = logger('takeover')

/** How often a worker asks both Temporal servers, and how long it waits for each. */
const TEMPORAL_INTERVAL_MS = 5_000
/**
 * How often a worker reads the repositories. Remote ones may charge for requests. Deletions and notifications read them
 * again first.
 */
const REPOSITORY_INTERVALS_MS = { folders: 10_000, remote: 300_000 }
/** How long the idle Temporal server may fail before the status reports it. */
const IDLE_FAILURE_MS = 60_000
/** The time limit for deleting all schedules, and for delivering the last message. */
const STOP_TIMEOUT_MS = 120_000

interface WatchOptions {
  /** Returns the configuration, with `temporal` as it is written in the file. */
  getConfig(): Config
  stateDir: string
  isControl: boolean
  signal: AbortSignal
  /** True under `holdfast up`, whose Temporal can lose its state at any restart. */
  isEmbedded?: boolean
  /** Receives the settings of the server to use, after each check that knows of a takeover. */
  onSelect?(temporal: Config['temporal']): void
  /** Receives the message that a control plane was stopped. */
  report?(message: string): void
}

/** Watches for takeovers until `signal` aborts. Never throws. */
export async function watchTakeovers(options: WatchOptions): Promise<void> {
  const { getConfig, stateDir, isControl, signal, onSelect } = options
  const { temporal, repositories } = getConfig()
  if (!temporal.standby && !isControl) return
  const servers = temporal.standby ? [temporal, swapServers(temporal)] : []
  const reportIdleServer = createIdleServerReporter()
  let newest = temporal.standby && (await readSeenTakeover(stateDir))

  const learn = (takeovers: (Takeover | undefined)[]) => {
    newest = selectNewestTakeover([...takeovers, newest])
    if (newest && !signal.aborted) onSelect?.(followTakeover(temporal, newest))
  }
  const saving = createSemaphore(1)
  const save = () => saving.run(async () => temporal.standby && newest && saveSeenTakeover(stateDir, newest))

  const checkServer = async (server: Config['temporal']) => {
    const answer = await askOwnership(server, TEMPORAL_INTERVAL_MS).catch(messageOf)
    const [ownership, problem] = typeof answer === 'string' ? [undefined, answer] : [answer]
    learn(listKnownTakeovers(server.address, ownership ?? {}))
    if (!isControl || signal.aborted) return
    if (ownership && newest && isNewerTakeover(newest, ownership.own)) await stopControlPlane(server, newest, options)
    const inUse = followTakeover(temporal, newest)
    if (server.address !== inUse.address) await reportIdleServer(inUse, problem)
  }

  const checkRepositories = async (services: Repositories) => {
    const recorded = await readTakeovers(services)
    // A known takeover keeps the address under which this machine reaches its server.
    learn([newest, ...recorded.map(({ takeover }) => takeover)])
    if (!temporal.standby) await checkServer(temporal)
    if (!isControl || !newest || signal.aborted) return

    // The error makes the next attempt follow within seconds, so that the repository of a lost region gets the record
    // when it returns.
    const lacking = (await spreadTakeover(services, newest, recorded)).find(({ problem }) => problem !== undefined)
    if (lacking && temporal.standby) throw new Error(`${lacking.repository}: ${lacking.problem}`)
  }

  // Each server has its own loop, so that a silent one does not delay the answers of the other.
  const isRemote = !Object.values(repositories).every(getLocalPath)
  await Promise.all([
    repeat('compare the takeover records', REPOSITORY_INTERVALS_MS[isRemote ? 'remote' : 'folders'], signal, () => {
      const services = openServices(getConfig())
      // The closing is not awaited, because a silent repository may never finish opening.
      return checkRepositories(services).finally(() => void services.close().catch(() => {}))
    }),
    ...servers.map((server) =>
      repeat(`follow the takeovers of ${server.address}`, TEMPORAL_INTERVAL_MS, signal, () =>
        checkServer(server).finally(save),
      ),
    ),
  ])
}

/**
 * Returns true if this `holdfast up` made the takeover before it lost its state. That loss must not stop the backups.
 */
const wasMadeByLostState = (
  { createdAt, address, actor }: Takeover,
  server: Config['temporal'],
  stateCreatedAt = '',
): boolean => createdAt < stateCreatedAt && address === server.address && actor.endsWith(`@${hostname()}`)

/** Marks a namespace as replaced, and deletes its schedules. Idempotent. */
async function stopControlPlane(server: Config['temporal'], takeover: Takeover, options: WatchOptions): Promise<void> {
  const { getConfig, report, isEmbedded } = options
  const summary = `${describeTakeover(takeover)}. The control plane at ${server.address} has stopped its schedules, retention and notifications.`
  const onDeleted = (id: string) => {
    // Only one of several workers succeeds in deleting this schedule, so the message is sent once.
    if (id === NOTIFY_SCHEDULE_ID) void announce(getConfig(), summary)
  }
  const stop = async (client: Client) => {
    const stateCreatedAt = await readNotice(client, 'stateCreatedAt')
    // The server is still starting.
    if (isEmbedded && !stateCreatedAt) return
    if (wasMadeByLostState(takeover, server, stateCreatedAt))
      return void (await writeOwnership(client, { own: takeover }))

    const { replacedBy } = await writeOwnership(client, { replacedBy: takeover })
    if (!replacedBy) return
    await terminateWalStreams(client)
    if ((await deleteActiveSchedules(client, onDeleted)) === 0) return
    log.warn(takeover, summary)
    report?.(`${summary}\n  next: stop this installation. If the other one is gone: holdfast take-over --here`)
  }
  await withShortConnection(server, STOP_TIMEOUT_MS, stop)
}

/** Sends the last message of a control plane to each channel for operators. Retries, and logs a failure. */
async function announce(config: Config, summary: string): Promise<void> {
  const impact =
    'The new control plane takes the backups and sends the messages. Close any incident that the old one left open.'
  const title = 'Another control plane has taken over'
  const text = { summary, impact, commands: ['holdfast status'] }
  const deliveries = listAnnouncements(config, { id: 'takeover', title, text }).map((message) => {
    const isSent = () =>
      send(config, message).then(
        () => true,
        () => false,
      )
    return until(isSent, { timeoutMs: STOP_TIMEOUT_MS, everyMs: 10_000, label: message.channel }).catch(
      (error: unknown) => log.warn({ error: messageOf(error) }, 'cannot announce the takeover'),
    )
  })
  await Promise.all(deliveries)
}

/** Returns a function that shows in the status of the server in use whether the idle server answers. */
function createIdleServerReporter() {
  let failingSince: number | undefined
  let reported: string | undefined
  return async (inUse: Config['temporal'], problem: string | undefined): Promise<void> => {
    failingSince = problem === undefined ? undefined : (failingSince ?? Date.now())
    if (failingSince !== undefined && Date.now() - failingSince < IDLE_FAILURE_MS) return
    const state = `${inUse.address} ${problem === undefined}`
    if (state === reported) return
    await withShortConnection(inUse, TEMPORAL_INTERVAL_MS, (client) =>
      updateProblem(client, 'standbyUnreachable', problem ?? ''),
    )
    reported = state
  }
}
