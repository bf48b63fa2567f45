/** Keeps the schedules of discovered databases up to date without `holdfast apply`. */
import type { Client } from '@temporalio/client'
import type { Config } from '../config/schema.ts'
import { isDropped } from '../config/discovery/server-sources.ts'
import { isRebuilt } from '../repository/catalog/database-inventory.ts'
import { readOwnership } from './notices.ts'
import { createSchedule, ignoreMissingSchedule, planSchedules, SCHEDULE_PREFIX, SERVER_MEMO_KEY } from './schedules.ts'

/**
 * Creates the missing schedules of discovered databases, and deletes the schedules of databases that no longer have
 * any. Changes no other schedule, because the configuration of a worker may be older than the last `apply`. Does
 * nothing in a namespace without Holdfast's schedules, as after a total loss, or after another control plane has taken
 * over. Idempotent.
 *
 * @returns The sources that got a schedule.
 */
export async function syncDatabaseSchedules(client: Client, config: Config): Promise<string[]> {
  const listed = (await Array.fromAsync(client.schedule.list())).filter(({ scheduleId }) =>
    scheduleId.startsWith(SCHEDULE_PREFIX),
  )
  if (listed.length === 0 || (await readOwnership(client)).replacedBy) return []
  const desired = new Map(planSchedules(config).map((schedule) => [schedule.id, schedule]))

  for (const { scheduleId, memo } of listed) {
    const source = scheduleId.split('/')[1] ?? ''
    const inventory = config.serverSources?.get(String(memo?.[SERVER_MEMO_KEY]))?.inventory
    const isRetired = inventory !== undefined && !isRebuilt(inventory) && !Object.hasOwn(config.sources, source)
    if (!desired.delete(scheduleId) && (isRetired || isDropped(config, source)))
      await client.schedule.getHandle(scheduleId).delete().catch(ignoreMissingSchedule)
  }

  const sources = new Set<string>()
  for (const schedule of desired.values())
    if (schedule.server !== undefined && (await createSchedule(client, config, schedule)))
      sources.add(schedule.input['source'] ?? '')
  return [...sources]
}
