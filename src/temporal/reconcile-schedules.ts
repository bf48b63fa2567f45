/** Creates, updates and deletes Temporal schedules to match the configuration. */
import { CONTROL_QUEUE } from '../contract/queues-and-roles.ts'
import { hash } from 'node:crypto'
import type { Client, ScheduleDescription, ScheduleOptions, ScheduleOptionsStartWorkflowAction } from '@temporalio/client'
import type { Workflow } from '@temporalio/common'
import canonicalize from 'canonicalize'
import type { Config } from '../config/schema.ts'
import { clockChangeSpec } from './daylight-saving.ts'
import { type DesiredSchedule, ignoreMissingSchedule, planSchedules, SCHEDULE_PREFIX } from './plan-schedules.ts'

/** Schedule IDs by kind of change. */
type ScheduleChanges = Record<'create' | 'update' | 'delete' | 'unchanged', string[]>

/**
 * The memo key that stores the hash of a schedule's definition. Changes are detected by hash, because the server returns schedules in a
 * normalized form. The hash is in the workflow's memo, because an update cannot change the schedule's own memo.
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
    const { definition, digest } = buildDefinition(schedule)
    const existing = await describeSchedule(client, schedule.id)
    const change = !existing ? 'create' : existing.action.memo?.[HASH_MEMO_KEY] === digest ? 'unchanged' : 'update'
    changes[change].push(schedule.id)
    if (dryRun || change === 'unchanged') continue
    if (change === 'create') await client.schedule.create({ scheduleId: schedule.id, ...definition })
    else await updateSchedule(client, schedule.id, definition)
  }
  for (const id of await findObsoleteSchedules(client, desired)) {
    changes.delete.push(id)
    if (!dryRun) await client.schedule.getHandle(id).delete().catch(ignoreMissingSchedule)
  }
  return changes
}

async function updateSchedule({ schedule }: Client, id: string, definition: ScheduleDefinition): Promise<void> {
  const note = definition.state?.note
  await schedule
    .getHandle(id)
    .update(({ state }) => ({ ...definition, state: state.paused ? { paused: true, note: state.note } : { note } }))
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

/** Returns the description of a Temporal schedule, or undefined if the schedule does not exist. */
const describeSchedule = ({ schedule }: Client, id: string): Promise<ScheduleDescription | undefined> =>
  schedule.getHandle(id).describe().catch(ignoreMissingSchedule)

type ScheduleDefinition = Omit<ScheduleOptions<ScheduleOptionsStartWorkflowAction<Workflow>>, 'scheduleId'>

function buildDefinition(schedule: DesiredSchedule): { definition: ScheduleDefinition; digest: string } {
  const { workflowType, workflowId, input, summary, calendar, timezone, jitter, catchupWindow } = schedule
  const { replacements, skip } = clockChangeSpec({ calendar, timezone })
  const options: ScheduleDefinition = {
    spec: { calendars: [calendar, ...replacements], ...(skip.length > 0 && { skip }), timezone, jitter },
    action: { type: 'startWorkflow', workflowType, workflowId, taskQueue: CONTROL_QUEUE, args: [input], staticSummary: summary },
    // Pausing after a failure would silently stop all later backups.
    policies: { overlap: 'SKIP', catchupWindow, pauseOnFailure: false },
    state: { note: `${summary}; managed by holdfast apply` },
  }
  // Hashes the complete definition, so that a Holdfast version with different settings also updates existing schedules.
  const digest = hash('sha256', canonicalize(options) ?? '').slice(0, 32)
  return { definition: { ...options, action: { ...options.action, memo: { [HASH_MEMO_KEY]: digest } } }, digest }
}
