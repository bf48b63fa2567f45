/** Finds the open run of a drill, so that people can postpone, cancel or answer it by the name of the drill. */
import type { Client } from '@temporalio/client'
import { getConfigEntry } from '../../config/lookup.ts'
import type { Config, DrillConfig } from '../../config/schema.ts'
import { viewQuery } from '../../contract/updates-and-signals.ts'
import { errors } from '../../core/errors.ts'
import { findNextDueTime, parseCalendar } from '../../core/time/schedule-calendar.ts'
import { until } from '../../util/concurrency/wait.ts'
import { isRunOpen, startRun } from './control.ts'

/** Returns the workflow IDs of all running drills. Each has the form `drill/<name or subject>/…`. */
export async function listOpenDrills(client: Client): Promise<string[]> {
  const listed = await Array.fromAsync(
    client.workflow.list({ query: "WorkflowType = 'drill' AND ExecutionStatus = 'Running'" }),
  )
  // The listing is eventually consistent, and may include runs that have just ended.
  const open = await Promise.all(
    listed.map(async ({ workflowId }) => ((await isRunOpen(client, workflowId)) ? [workflowId] : [])),
  )
  return open.flat()
}

/** Returns the next time at which a drill is due (ISO 8601), or undefined if it has no schedule. */
export const findNextDrillTime = ({ schedule }: DrillConfig, now = Date.now()): string | undefined =>
  schedule && new Date(findNextDueTime(parseCalendar(schedule.calendar), schedule.timezone, now)).toISOString()

/**
 * Returns the workflow ID of a drill's open run, or undefined if it has none.
 *
 * @param drill - A workflow ID, the name of a drill, or the subject of a drill without an entry.
 * @throws INPUT_INVALID if several runs of the drill are open.
 */
export async function findOpenDrill(client: Client, drill: string): Promise<string | undefined> {
  if (drill.startsWith('drill/')) return (await isRunOpen(client, drill)) ? drill : undefined
  const open = (await listOpenDrills(client)).filter((id) => `${id}/`.startsWith(`drill/${drill}/`))
  if (open.length <= 1) return open[0]
  throw errors.inputInvalid(`Several runs of the drill ${drill} are open: ${open.join(', ')}`, {
    object: drill,
    next: 'repeat the command with one of these IDs instead of the name',
  })
}

/**
 * Starts the run of a drill's next due time now, and returns its workflow ID as soon as it accepts updates. The run
 * waits for that time, and the schedule then skips its own run.
 *
 * @param postponedTo - The new start that the caller will request (ISO 8601), if any.
 * @throws NOT_FOUND if the drill is not configured or has no schedule.
 * @throws INPUT_INVALID if `postponedTo` is not after the due time. No run is started then.
 */
export async function takeOverNextDrill(
  client: Client,
  config: Config,
  drill: string,
  postponedTo?: string,
): Promise<string> {
  const dueAt = findNextDrillTime(getConfigEntry('drill', config.drills, drill))
  if (!dueAt)
    throw errors.notFound(`The drill ${drill} has no schedule`, { object: drill, next: 'holdfast drill list' })
  if (postponedTo !== undefined && Date.parse(postponedTo) <= Date.parse(dueAt))
    throw errors.inputInvalid(`Cannot postpone: choose a time after ${dueAt}`, {
      object: drill,
      next: 'holdfast drill list',
    })
  const handle = await startRun(client, 'drill', { drill, dueAt, requestedBy: 'schedule', reason: 'scheduled drill' })
  const isWaiting = async () => (await handle.query(viewQuery).catch(() => undefined))?.phase === 'notice'
  await until(isWaiting, { timeoutMs: 60_000, everyMs: 200, label: `a worker to start ${handle.workflowId}` })
  return handle.workflowId
}
