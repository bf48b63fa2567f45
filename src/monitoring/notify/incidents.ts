/** Derives incidents from the health verdict, failovers, runs and delivery failures. Performs no I/O. */
import type { Config } from '../../config/schema.ts'
import type { IncidentKind, IncidentText, OutageState } from '../../contract/notify.ts'
import type { RunPhase } from '../../contract/search-attributes.ts'
import { formatLocalTime, plural } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { runPagePath } from '../../contract/urls.ts'
import { type GroupOverview, isAwaitingConfirmation, SWITCH_WORKFLOWS } from '../status/failover-groups.ts'
import { formatReasonTitle, type HealthReason, type Overview, type SourceOverview } from '../status/health.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import { failedRuns, formatNextAttempt, getRunSeriesKey, isManualRun } from '../status/failed-runs.ts'
import { REASONS } from '../status/reason-codes.ts'
import { runName } from '../../results/run-name.ts'

/** A condition that operators or customers must be notified of. */
export interface Incident {
  /** A stable identifier of the topic and subject, such as `source/orders`. */
  id: string
  kind: IncidentKind
  /** A string that identifies the current state of the incident. Each change triggers an update message. */
  state: string
  title: string
  text: IncidentText
  customers?: true
  /** If set, the incident is reported once, and no message is sent when it ends. */
  once?: true
  /** If set, the first message skips the delay of the severity. */
  isImmediate?: true
  /** The time when the incident ended (ISO 8601). Absent while the incident is ongoing. */
  endedAt?: string
  /** If set, a closing message is sent only if an earlier message announced the incident. */
  isQuiet?: true
  outage?: OutageState
  /** The IDs of the incidents that the problems of an outage would have by themselves. */
  replaces?: string[]
}

/** Returns the incidents for the latest failover or failback of each group, for operators and for customers. */
export function groupIncidents(overview: Overview, { failoverGroups }: Config, reasons: RunSummaries): Incident[] {
  return overview.groups.flatMap((status) => {
    const { ownedBy: owner, service = 'Our service' } = failoverGroups[status.group] ?? {}
    const last = overview.runs.find(({ type, subject }) => subject === status.group && SWITCH_WORKFLOWS.includes(type))
    if (!last) return []
    const forOperators = operatorSwitchIncidents(last, status, overview, reasons)
    const withOwner = (incident: Incident) =>
      owner === undefined ? incident : { ...incident, text: { ...incident.text, owner } }
    return [...forOperators.map(withOwner), ...customerSwitchIncidents(last, status, service)]
  })
}

/** The phases of a failover and of a failback in which clients may be unable to write. */
const INTERRUPTING_PHASES: Record<string, readonly RunPhase[]> = {
  failover: ['fence', 'drain', 'promote', 'traffic', 'first successful write'],
  // A failback fences and rebuilds the old primary site while the current primary keeps serving.
  failback: ['drain', 'promote', 'traffic', 'first successful write'],
}
const CHECK_PHASES: readonly RunPhase[] = ['starting', 'readiness']
const PREPARATION_PHASES: readonly RunPhase[] = [...CHECK_PHASES, 'approval']

const isInterrupting = ({ type, phase = 'starting' }: RunListing): boolean =>
  INTERRUPTING_PHASES[type]?.includes(phase) ?? false
/**
 * Returns true if a failover or failback may have left the database unable to accept writes: the run ended
 * unsuccessfully in a phase that interrupts writes, and the failover group has not been checked since.
 */
const isStuck = (run: RunListing, { checked }: GroupOverview): boolean =>
  run.endedAt !== undefined && !hasSucceeded(run) && isInterrupting(run) && !(checked && checked.at > run.endedAt)
const hasSucceeded = ({ outcome }: RunListing): boolean => outcome === 'success' || outcome === 'degraded'

function operatorSwitchIncidents(
  run: RunListing,
  status: GroupOverview,
  { waiting }: Overview,
  reasons: RunSummaries,
): Incident[] {
  const { workflowId, endedAt } = run
  const name = runName(run)
  const id = quoteShellArg(workflowId)
  const base = { id: `switch/${status.group}`, kind: 'switch', title: name } as const
  const reason = reasons.get(workflowId)
  const details = `holdfast run show ${id}`
  if (isStuck(run, status)) {
    const summary = `${name} stopped before it finished${reason === undefined ? '.' : `: ${reason}`}`
    const impact = 'It is possible that no site accepts writes now.'
    return [
      {
        ...base,
        state: 'failed',
        text: { summary, impact, commands: [details, `holdfast standby check ${status.group}`] },
      },
    ]
  }
  if (endedAt !== undefined) {
    const summary = `${name} ${hasSucceeded(run) ? 'is done' : 'did not succeed'}${reason === undefined ? '.' : `: ${reason}`}`
    return [
      {
        ...base,
        state: 'ended',
        endedAt,
        ...(!hasSucceeded(run) && { isQuiet: true }),
        text: { summary, commands: [details] },
      },
    ]
  }
  const waitingRun = waiting.find((entry) => entry.run.workflowId === workflowId)
  if (waitingRun) {
    const summary = `${name} is waiting for an operator: ${waitingRun.text.join('; ') || 'see its details'}`
    const impact = 'It continues after an operator decides.'
    return [
      {
        ...base,
        state: 'waiting',
        text: { summary, impact, commands: waitingRun.commands, path: runPagePath(workflowId).slice(1) },
      },
    ]
  }
  // Too early to report: the run may still be refused, or wait for approval.
  if (run.phase === undefined || CHECK_PHASES.includes(run.phase)) return []
  const text = {
    summary: `${name} has begun.`,
    impact: 'The database may reject writes for a short time.',
    commands: [`holdfast run follow ${id}`],
  }
  return [{ ...base, state: 'running', text }]
}

/** Returns the customer incidents for a failover or failback. Customers are notified only of service interruptions. */
function customerSwitchIncidents(run: RunListing, status: GroupOverview, service: string): Incident[] {
  const base = {
    id: `customers/${status.group}`,
    kind: 'switch',
    customers: true,
    title: `${service}: short interruption`,
  } as const
  if (isStuck(run, status) || (run.endedAt === undefined && isInterrupting(run))) {
    const summary = `${service} is being moved to another site. Requests may fail until that is done. You do not have to do anything.`
    return [{ ...base, state: 'interrupted', text: { summary } }]
  }
  const isOver =
    hasSucceeded(run) ||
    (run.endedAt === undefined &&
      run.phase !== undefined &&
      !PREPARATION_PHASES.includes(run.phase) &&
      run.type === 'failover')
  if (!isOver) return []
  const summary = `${service} runs normally. It was moved to another site, and requests may have failed for a short time.`
  return [{ ...base, state: 'ended', endedAt: run.startedAt, text: { summary } }]
}

/** Explains the impact of a health problem in notifications. Problems with an obvious impact have no entry. */
const IMPACT_BY_REASON: Partial<Record<HealthReason['code'], string>> = {
  noPrimary: 'Clients probably cannot write. A failover needs an approval, and its plan shows the possible loss.',
  twoPrimaries: 'Writes to the old primary do not reach the new one.',
  streamingBehind: 'If the server were lost now, the writes that are not stored yet would be lost too.',
  replayBlocked: "A recovery of any database of this server stops at the library's first WAL record.",
  baseBackupBlocked: 'The existing backups are not affected.',
  slotIdle: 'Backups are not affected, but the slot can take disk space on the server.',
  archiverFailing: 'New writes cannot be recovered, and pg_wal grows until archiving works again or the disk is full.',
  walReplayFailed: 'A recovery to a time may fail. The newest base backup can still be restored.',
  walGap: 'Point-in-time recovery cannot reach a time inside a gap. Later backups are not affected.',
  repositoryUnreachable: 'Backups to this repository and restores from it fail.',
  recordsMissing:
    'Someone may have the storage key, and a restore may return older data. Replace the key first. If the loss is permanent: holdfast accept --help',
  pagesViolated:
    'Those deltas are marked as failed. Full backups and later deltas are not affected, because they read every row.',
  recordsUntrusted: 'The records are damaged, or were written without the signing key. Holdfast does not use them.',
  programMissing: 'Those recovery points cannot be restored completely until the software is installed.',
  upgradeRequired:
    'This version does not restore those backups, and prunes no backups of their sources. Nothing is damaged.',
  primaryUnprotected: 'It has no standby. If its host failed now, the writes since the failover could be lost.',
  standbyLagging: 'If the primary site failed now, a failover could lose more data than maxLag allows.',
  warmStandbyFailed: 'Backups are not affected. A recovery on the standby would take longer, or lose more data.',
  warmStandbyBehind: 'Backups are not affected. A recovery on the standby would take longer, or lose more data.',
  warmStandbyDiffers:
    'Backups are not affected. After a promotion, applications could fail, or have other rights than on the source.',
  warmStandbyPromoted: 'The new primary has no backups until the source points to it.',
  groupNotReady: 'If the primary site failed now, a failover could fail or lose data.',
  drillFailed: 'A real recovery could fail in the same way, or miss its objectives.',
  drillPlanChanged: 'The changed recovery plan is untested.',
}

/** The health problems whose description changes as time passes. Such a change must not trigger a new message. */
const TIME_DEPENDENT_REASONS: readonly HealthReason['code'][] = ['backupStale', 'dataOutdated', 'streamingBehind']

/** Returns the impact of a health problem, unless it is obvious. */
export const getReasonImpact = ({ code }: HealthReason): string | undefined => IMPACT_BY_REASON[code]

/** Describes a health problem with its details, and with the error of its run from `errors`. */
export const formatReasonSentence = (reason: HealthReason, errors: RunSummaries): string =>
  `${[formatReasonTitle(reason), reason.detail ?? [], errors.get(reason.run ?? '') ?? []].flat().join(': ').replace(/\.$/, '')}.`

/** Returns the ID of the incident that a health problem has unless an outage has caused it. */
export const incidentId = ({ code, subject }: HealthReason): string =>
  [REASONS[code].topic, subject ?? []].flat().join('/')

/**
 * Groups the health problems into incidents, one per topic and subject. The worst problem of a group determines the
 * title and severity.
 *
 * @param errors - Error messages of failed runs, by workflow ID.
 */
export function healthIncidents({ reasons, sources }: Overview, config: Config, errors: RunSummaries): Incident[] {
  return [...Map.groupBy(reasons, incidentId)].map(([id, group]) => {
    const [worst] = group as [HealthReason]
    const { code, subject = '', isAboutSource } = worst
    const source = isAboutSource && sources.find(({ source }) => source === subject)
    const impact = IMPACT_BY_REASON[code] ?? (source ? describeSourceImpact(source) : undefined)
    const owner = (source ? config.sources[subject] : config.failoverGroups[subject])?.ownedBy
    return {
      id,
      kind: REASONS[code].kind,
      state: group.map(getReasonState).join(' ').slice(0, 500),
      title: formatReasonTitle(worst),
      // Only an operator ends this incident, so waiting cannot avoid a false alarm.
      ...(code === 'stateLost' && { isImmediate: true as const }),
      text: {
        summary: [
          ...group.map((reason) => formatReasonSentence(reason, errors)),
          ...new Set(group.flatMap((reason) => formatNextAttempt(reason) ?? [])),
        ].join(' '),
        impact,
        commands: [...new Set(group.map(({ command }) => command))],
        ...(source && { path: `sources/${encodeURIComponent(subject)}` }),
        owner,
      },
    }
  })
}

/** Returns the part of an incident's state that stands for one health problem. */
export const getReasonState = ({ code, text }: HealthReason): string =>
  TIME_DEPENDENT_REASONS.includes(code) ? code : text

function describeSourceImpact({ verified, points, shrink }: SourceOverview): string {
  // The newest verified recovery point may be a backup of the emptied source.
  if (shrink)
    return `Backups since ${shrink.id} may lack the lost data. If the loss was an accident, restore ${shrink.heldId}.`
  if (verified)
    return `The newest verified recovery point is from ${formatLocalTime(verified.at, 'seconds')}. If the source failed now, later changes could be lost.`
  return points === 0
    ? 'If the source failed now, no data could be restored.'
    : 'No restore of this source is verified.'
}

/** The error message or result summary of each finished run, by workflow ID. */
export type RunSummaries = ReadonlyMap<string, string>

/**
 * Returns an incident for each run that waits for an operator, except failovers, failbacks and requests that wait for a
 * confirmation.
 */
export function waitingIncidents({ waiting }: Pick<Overview, 'waiting'>): Incident[] {
  return waiting
    .filter(({ run }) => !SWITCH_WORKFLOWS.includes(run.type) && !isAwaitingConfirmation(run))
    .map(({ run, text, commands }) => ({
      id: `waiting/${run.workflowId}`,
      kind: 'waiting',
      state: 'waiting',
      title: `${runName(run)} is waiting for an operator`,
      text: { summary: text.join('; ') || `${runName(run)} continues after an operator decides.`, commands },
    }))
}

/** Returns an incident for each failed manual run. These failures do not affect health, and each is reported once. */
export function runIncidents(overview: Overview, reasons: RunSummaries): Incident[] {
  return failedRuns(overview)
    .filter(isManualRun)
    .map((run) => ({
      id: `run/${getRunSeriesKey(run)}`,
      kind: 'run',
      state: 'failed',
      title: `${runName(run)} failed`,
      text: {
        summary: reasons.get(run.workflowId) ?? `${runName(run)} failed.`,
        commands: [`holdfast run show ${quoteShellArg(run.workflowId)}`],
      },
      once: true,
    }))
}

/** Returns an incident for each channel with undelivered messages, so that other channels report the failure. */
export function channelIncidents(
  unsent: readonly { to: string; error: string }[],
  channels: readonly string[],
): Incident[] {
  const failed = unsent.filter(({ to }) => channels.includes(to))
  return [...Map.groupBy(failed, ({ to }) => to)].map(([channel, failures]) => ({
    id: `channel/${channel}`,
    kind: 'channel',
    state: 'unreachable',
    title: `Messages cannot be delivered to ${channel}`,
    text: {
      summary: `${plural(failures.length, 'message')} could not be sent to ${channel}: ${failures[0]?.error}`,
      impact: 'Recipients of this channel are not notified of incidents. Holdfast retries every minute.',
      commands: [`holdfast doctor --notify ${channel}`],
    },
  }))
}
