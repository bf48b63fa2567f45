/** Schemas of the settings that all sources have, regardless of driver: repository, replicas, schedules, retention and verification. */
import { z } from 'zod'
import { POINT_KINDS } from '../../core/ids.ts'
import { name } from './values.ts'

const replicaSchedule = z.strictObject({
  calendar: z.string().describe('days and time, like "Sun 04:00"'),
  timezone: z
    .string()
    .default('UTC')
    .describe('time zone of the calendar, like Europe/Berlin. A time that a clock change leaves out or repeats is moved by an hour'),
})

const replicaTarget = z.union([
  name,
  z.strictObject({
    to: name.describe('repository for the copies'),
    kinds: z.array(z.enum(POINT_KINDS)).min(1).optional().describe('copy only backups of these kinds; by default all except pre_restore'),
    newest: z.number().int().positive().optional().describe('copy only so many of the newest'),
    schedule: replicaSchedule.optional().describe('when to copy; by default right after each backup'),
    log: z.boolean().default(true).describe('also copy the log that the source archives with wal-push, for recovery to a point in time'),
    verify: z.enum(['list', 'read']).default('read').describe('how to verify each copy'),
  }),
])

export const replicaTargets = z
  .array(replicaTarget)
  .default([])
  .describe('repositories that get copies of the backups. For their retention see retention.repositories')
