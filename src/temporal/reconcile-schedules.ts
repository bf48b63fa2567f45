/** Creates, updates and deletes Temporal schedules to match the configuration. */
import { CONTROL_QUEUE } from '../contract/constants.ts'
import { createHash } from 'node:crypto'
import type { Client, ScheduleDescription, ScheduleOptions, ScheduleOptionsStartWorkflowAction } from '@temporalio/client'
import type { Workflow } from '@temporalio/common'
import canonicalize from 'canonicalize'
import type { Config } from '../config/schema.ts'
import { clockChangeSpec } from './daylight-saving.ts'
import { type DesiredSchedule, ignoreMissingSchedule, planSchedules, SCHEDULE_PREFIX } from './plan-schedules.ts'

/** Schedule IDs by kind of change. */
export interface ScheduleChanges {
  create: string[]
  update: string[]
  delete: string[]
  unchanged: string[]
}

/**
 * The memo key for the hash that detects changed schedules. A hash is needed because the server normalizes the schedule that `describe`
 * returns. It is stored in the workflow's memo, because an update cannot change the schedule's own memo.
 */
const HASH_MEMO_KEY = 'holdfastSchedule'

/**
 * Applies the configured schedules and returns the changes. With `dryRun`, only computes them.
 *
 * A paused schedule stays paused. An obsolete schedule is deleted only if it has the Holdfast prefix and uses the control task queue.
 */
export async function reconcileSchedules(client: Client, config: Config, { dryRun }: { dryRun: boolean }): Promise<ScheduleChanges> {
  const desired = planSchedules(config)
  const changes: ScheduleChanges = { create: [], update: [], delete: [], unchanged: [] }
  for (const schedule of desired) {
    const existing = await describeSchedule(client, schedule.id)
    const change = !existing ? 'create' : existing.action.memo?.[HASH_MEMO_KEY] === hashSchedule(schedule) ? 'unchanged' : 'update'
    changes[change].push(schedule.id)
    if (dryRun || change === 'unchanged') continue
    if (change === 'create') await client.schedule.create({ scheduleId: schedule.id, ...buildDefinition(schedule) })
    else await updateSchedule(client, schedule)
  }
  for (const id of await findObsoleteSchedules(client, desired)) {
    changes.delete.push(id)
    if (!dryRun) await client.schedule.getHandle(id).delete().catch(ignoreMissingSchedule)
  }
  return changes
}

async function updateSchedule(client: Client, schedule: DesiredSchedule): Promise<void> {
  const options = buildDefinition(schedule)
  const note = options.state?.note
  await client.schedule
    .getHandle(schedule.id)
    .update(({ state }) => ({ ...options, state: state.paused ? { paused: true, note: state.note } : { note } }))
}

async function findObsoleteSchedules(client: Client, desired: DesiredSchedule[]): Promise<string[]> {
  const keep = new Set(desired.map(({ id }) => id))
  const found: string[] = []
  for await (const { scheduleId } of client.schedule.list()) {
    if (!scheduleId.startsWith(SCHEDULE_PREFIX) || keep.has(scheduleId)) continue
    // The listing is eventually consistent and may include deleted schedules.
    const existing = await describeSchedule(client, scheduleId)
    if (existing?.action.taskQueue === CONTROL_QUEUE) found.push(scheduleId)
  }
  return found.sort()
}

/** Returns undefined if the schedule does not exist. */
const describeSchedule = ({ schedule }: Client, id: string): Promise<ScheduleDescription | undefined> =>
  schedule.getHandle(id).describe().catch(ignoreMissingSchedule)

type ScheduleDefinition = Omit<ScheduleOptions<ScheduleOptionsStartWorkflowAction<Workflow>>, 'scheduleId'>

function buildDefinition(schedule: DesiredSchedule): ScheduleDefinition {
  const options = buildDefinitionWithoutHash(schedule)
  return { ...options, action: { ...options.action, memo: { [HASH_MEMO_KEY]: hashSchedule(schedule) } } }
}

function buildDefinitionWithoutHash(schedule: DesiredSchedule): ScheduleDefinition {
  const { workflowType, workflowId, taskQueue, input, summary, calendar, timezone, jitter, catchupWindow } = schedule
  const { replacements, skip } = clockChangeSpec({ calendar, timezone })
  return {
    spec: { calendars: [calendar, ...replacements], ...(skip.length > 0 && { skip }), timezone, jitter },
    action: { type: 'startWorkflow', workflowType, workflowId, taskQueue, args: [input], staticSummary: summary },
    // Pausing after a failure would silently stop all later backups.
    policies: { overlap: 'SKIP', catchupWindow, pauseOnFailure: false },
    state: { note: `${summary}; managed by holdfast apply` },
  }
}

// Hashes the complete definition, so that a Holdfast version with different settings also updates existing schedules.
function hashSchedule(schedule: DesiredSchedule): string {
  return createHash('sha256')
    .update(canonicalize(buildDefinitionWithoutHash(schedule)) ?? '')
    .digest('hex')
    .slice(0, 32)
}
