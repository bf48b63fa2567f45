/** Schemas of backup windows, bandwidth limits and the concurrency limit of uploads. */
import { z } from 'zod'
import { size } from './values.ts'

const span = z.string().describe('days and times, like "Mon-Fri 22:00-06:00" or "daily 20:00-24:00"')
const timezone = z.string().default('UTC').describe('time zone of the windows, like Europe/Berlin')

export const windowsSchema = z
  .strictObject({
    open: z.array(span).default([]).describe('scheduled backups start only in these windows; by default at any time'),
    closed: z.array(z.string()).default([]).describe('dates without scheduled backups, like "2026-12-24" or "2026-12-24 to 2026-12-26"'),
    finish: z.boolean().default(false).describe('stop a backup that has not finished when its window closes'),
    timezone,
  })
  .describe('when scheduled backups may run. Backups by hand, and before a restore or a migration, always run at once')
export type WindowsConfig = z.infer<typeof windowsSchema>

export const bandwidthSchema = z.strictObject({
  limit: size.optional().describe('limit of all uploads of one worker, in bytes per second, like 50MB'),
  at: z
    .array(z.strictObject({ window: span, limit: size }))
    .default([])
    .describe('other limits at certain times; the first that matches applies'),
  timezone,
})
/** Upload limits of a repository, in bytes per second and per worker. */
export type BandwidthConfig = z.infer<typeof bandwidthSchema>

export const concurrentBackups = z
  .number()
  .int()
  .min(1)
  .max(64)
  .optional()
  .describe('how many backups one worker may upload at once; others wait')
