/** Derives the Temporal schedules from the configuration. Performs no I/O. */
import { CONTROL_QUEUE } from '../contract/vocabulary.ts'
import type { Duration } from '@temporalio/common'
import { copiesOf } from '../config/copies.ts'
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
    | 'copyPoints'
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
  copyPoints: { catchupWindow: '7 days', jitter: '10 minutes' },
  retention: { catchupWindow: '1 day', jitter: '10 minutes' },
  walSwitch: { catchupWindow: '5 minutes', jitter: '10 seconds' },
  checkKeys: { catchupWindow: '7 days', jitter: '10 minutes' },
  evaluateReadiness: { catchupWindow: '5 minutes', jitter: '1 minute' },
  notify: { catchupWindow: '1 minute', jitter: '1 second' },
}

const READINESS = 'every 30m'
/** How often `backupWhenDue` checks whether a source has enough new entries. */
const DUE = 'every 1m'
/** How often incidents are evaluated and notifications are sent. */
const NOTIFY = 'every 1m'

type Wanted = Pick<DesiredSchedule, 'workflowType' | 'input'> & { of: string; name?: string; calendar: string; timezone?: string }

/** Returns all schedules that the configuration requires, sorted by ID. */
export function planSchedules(config: Config): DesiredSchedule[] {
  const wanted = [
    ...Object.entries(config.sources).flatMap(([name, source]) => [
      ...ofSchedules(name, source),
      ...ofEntries(name, source),
      ...ofProofs(name, source),
      ...ofCopies(name, source),
    ]),
    ...Object.entries(config.sets).flatMap(([set, { schedule }]): Wanted[] =>
      schedule ? [{ of: set, name: 'set', workflowType: 'backupSet', input: { set, kind: 'scheduled' }, ...schedule }] : [],
    ),
    ...Object.keys(config.failoverGroups).map(
      (group): Wanted => ({ of: group, name: 'readiness', workflowType: 'evaluateReadiness', input: { group }, calendar: READINESS }),
    ),
    ...ofKeys(config),
    ...ofIncidents(config),
  ]
  return wanted.map((one) => complete(one, CONTROL_QUEUE)).sort((a, b) => (a.id < b.id ? -1 : 1))
}

function ofSchedules(source: string, { schedules }: SourceConfig): Wanted[] {
  return Object.entries(schedules).map(([name, { calendar, timezone }]) => ({
    of: source,
    name,
    calendar,
    timezone,
    ...workOf(name, source),
  }))
}

function ofEntries(source: string, config: SourceConfig): Wanted[] {
  if (!('every' in config) || !config.every) return []
  return [{ of: source, name: 'entries', workflowType: 'backupWhenDue', input: { source, kind: 'snapshot' }, calendar: DUE }]
}

function ofKeys({ encryption: { check }, sources }: Config): Wanted[] {
  if (check === false || Object.keys(sources).length === 0) return []
  return [{ of: 'keys', workflowType: 'checkKeys', input: {}, calendar: check }]
}

function ofIncidents({ notifications: { channels, heartbeat }, sources }: Config): Wanted[] {
  const isHeard =
    Object.keys(channels).length > 0 || heartbeat !== undefined || Object.values(sources).some(({ ping }) => ping !== undefined)
  return isHeard ? [{ of: 'incidents', workflowType: 'notify', input: {}, calendar: NOTIFY }] : []
}

function workOf(name: string, source: string): Pick<Wanted, 'workflowType' | 'input'> {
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

function ofProofs(source: string, { verify }: SourceConfig): Wanted[] {
  return (['read', 'restore'] as const).flatMap((depth): Wanted[] => {
    const calendar = verify[depth]
    return calendar === undefined
      ? []
      : [{ of: source, name: `verify-${depth}`, workflowType: 'verifyRestore', input: { source, depth }, calendar }]
  })
}

function ofCopies(source: string, config: SourceConfig): Wanted[] {
  return copiesOf(config).flatMap(({ to, schedule }): Wanted[] =>
    schedule ? [{ of: source, name: `copy-${to}`, workflowType: 'copyPoints', input: { source, to }, ...schedule }] : [],
  )
}

function complete({ of, name, calendar, timezone = 'UTC', workflowType, input }: Wanted, taskQueue: string): DesiredSchedule {
  const place = name === undefined ? of : `${of}/${name}`
  return {
    id: `${SCHEDULE_PREFIX}${place}`,
    workflowType,
    input,
    workflowId: `${workflowType}/${place}`,
    taskQueue,
    summary: `${name === undefined ? of : `${name} of ${of}`}, ${calendar} ${timezone}`,
    calendar: parseCalendar(calendar),
    timezone,
    ...POLICY[workflowType],
  }
}
