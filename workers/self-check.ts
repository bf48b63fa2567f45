/**
 * Watches the parts of `holdfast up` that the workflow `notify` depends on: Temporal, the schedules and the disks.
 * Notifications go out directly, and their state is in memory.
 */
import type { Client } from '@temporalio/client'
import type { Config } from '../src/config/schema.ts'
import type { IncidentThread } from '../src/contract/notify.ts'
import { messageOf } from '../src/core/errors.ts'
import { formatShortList } from '../src/core/format.ts'
import { listDueMessages, updateThreads } from '../src/monitoring/notify/due-messages.ts'
import { formatResolvedTitle } from '../src/monitoring/notify/format.ts'
import type { Incident } from '../src/monitoring/notify/incidents.ts'
import { send } from '../src/monitoring/notify/send.ts'
import { formatDiskProblem, inspectDisk, inspectDisks } from '../src/monitoring/status/disks.ts'
import type { EmbeddedServer } from '../src/temporal/embedded-server.ts'
import { findStall, MAX_STALL_MS } from '../src/temporal/liveness.ts'
import { updateProblem } from '../src/temporal/notices.ts'
import { listMissingSchedules, NOTIFY_SCHEDULE_ID } from '../src/temporal/schedules.ts'
import { withNewClient } from './background-tasks.ts'

export const SELF_CHECK_INTERVAL_MS = 10_000
/** The number of failed checks in a row after which Temporal counts as failing. One slow answer is not an outage. */
const FAILURES_UNTIL_ALARM = 3
const FAILURES_UNTIL_RESTART = MAX_STALL_MS / SELF_CHECK_INTERVAL_MS
/** The timeout of the last check before an alarm or a restart, which a server that is only slow should pass. */
const DECIDING_TIMEOUT_MS = 30_000

const TEMPORAL_PROBLEM = 'Temporal runs no workflows'
const SCHEDULE_PROBLEM = 'Temporal lacks schedules of Holdfast'

interface SelfCheckOptions {
  getConfig(): Config
  temporal: Pick<EmbeddedServer, 'restart' | 'isDown' | 'takeFailure'>
  /** Returns false from each start of Temporal until it has received its schedules. */
  isInService(): boolean
  /** False if `holdfast up` does not manage the schedules. */
  hasSchedules: boolean
  stateDir: string
  report(line: string): void
  /** Returns the current time in epoch milliseconds. */
  now?(): number
}

/**
 * Creates the self-check. The caller runs `check` periodically. `listProblems` returns the titles of the current
 * problems.
 */
export function createSelfCheck({
  getConfig,
  temporal,
  isInService,
  hasSchedules,
  stateDir,
  report,
  now = Date.now,
}: SelfCheckOptions) {
  const notify = createNotifier(report)
  let failures = 0
  let problems: string[] = []
  let missingSchedules: string[] = []
  let checksWithoutSchedules = 0

  async function checkTemporal(notice: string): Promise<Incident[]> {
    const findProblem = async (client: Client) => {
      const since = await findStall(client, now())
      if (since) return `It answers, but has run nothing since ${since}`
      await updateProblem(client, 'stateDiskLow', notice)
      return undefined
    }
    const isDeciding = failures + 1 === FAILURES_UNTIL_ALARM || (failures + 1) % FAILURES_UNTIL_RESTART === 0
    const timeoutMs = isDeciding && !temporal.isDown() ? DECIDING_TIMEOUT_MS : undefined
    const problem = await withNewClient(getConfig(), findProblem, timeoutMs).catch(
      (error: unknown) => `It does not answer (${messageOf(error)})`,
    )
    failures = problem ? failures + 1 : 0
    if (failures > 0 && failures % FAILURES_UNTIL_RESTART === 0) temporal.restart()

    // A restart is over only when the schedules are back.
    const isRestarting = temporal.isDown() || !isInService()
    const exit = temporal.takeFailure()
    if (isRestarting || failures >= FAILURES_UNTIL_ALARM)
      return [createIncident('temporal', TEMPORAL_PROBLEM, exit ?? problem ?? 'It has not received its schedules')]
    return exit
      ? [{ ...createIncident('temporal', 'Temporal was restarted', exit), endedAt: new Date().toISOString() }]
      : []
  }

  async function checkSchedules(): Promise<Incident[]> {
    if (!hasSchedules) return []
    // While Temporal fails, the last result stays. The check of Temporal reports the failure.
    const config = getConfig()
    if (failures === 0 && isInService())
      missingSchedules = await withNewClient(config, (client) => listMissingSchedules(client, config)).catch(
        () => missingSchedules,
      )

    // A reload creates its schedules a moment after the configuration has changed.
    checksWithoutSchedules = missingSchedules.length > 0 ? checksWithoutSchedules + 1 : 0
    if (checksWithoutSchedules < FAILURES_UNTIL_ALARM) return []
    return [
      createIncident('schedules', SCHEDULE_PROBLEM, `Missing: ${formatShortList(missingSchedules)}`, 'holdfast apply'),
    ]
  }

  return {
    listProblems: () => [...new Set([...problems, ...(temporal.isDown() || !isInService() ? [TEMPORAL_PROBLEM] : [])])],
    async check(): Promise<void> {
      const [state, others] = await Promise.all([inspectDisk('the state folder', stateDir), inspectDisks(getConfig())])
      const incidents = [
        ...[state, ...others]
          .filter((disk) => disk.state === 'unusable')
          .map((disk) => createIncident(`disk${disk.path}`, formatDiskProblem(disk), disk.detail)),
        ...(await checkTemporal(state.state === 'ok' ? '' : `${stateDir} is running out of space`)),
      ]
      const scheduleIncidents = await checkSchedules()
      problems = [...incidents, ...scheduleIncidents].flatMap(({ title, endedAt }) => (endedAt ? [] : title))
      // While its own schedule exists, the workflow `notify` reports the missing ones.
      await notify(getConfig(), [
        ...incidents,
        ...(missingSchedules.includes(NOTIFY_SCHEDULE_ID) ? scheduleIncidents : []),
      ])
    },
  }
}

function createIncident(topic: string, title: string, detail = '', command = 'holdfast doctor'): Incident {
  const text = {
    summary: `${title}. ${detail}.`,
    impact: 'Backups and restores may fail, or not start.',
    commands: [command],
  }
  // Nothing else reports these incidents, so they skip the delay of their severity.
  return { id: `up/${topic}`, kind: 'schedule', state: title, title, text, isImmediate: true }
}

/**
 * Returns a function that reports each change of the incidents, in the log and on the channels. A failed delivery is
 * repeated by the next call.
 */
function createNotifier(report: SelfCheckOptions['report']) {
  let threads: IncidentThread[] = []
  return async (config: Config, incidents: Incident[]): Promise<void> => {
    const at = new Date().toISOString()
    const open = threads.filter(({ endedAt }) => !endedAt)
    for (const { id, text, endedAt } of incidents)
      if (endedAt || !open.some((thread) => thread.id === id)) report(text.summary)
    for (const { id, title } of open)
      if (!incidents.some((incident) => incident.id === id)) report(formatResolvedTitle(title))
    threads = updateThreads(
      { since: '', threads, ended: {} },
      { at, incidents, isUnknown: () => false },
      config.notifications,
    ).threads
    const deliveries = listDueMessages(threads, at, config.notifications).map(async (message) => {
      const delivered = threads.find(({ key }) => key === message.key)?.delivered ?? {}
      const isFirstAttempt = delivered[message.channel] === undefined
      delivered[message.channel] ??= ''
      try {
        await send(config, message)
        delivered[message.channel] = message.state
      } catch (error) {
        if (isFirstAttempt) report(`Cannot notify ${message.channel}: ${messageOf(error)}`)
      }
    })
    await Promise.all(deliveries)
  }
}
