/** Schemas of retention rules: general, per kind of recovery point, per repository and per schedule. */
import { z } from 'zod'
import { POINT_KINDS } from '../core/points/ids.ts'
import { duration, name } from '../util/settings/values.ts'

const periodCount = (period: string) =>
  z.number().int().nonnegative().default(0).describe(`number of ${period} for which the newest recovery point is kept`)
const keepWithin = duration.optional().describe('keep all recovery points newer than this, like 30d')
const periods = {
  hourly: periodCount('hours'),
  daily: periodCount('days'),
  weekly: periodCount('weeks (from Monday)'),
  monthly: periodCount('months'),
  yearly: periodCount('years'),
}

const rulesOfKind = z
  .strictObject({
    keepLast: z.number().int().nonnegative().default(0).describe('number of newest recovery points to keep'),
    keepWithin,
    ...periods,
  })
  .refine(
    ({ keepWithin: within, ...counts }) => within !== undefined || Object.values(counts).some((count) => count > 0),
    'keeps no recovery point: set at least one of keepLast, keepWithin, hourly, daily, weekly, monthly, yearly',
  )

// Safety backups (`pre_restore`) have a fixed retention period: see `SAFETY_BACKUP_DAYS`.
const kinds = z
  .partialRecord(z.enum(POINT_KINDS).exclude(['pre_restore', 'recovered']), rulesOfKind)
  .default({})
  .describe('rules per kind of backup, which replace the general rules for that kind')

/**
 * The default number of newest recovery points to keep (`keepLast`). The default is applied after parsing, so that
 * reports can distinguish it from a configured value.
 */
export const DEFAULT_KEEP_LAST = 7

const keepLast = z
  .number()
  .int()
  .positive()
  .optional()
  .meta({ default: DEFAULT_KEEP_LAST })
  .describe(
    'number of newest recovery points to keep, and of days for which the newest is kept; in addition to the other rules',
  )
const rules = { keepLast, keepWithin, ...periods, kinds }

/**
 * The schema of a source's `retention` setting. The schema has no default value; callers add one with `.prefault({})`.
 */
export const retention = z.strictObject({
  ...rules,
  repositories: z
    .record(name, z.strictObject(rules))
    .default({})
    .describe('rules per repository, which replace all other rules in that repository'),
})

const optionalPeriodCount = (period: string) =>
  z.number().int().positive().optional().describe(`number of ${period} for which the newest recovery point is kept`)

/**
 * The retention rules that a backup schedule can have. A schedule creates one kind of backup. If the schedule sets any
 * of these rules, the source's general retention rules no longer apply to that kind.
 */
export const scheduleRules = {
  keepWithin: duration
    .optional()
    .describe(
      'how long to keep the backups of this schedule. This key and the next six replace the general rules for them',
    ),
  keepLast: z.number().int().positive().optional().describe('number of newest recovery points to keep'),
  hourly: optionalPeriodCount('hours'),
  daily: optionalPeriodCount('days'),
  weekly: optionalPeriodCount('weeks'),
  monthly: optionalPeriodCount('months'),
  yearly: optionalPeriodCount('years'),
}
/** The names of the retention settings that a backup schedule can have in the configuration. */
export const SCHEDULE_RULES = Object.keys(scheduleRules) as (keyof typeof scheduleRules)[]
