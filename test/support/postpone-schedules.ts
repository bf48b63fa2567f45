/** Keeps the schedules of sources from starting runs during a test that applies them. */
import { readFile, writeFile } from 'node:fs/promises'
import type { AdjustableConfig } from '../../scripts/quickstart/config-text.ts'

const HALF_DAY_MS = 12 * 3_600_000

/** Returns a daily calendar whose next run is twelve hours from now. */
export const getPostponedCalendar = (): string =>
  `daily ${new Date(Date.now() + HALF_DAY_MS).toISOString().slice(11, 16)}`

/** Moves every schedule of every source to a daily run twelve hours from now, including schedules with an interval. */
export function postponeSchedules(config: AdjustableConfig): void {
  const calendar = getPostponedCalendar()
  for (const { schedules = {} } of Object.values<{ schedules?: Record<string, { calendar: string }> }>(config.sources))
    for (const schedule of Object.values(schedules)) schedule.calendar = calendar
}

/** Moves the daily and weekly schedules in a configuration that `holdfast init` wrote to twelve hours from now. */
export async function postponeInitSchedules(file: string): Promise<void> {
  const text = await readFile(file, 'utf8')
  await writeFile(file, text.replaceAll(/(daily|Sun) \d\d:\d\d/g, getPostponedCalendar()))
}
