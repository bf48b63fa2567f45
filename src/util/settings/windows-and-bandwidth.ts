/** Schemas of backup windows, bandwidth limits and the concurrency limit of uploads. */
import { z } from 'zod'
import { size } from './values.ts'

const span = z.string().describe('days and times, like "Mon-Fri 22:00-06:00" or "daily 20:00-24:00"')
const timezone = z.string().default('UTC').describe('time zone of the windows, like Europe/Berlin')

export const windowsSchema = z
  .strictObject({
    open: z.array(span).default([]).describe('scheduled backups start only in these windows; by default at any time'),
    closed: z
      .array(z.string())
      .default([])
      .describe('dates without scheduled backups, like "2026-12-24" or "2026-12-24 to 2026-12-26"'),
    cancelOnClose: z.boolean().default(false).describe('cancel a backup that is still running when its window closes'),
    timezone,
  })
  .describe(
    'when scheduled backups may run. Manual backups and backups before a restore or migration always start immediately',
  )

export const bandwidthSchema = z.strictObject({
  limit: size.optional().describe('total upload bandwidth per worker, in bytes per second, like 50MB'),
  at: z
    .array(z.strictObject({ window: span, limit: size }))
    .default([])
    .describe('limits for specific time windows; the first match applies'),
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
  .describe('maximum number of concurrent backup uploads per worker')
