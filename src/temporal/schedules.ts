/** Derives the Temporal schedules from the configuration, and creates, updates and deletes schedules to match. */
import { hash } from 'node:crypto'
import type { Duration, Workflow } from '@temporalio/common'
import type {
  Client,
  ScheduleDescription,
  ScheduleOptions,
  ScheduleOptionsStartWorkflowAction,
  ScheduleSummary,
} from '@temporalio/client'
import canonicalize from 'canonicalize'
import { mapConcurrently } from '../util/concurrency/parallel.ts'
import { findWarmStandby, getMemberName, listReplicaTargets } from '../config/lookup.ts'
import type { Config, SourceConfig } from '../config/schema.ts'
import { isDropped } from '../config/discovery/server-sources.ts'
import {
  type Calendar,
  parseCalendar,
  findClockChanges,
  findMovedRuns,
  longestInterval,
} from '../core/time/schedule-calendar.ts'
import { shiftCalendar } from '../core/time/calendar-shift.ts'
import { errors } from '../core/errors.ts'
import { parseDurationSeconds } from '../core/format.ts'
import { kindOfSchedule } from '../core/points/ids.ts'
import { CONTROL_QUEUE } from '../contract/queues-and-roles.ts'
import { takenOverError } from '../core/records/takeovers.ts'
import { readOwnership } from './notices.ts'
import { clockChangeSpec, describeMovedRun } from './daylight-saving.ts'
import { getTraits } from '../drivers/registry.ts'
import { ignoreMissingWorkflow } from './group-watch.ts'
import { endRetryPauses } from './runs/waiting-runs.ts'
import { reconcileWalStreams } from './wal-streams.ts'

/** A Temporal schedule that the configuration requires. */
export interface DesiredSchedule {
  /**
   * The schedule ID: `holdfast/<source or group>/<name>`. The global schedules are `holdfast/keys`,
   * `holdfast/repositories` and `holdfast/incidents`.
   */
  id: string
  workflowType: keyof typeof POLICY
  input: Record<string, string>
  /** The base of the workflow ID. Temporal appends the scheduled time for each run. */
  workflowId: string
  /** A one-line description for the Temporal UI. */
  summary: string
  calendar: Calendar
  timezone: string
  /** How long before each due time of the calendar the run starts, to send the notice of a drill. */
  leadSeconds?: number
  /** How long after its due time a missed run still starts. */
  catchupWindow: Duration
  /** The maximum random delay of a run, which keeps sources with the same calendar from starting at the same moment. */
  jitter: Duration
  /** The server source that has discovered the source of this schedule, if any. */
  server?: string
  /** True if the schedule shares its calendar with many others, and so has the jitter {@link SPREAD_JITTER_MS}. */
  isSpread?: true
}

/**
 * The prefix of all Holdfast schedule IDs. `holdfast apply` deletes schedules with this prefix if they are no longer
 * configured.
 */
export const SCHEDULE_PREFIX = 'holdfast/'
/** The ID of the schedule that sends the notifications. */
export const NOTIFY_SCHEDULE_ID = `${SCHEDULE_PREFIX}incidents`

/**
 * The Temporal catch-up window (how late a missed run may still start) and jitter of each scheduled workflow type. A
 * late backup or verification is still useful, so those windows are long. Frequent jobs have short windows, because
 * their next run is due soon.
 */
const POLICY = {
  backup: { catchupWindow: '1 day', jitter: '1 minute' },
  backupWhenDue: { catchupWindow: '1 minute', jitter: '10 seconds' },
  backupSet: { catchupWindow: '1 day', jitter: '1 minute' },
  verifyRestore: { catchupWindow: '7 days', jitter: '10 minutes' },
  updateWarmStandby: { catchupWindow: '7 days', jitter: '10 minutes' },
  replicate: { catchupWindow: '7 days', jitter: '10 minutes' },
  retention: { catchupWindow: '1 day', jitter: '10 minutes' },
  walSwitch: { catchupWindow: '5 minutes', jitter: '10 seconds' },
  checkKeys: { catchupWindow: '7 days', jitter: '10 minutes' },
  checkRepository: { catchupWindow: '7 days', jitter: '10 minutes' },
  evaluateReadiness: { catchupWindow: '5 minutes', jitter: '1 minute' },
  drill: { catchupWindow: '7 days', jitter: '1 second' },
  notify: { catchupWindow: '1 minute', jitter: '1 second' },
} as const

/** The jitter of the backups of a server source with more than {@link MAX_UNSPREAD_DATABASES} databases. */
export const SPREAD_JITTER_MS = 600_000
const MAX_UNSPREAD_DATABASES = 20

const READINESS_CALENDAR = 'every 30m'
/** How often to check whether a source has enough new log entries for its next backup. */
const DUE_CHECK_CALENDAR = 'every 1m'
/**
 * The default `walSwitch` schedule of a source with several pgBackRest repositories, where that workflow also copies
 * missed WAL.
 */
const CATCH_UP_CALENDAR = 'every 5m'
/** Compares all rows of a warm standby once a day, even if the backups are less frequent. */
const STANDBY_CALENDAR = 'daily 05:00'
/** How often incidents are evaluated and notifications are sent. */
const NOTIFY_CALENDAR = 'every 1m'
/**
 * How long one quiet `notify` run repeats its check. Must be shorter than the hour after which a schedule counts as
 * blocked.
 */
const NOTIFY_RUN_LENGTH = '30m'

interface ScheduleDraft extends Pick<DesiredSchedule, 'workflowType' | 'input' | 'leadSeconds'> {
  /**
   * The name of the source, set, failover group or drill that the schedule belongs to, or the name of a global
   * schedule.
   */
  subject: string
  name?: string
  calendar: string
  timezone?: string
}

/** Returns all schedules that the configuration requires, sorted by ID. */
export function planSchedules(config: Config): DesiredSchedule[] {
  return [...draftSchedules(config)]
    .map((draft) => addServer(config, completeDraft(draft)))
    .sort((a, b) => (a.id < b.id ? -1 : 1))
}

function addServer({ discovered, serverSources }: Config, schedule: DesiredSchedule): DesiredSchedule {
  const server = discovered?.get(schedule.input['source'] ?? '')?.server
  if (server === undefined) return schedule
  const count = serverSources?.get(server)?.inventory?.databases.filter(({ droppedAt }) => !droppedAt).length ?? 0
  const isSpread = schedule.workflowType === 'backup' && count > MAX_UNSPREAD_DATABASES
  return { ...schedule, server, ...(isSpread && { isSpread, jitter: SPREAD_JITTER_MS }) }
}

function* draftSchedules(config: Config): Generator<ScheduleDraft> {
  const { sources, serverSources, sets, failoverGroups, drills, encryption, notifications } = config
  const isWaiting = (member: string | { name: string }) => sources[getMemberName(member)]?.awaitingRecovery
  for (const [name, source] of Object.entries(sources))
    if (!isWaiting(name) && !isDropped(config, name)) yield* draftSourceSchedules(name, source)
  for (const [set, { schedule, sources: members }] of Object.entries(sets))
    if (schedule && !members.some(isWaiting))
      yield { subject: set, name: 'set', workflowType: 'backupSet', input: { set, kind: 'scheduled' }, ...schedule }
  for (const group of Object.keys(failoverGroups))
    yield {
      subject: group,
      name: 'readiness',
      workflowType: 'evaluateReadiness',
      input: { group },
      calendar: READINESS_CALENDAR,
    }
  for (const [drill, { schedule, notice = '0s' }] of Object.entries(drills)) {
    const input = { drill, requestedBy: 'schedule', reason: 'scheduled drill' }
    if (schedule)
      yield {
        subject: drill,
        name: 'drill',
        workflowType: 'drill',
        input,
        leadSeconds: parseDurationSeconds(notice),
        ...schedule,
      }
  }
  if (encryption.check !== false && (serverSources || Object.keys(sources).length > 0))
    yield { subject: 'keys', workflowType: 'checkKeys', input: {}, calendar: encryption.check }
  if (config.repositoryCheck)
    yield {
      subject: 'repositories',
      workflowType: 'checkRepository',
      input: { read: 'part' },
      ...config.repositoryCheck,
    }

  const hasPings =
    notifications.heartbeat !== undefined || Object.values(sources).some(({ ping }) => ping !== undefined)
  if (hasPings || Object.keys(notifications.channels).length > 0)
    yield {
      subject: 'incidents',
      workflowType: 'notify',
      input: { repeatFor: NOTIFY_RUN_LENGTH },
      calendar: NOTIFY_CALENDAR,
    }
}

function* draftSourceSchedules(source: string, config: SourceConfig): Generator<ScheduleDraft> {
  const subject = source
  for (const [name, { calendar, timezone }] of Object.entries(config.schedules))
    yield { subject, name, calendar, timezone, ...selectWorkflow(name, source) }
  if (!('walSwitch' in config.schedules) && listReplicaTargets(config).some(({ pgbackrestConfig }) => pgbackrestConfig))
    yield { subject, name: 'walSwitch', calendar: CATCH_UP_CALENDAR, ...selectWorkflow('walSwitch', source) }
  if (getTraits(config).isBackedUpWhenDue)
    yield {
      subject,
      name: 'entries',
      workflowType: 'backupWhenDue',
      input: { source, kind: 'snapshot' },
      calendar: DUE_CHECK_CALENDAR,
    }
  for (const depth of ['read', 'restore'] as const) {
    const calendar = config.verify[depth]
    if (calendar === undefined) continue
    const verification = { subject, workflowType: 'verifyRestore', calendar } as const
    yield { ...verification, name: `verify-${depth}`, input: { source, depth } }
    // The backups of a pgBackRest replica are not copies, so the verification above says nothing about them.
    for (const { to: repository, pgbackrestConfig } of listReplicaTargets(config))
      if (pgbackrestConfig)
        yield { ...verification, name: `verify-${depth}-${repository}`, input: { source, depth, repository } }
  }
  if (findWarmStandby(config))
    yield {
      subject,
      name: 'warm-standby',
      workflowType: 'updateWarmStandby',
      input: { source },
      calendar: STANDBY_CALENDAR,
    }
  for (const { to, schedule } of listReplicaTargets(config))
    if (schedule)
      yield { subject, name: `replicate-${to}`, workflowType: 'replicate', input: { source, to }, ...schedule }
}

function selectWorkflow(name: string, source: string): Pick<ScheduleDraft, 'workflowType' | 'input'> {
  if (name === 'walSwitch' || name === 'retention') return { workflowType: name, input: { source } }
  if (name === 'verify') return { workflowType: 'verifyRestore', input: { source, depth: 'full' } }
  return { workflowType: 'backup', input: { source, kind: kindOfSchedule(name) ?? name } }
}

function completeDraft({
  subject,
  name,
  calendar,
  timezone = 'UTC',
  workflowType,
  input,
  leadSeconds,
}: ScheduleDraft): DesiredSchedule {
  const fullName = name === undefined ? subject : `${subject}/${name}`
  return {
    id: `${SCHEDULE_PREFIX}${fullName}`,
    workflowType,
    input,
    workflowId: `${workflowType}/${fullName}`,
    summary: `${name === undefined ? subject : `${name} of ${subject}`}, ${calendar} ${timezone}`,
    calendar: parseCalendar(calendar),
    timezone,
    ...(leadSeconds && { leadSeconds }),
    ...POLICY[workflowType],
  }
}

/** A `catch` handler that turns a missing schedule into undefined, and rethrows all other errors. */
export function ignoreMissingSchedule(error: unknown): undefined {
  // Compare the error's name instead of its class, because `status --repo-only` must start without loading the Temporal
  // client.
  if (!(error instanceof Error && error.name === 'ScheduleNotFoundError')) throw error
}

/** Schedule IDs by kind of change. */
type ScheduleChanges = Record<'create' | 'update' | 'delete' | 'unchanged', string[]>

/**
 * The memo key for the hash of a schedule's definition. Holdfast compares hashes to detect changes, because Temporal
 * returns definitions in a normalized form that differs from the input. A schedule's own memo cannot be updated, so the
 * hash is stored in the memo of the workflow that the schedule starts.
 */
const HASH_MEMO_KEY = 'holdfastSchedule'

/**
 * The memo key for the installation that a schedule belongs to: short hashes of its repository IDs and signing keys.
 */
const OWNER_MEMO_KEY = 'holdfastOwner'

/**
 * The keys of a schedule's own memo, which the listing includes: the server source of its database, and the ISO time of
 * its creation.
 */
export const SERVER_MEMO_KEY = 'holdfastServer'
export const CREATED_MEMO_KEY = 'holdfastCreatedAt'

/**
 * An installation may replace its keys or its repositories, so it counts as the same while any of these values remains.
 */
const identifyInstallation = ({ repositories, signing }: Config): string[] =>
  [...Object.values(repositories).flatMap(({ id }) => id ?? []), ...Object.values(signing.publicKeys)]
    .map((value) => hash('sha256', value).slice(0, 8))
    .sort()

const getOwner = ({ action }: ScheduleDescription): string[] =>
  (action.memo?.[OWNER_MEMO_KEY] as string[] | undefined) ?? []

/**
 * Applies the configured schedules and WAL streams, and returns the changes. With `dryRun`, only computes them.
 *
 * A paused schedule stays paused. An obsolete schedule is deleted only if it has the Holdfast prefix and uses the
 * control task queue.
 *
 * @throws CONFIG_INVALID, before any change, if another installation has schedules in the namespace and `takeOver` is
 *   false.
 * @throws TAKEN_OVER if another control plane has replaced this one and `takeOver` is false.
 */
export async function reconcileSchedules(
  client: Client,
  config: Config,
  { dryRun, takeOver = false }: { dryRun: boolean; takeOver?: boolean },
): Promise<ScheduleChanges> {
  const { replacedBy } = await readOwnership(client)
  if (replacedBy && !takeOver) throw takenOverError('apply the schedules', replacedBy)

  const desired = new Map(planSchedules(config).map((schedule) => [schedule.id, schedule]))
  const owner = identifyInstallation(config)
  const listed = new Map(
    (await Array.fromAsync(client.schedule.list())).map((summary) => [summary.scheduleId, summary]),
  )
  const replaced = [...desired.values()].flatMap((schedule) =>
    isFarBehind(schedule, listed.get(schedule.id)) ? schedule.id : [],
  )
  const existing = new Map<string, ScheduleDescription>()
  // The listing is eventually consistent. It may lack new schedules, and include deleted ones.
  for (const id of [...new Set([...desired.keys(), ...listed.keys()])].sort()) {
    const found = id.startsWith(SCHEDULE_PREFIX) && !replaced.includes(id) && (await describeSchedule(client, id))
    if (!found || (!desired.has(id) && found.action.taskQueue !== CONTROL_QUEUE)) continue
    if (!takeOver) refuseForeignSchedule(found, config)
    existing.set(id, found)
  }
  const remove = (id: string) => client.schedule.getHandle(id).delete().catch(ignoreMissingSchedule)
  // While an inventory is unreadable, the schedules of its databases only seem obsolete.
  const isComplete = [...(config.serverSources?.values() ?? [])].every(({ problem }) => problem === undefined)
  const obsolete = [...existing.keys()].filter((id) => isComplete && !desired.has(id))
  const changes: ScheduleChanges = { create: [], update: [], delete: obsolete, unchanged: [] }
  for (const [id, schedule] of desired) {
    const { definition, digest } = buildDefinition(schedule, owner)
    const found = existing.get(id)
    const change = !found ? 'create' : found.action.memo?.[HASH_MEMO_KEY] === digest ? 'unchanged' : 'update'
    changes[change].push(id)
    if (dryRun) continue
    if (replaced.includes(id)) await remove(id)
    if (!found && (await createSchedule(client, config, schedule))) continue
    if (!found || change === 'update' || getOwner(found).join() !== owner.join())
      await updateSchedule(client, id, definition)
  }
  if (!dryRun) for (const id of changes.delete) await remove(id)
  // A run that waits for the end of an outage ends when it finds its schedule deleted.
  if (!dryRun && obsolete.length > 0) await endRetryPauses(client, (id) => obsolete.includes(id))
  for (const [id, change] of await reconcileWalStreams(client, config, { dryRun })) changes[change].push(id)
  return changes
}

/**
 * Deletes Holdfast's schedules, apart from the paused ones, whose pause must outlast a takeover. Returns the number of
 * deleted schedules.
 *
 * @param onDeleted - Receives the ID of each schedule that this call has deleted, and no concurrent one.
 */
export async function deleteActiveSchedules({ schedule }: Client, onDeleted: (id: string) => void): Promise<number> {
  let count = 0
  for (const { scheduleId, state } of await Array.fromAsync(schedule.list())) {
    if (!scheduleId.startsWith(SCHEDULE_PREFIX) || state.paused) continue
    const isDeleted = await schedule
      .getHandle(scheduleId)
      .delete()
      .then(() => true, ignoreMissingSchedule)
    if (!isDeleted) continue
    onDeleted(scheduleId)
    count += 1
  }
  return count
}

/**
 * Creates a schedule. Returns false if another process has just created it, such as `holdfast up` after a change of the
 * file.
 */
export async function createSchedule(client: Client, config: Config, schedule: DesiredSchedule): Promise<boolean> {
  const { id: scheduleId, server } = schedule
  const { definition } = buildDefinition(schedule, identifyInstallation(config))
  const memo = server && { memo: { [SERVER_MEMO_KEY]: server, [CREATED_MEMO_KEY]: new Date().toISOString() } }
  // A check for incidents outlives its deleted schedule by up to an hour, and would open threads that the new schedule
  // never closes.
  const query = `TemporalScheduledById = '${NOTIFY_SCHEDULE_ID}' AND ExecutionStatus = 'Running'`
  const orphans = scheduleId === NOTIFY_SCHEDULE_ID ? await Array.fromAsync(client.workflow.list({ query })) : []
  try {
    await client.schedule.create({ scheduleId, ...definition, ...memo })
  } catch (error) {
    if (error instanceof Error && error.name === 'ScheduleAlreadyRunning') return false
    throw error
  }
  for (const { workflowId, runId } of orphans)
    await client.workflow
      .getHandle(workflowId, runId)
      .terminate('its schedule was replaced')
      .catch(ignoreMissingWorkflow)
  return true
}

function refuseForeignSchedule(schedule: ScheduleDescription, config: Config): void {
  const owner = getOwner(schedule)
  const own = identifyInstallation(config)
  if (owner.length === 0 || owner.some((value) => own.includes(value))) return
  throw errors.configInvalid(
    `The schedule ${schedule.scheduleId} belongs to another installation. Their workers would take each other's tasks`,
    {
      object: 'temporal.namespace',
      next: 'give each installation its own temporal.namespace. If the other one is gone: holdfast take-over --here',
    },
  )
}

/**
 * Throws CONFIG_INVALID if the schedules of the namespace belong to another installation. Reads only the first of them.
 */
export async function requireOwnNamespace(client: Client, config: Config): Promise<void> {
  for await (const { scheduleId } of client.schedule.list()) {
    const found = scheduleId.startsWith(SCHEDULE_PREFIX) && (await describeSchedule(client, scheduleId))
    if (found) return refuseForeignSchedule(found, config)
  }
}

/**
 * Returns the IDs of the configured schedules that Temporal lacks. Returns none after a takeover, which deletes them on
 * purpose.
 */
export async function listMissingSchedules(client: Client, config: Config): Promise<string[]> {
  const unlisted = new Set(planSchedules(config).map(({ id }) => id))
  for await (const { scheduleId } of client.schedule.list()) unlisted.delete(scheduleId)
  if (unlisted.size === 0 || (await readOwnership(client)).replacedBy) return []

  // The listing may lack new schedules.
  const isMissing = await mapConcurrently(
    [...unlisted],
    async (id) => (await describeSchedule(client, id)) === undefined,
  )
  return [...unlisted].filter((_, index) => isMissing[index])
}

/** A week of runs, for a schedule that runs every minute. */
const MAX_MISSED_RUNS = 10_000

/**
 * Returns true if a schedule must be replaced after a long stop or a jump of the clock. Temporal goes through each
 * missed run, and cannot describe the schedule meanwhile.
 */
function isFarBehind({ calendar }: DesiredSchedule, summary: ScheduleSummary | undefined): boolean {
  const due = summary?.state.paused ? undefined : summary?.info.nextActionTimes[0]
  return due !== undefined && Date.now() - due.getTime() > MAX_MISSED_RUNS * longestInterval(calendar) * 1000
}

async function updateSchedule({ schedule }: Client, id: string, definition: ScheduleDefinition): Promise<void> {
  const note = definition.state?.note
  await schedule
    .getHandle(id)
    .update(({ state }) => ({ ...definition, state: state.paused ? { paused: true, note: state.note } : { note } }))
}

/** Returns the description of a Temporal schedule, or undefined if the schedule does not exist. */
const describeSchedule = ({ schedule }: Client, id: string): Promise<ScheduleDescription | undefined> =>
  schedule.getHandle(id).describe().catch(ignoreMissingSchedule)

type ScheduleDefinition = Omit<ScheduleOptions<ScheduleOptionsStartWorkflowAction<Workflow>>, 'scheduleId'>

function buildDefinition(
  schedule: DesiredSchedule,
  owner: string[],
): { definition: ScheduleDefinition; digest: string } {
  const { workflowType, workflowId, input, summary, calendar, timezone, jitter, catchupWindow } = schedule
  const starts = shiftCalendar(calendar, schedule.leadSeconds ?? 0)
  const changes = starts.map((start) => clockChangeSpec({ calendar: start, timezone }))
  const replacements = changes.flatMap((change) => change.replacements)
  const skip = changes.flatMap((change) => change.skip)
  const options: ScheduleDefinition = {
    spec: { calendars: [...starts, ...replacements], ...(skip.length > 0 && { skip }), timezone, jitter },
    action: {
      type: 'startWorkflow',
      workflowType,
      workflowId,
      taskQueue: CONTROL_QUEUE,
      args: [input],
      staticSummary: summary,
    },
    // Pausing after a failure would silently stop all later backups.
    policies: { overlap: 'SKIP', catchupWindow, pauseOnFailure: false },
    state: { note: `${summary}; managed by holdfast apply` },
  }
  // Hashes the complete definition, so that a Holdfast version with different settings also updates existing schedules.
  const digest = hash('sha256', canonicalize(options) ?? '').slice(0, 32)
  return {
    definition: {
      ...options,
      action: { ...options.action, memo: { [HASH_MEMO_KEY]: digest, [OWNER_MEMO_KEY]: owner } },
    },
    digest,
  }
}

const DAY_MS = 86_400_000

/**
 * Lists the scheduled runs in the next 365 days that a daylight saving change moves, each with its schedule name such
 * as `orders/full`. `now` is in epoch milliseconds.
 */
export function listUpcomingClockChanges(config: Config, now: number): { schedule: string; description: string }[] {
  return planSchedules(config).flatMap(({ id, calendar, timezone }) =>
    findMovedRuns(calendar, findClockChanges(timezone, now, now + 365 * DAY_MS)).map((run) => ({
      schedule: id.slice(SCHEDULE_PREFIX.length),
      description: describeMovedRun(run, timezone),
    })),
  )
}
