/** Derives the Temporal schedules from the configuration. Performs no I/O. */
import { CONTROL_QUEUE } from '../contract/constants.ts'
import type { Duration } from '@temporalio/common'
import { listReplicaTargets } from '../config/lookup.ts'
import type { Config, SourceConfig } from '../config/schema.ts'
import { type Calendar, parseCalendar } from '../core/calendar.ts'
import { kindOfSchedule } from '../core/ids.ts'

/** A Temporal schedule that the configuration requires. */
export interface DesiredSchedule {
  /** `holdfast/<source or group>/<name>`, or `holdfast/keys` or `holdfast/incidents` for the global schedules. */
  id: string
  workflowType:
    | 'backup'
    | 'backupWhenDue'
    | 'walSwitch'
    | 'replicate'
    | 'retention'
    | 'verifyRestore'
    | 'backupSet'
    | 'evaluateReadiness'
    | 'checkKeys'
    | 'notify'
  input: Record<string, string>
  /** Temporal appends the scheduled time to this ID for each run. */
  workflowId: string
  taskQueue: string
  /** A one-line description for the Temporal UI. */
  summary: string
  calendar: Calendar
  timezone: string
  /** How long after its due time a missed run still starts. */
  catchupWindow: Duration
  /** The maximum random delay, which spreads out sources that share a calendar. */
  jitter: Duration
}

/** The prefix of all Holdfast schedule IDs. `holdfast apply` deletes its schedules with this prefix that are no longer configured. */
export const SCHEDULE_PREFIX = 'holdfast/'

/**
 * Missed backups, verifications and retention runs are caught up. A missed readiness check or WAL switch is useless later, so its window is
 * short.
 */
const POLICY: Record<DesiredSchedule['workflowType'], { catchupWindow: Duration; jitter: Duration }> = {
  backup: { catchupWindow: '1 day', jitter: '1 minute' },
  backupWhenDue: { catchupWindow: '1 minute', jitter: '10 seconds' },
  backupSet: { catchupWindow: '1 day', jitter: '1 minute' },
  verifyRestore: { catchupWindow: '7 days', jitter: '10 minutes' },
  replicate: { catchupWindow: '7 days', jitter: '10 minutes' },
  retention: { catchupWindow: '1 day', jitter: '10 minutes' },
  walSwitch: { catchupWindow: '5 minutes', jitter: '10 seconds' },
  checkKeys: { catchupWindow: '7 days', jitter: '10 minutes' },
  evaluateReadiness: { catchupWindow: '5 minutes', jitter: '1 minute' },
  notify: { catchupWindow: '1 minute', jitter: '1 second' },
}

const READINESS_CALENDAR = 'every 30m'
/** How often `backupWhenDue` checks whether a source has enough new entries. */
const DUE_CHECK_CALENDAR = 'every 1m'
/** How often incidents are evaluated and notifications are sent. */
const NOTIFY_CALENDAR = 'every 1m'

type ScheduleDraft = Pick<DesiredSchedule, 'workflowType' | 'input'> & { of: string; name?: string; calendar: string; timezone?: string }

/** Returns all schedules that the configuration requires, sorted by ID. */
export function planSchedules(config: Config): DesiredSchedule[] {
  const drafts = [
    ...Object.entries(config.sources).flatMap(([name, source]) => [
      ...planSourceSchedules(name, source),
      ...planDueCheck(name, source),
      ...planVerifications(name, source),
      ...planReplication(name, source),
    ]),
    ...Object.entries(config.sets).flatMap(([set, { schedule }]): ScheduleDraft[] =>
      schedule ? [{ of: set, name: 'set', workflowType: 'backupSet', input: { set, kind: 'scheduled' }, ...schedule }] : [],
    ),
    ...Object.keys(config.failoverGroups).map(
      (group): ScheduleDraft => ({
        of: group,
        name: 'readiness',
        workflowType: 'evaluateReadiness',
        input: { group },
        calendar: READINESS_CALENDAR,
      }),
    ),
    ...planKeyCheck(config),
    ...planNotifySchedule(config),
  ]
  return drafts.map((one) => completeDraft(one, CONTROL_QUEUE)).sort((a, b) => (a.id < b.id ? -1 : 1))
}

function planSourceSchedules(source: string, { schedules }: SourceConfig): ScheduleDraft[] {
  return Object.entries(schedules).map(([name, { calendar, timezone }]) => ({
    of: source,
    name,
    calendar,
    timezone,
    ...selectWorkflow(name, source),
  }))
}

function planDueCheck(source: string, config: SourceConfig): ScheduleDraft[] {
  if (!('every' in config) || !config.every) return []
  return [{ of: source, name: 'entries', workflowType: 'backupWhenDue', input: { source, kind: 'snapshot' }, calendar: DUE_CHECK_CALENDAR }]
}

function planKeyCheck({ encryption: { check }, sources }: Config): ScheduleDraft[] {
  if (check === false || Object.keys(sources).length === 0) return []
  return [{ of: 'keys', workflowType: 'checkKeys', input: {}, calendar: check }]
}

function planNotifySchedule({ notifications: { channels, heartbeat }, sources }: Config): ScheduleDraft[] {
  const hasReceivers =
    Object.keys(channels).length > 0 || heartbeat !== undefined || Object.values(sources).some(({ ping }) => ping !== undefined)
  return hasReceivers ? [{ of: 'incidents', workflowType: 'notify', input: {}, calendar: NOTIFY_CALENDAR }] : []
}

function selectWorkflow(name: string, source: string): Pick<ScheduleDraft, 'workflowType' | 'input'> {
  switch (name) {
    case 'walSwitch':
    case 'retention':
      return { workflowType: name, input: { source } }
    case 'verify':
      return { workflowType: 'verifyRestore', input: { source, depth: 'full' } }
    default:
      return { workflowType: 'backup', input: { source, kind: kindOfSchedule(name) ?? name } }
  }
}

function planVerifications(source: string, { verify }: SourceConfig): ScheduleDraft[] {
  return (['read', 'restore'] as const).flatMap((depth): ScheduleDraft[] => {
    const calendar = verify[depth]
    return calendar === undefined
      ? []
      : [{ of: source, name: `verify-${depth}`, workflowType: 'verifyRestore', input: { source, depth }, calendar }]
  })
}

function planReplication(source: string, config: SourceConfig): ScheduleDraft[] {
  return listReplicaTargets(config).flatMap(({ to, schedule }): ScheduleDraft[] =>
    schedule ? [{ of: source, name: `copy-${to}`, workflowType: 'replicate', input: { source, to }, ...schedule }] : [],
  )
}

function completeDraft({ of, name, calendar, timezone = 'UTC', workflowType, input }: ScheduleDraft, taskQueue: string): DesiredSchedule {
  const fullName = name === undefined ? of : `${of}/${name}`
  return {
    id: `${SCHEDULE_PREFIX}${fullName}`,
    workflowType,
    input,
    workflowId: `${workflowType}/${fullName}`,
    taskQueue,
    summary: `${name === undefined ? of : `${name} of ${of}`}, ${calendar} ${timezone}`,
    calendar: parseCalendar(calendar),
    timezone,
    ...POLICY[workflowType],
  }
}
