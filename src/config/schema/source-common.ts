/** Schemas of the settings that all sources have, regardless of driver: repository, replicas, schedules, retention and verification. */
import { z } from 'zod'
import { POINT_KINDS } from '../../core/ids.ts'
import { windowsSchema } from './limits.ts'
import { retention, scheduleRules } from './retention.ts'
import { command, duration, name, size, taskHost } from './values.ts'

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
    log: z.boolean().default(true).describe('also copy the log that the source archives with wal push, for recovery to a point in time'),
    verify: z.enum(['list', 'read']).default('read').describe('how to verify each copy'),
  }),
])

const replicaTargets = z
  .array(replicaTarget)
  .default([])
  .describe('repositories that get copies of the backups. For their retention see retention.repositories')

const schedule = z.strictObject({
  calendar: z.string().describe('days and time, like "Sun 02:00", "Mon-Sat 02:00", "daily 03:30", "hourly"'),
  timezone: z
    .string()
    .default('UTC')
    .describe('time zone of the calendar, like Europe/Berlin. A time that a clock change leaves out or repeats is moved by an hour'),
  ...scheduleRules,
})

/** Builds the schema of `schedules`. The valid keys are the given names, `retention` and `verify`. */
export const buildSchedulesSchema = <const K extends string>(...kinds: K[]) =>
  z.partialRecord(z.enum([...kinds, 'retention', 'verify']), schedule).default({})

/** Builds the schema of `verify`: the verification calendars, and user-defined checks in the driver's own format. */
export const buildVerifySchema = <C extends z.ZodType>(check: C) =>
  z
    .strictObject({
      read: z.string().optional().describe('when to verify by reading all data, like weekly'),
      restore: z.string().optional().describe('when to verify by restoring, like weekly'),
      checks: z.array(check).default([]).describe('your own checks of the restored data'),
    })
    .prefault({})

/** The optional `name` of a user-defined check, which reports show. */
export const checkNameSchema = z.string().optional().describe('name of the check in reports')

const migration = z.strictObject({
  run: command.describe('command that migrates the schema; {schemaVersion} is the version from --to'),
  check: command.optional().describe('command that checks the result: exit code 0 if all is well'),
})

/** Default of `stallTimeout`, unless a driver sets its own. */
export const DEFAULT_STALL_TIMEOUT = '15m'

/** Builds the schema of `stallTimeout`, the timeout of the progress watchdog, with the given default. */
export const buildStallTimeoutSchema = (fallback: string) =>
  duration
    .regex(/^0*[1-9]/, 'write a duration above zero, like 15m')
    .default(fallback)
    .describe('a step of a backup, verification, copy or restore fails if it makes no progress for this long')

/** The fields that every driver spreads into its source schema. */
export const commonSourceFields = {
  host: taskHost.optional(),
  repository: name.describe('repository for its backups'),
  ownedBy: z.string().optional().describe('owner to name in messages, like "Shop team, shop@example.com"'),
  ping: z
    .string()
    .optional()
    .describe('address to call after each backup, like that of Healthchecks; also with /start and /fail. May be a secret reference'),
  replicas: replicaTargets,
  retention: retention.prefault({}),
  shrinkThreshold: z
    .string()
    .regex(/^([1-9][0-9]?%|off)$/, 'must be a percentage from 1% to 99%, or off')
    .default('50%')
    .describe(
      'a larger loss of rows, keys, files or bytes is an incident and holds an earlier backup; like 90%, or off for a cache or queue',
    ),
  freshness: duration.optional().describe('holdfast status warns if the newest backup is older, like 25h'),
  objectives: z
    .strictObject({
      rpo: duration
        .optional()
        .describe('how much you may lose, like 15m; counted from the newest verified backup, or from the end of the archived log after it'),
      rto: duration.optional().describe('how long a restore may take, like 1h; compared with the last verified one'),
    })
    .optional(),
  autoVerify: z.boolean().default(false).describe('verify every backup right away, by a full comparison with the source'),
  sizeLimit: size.optional().describe('holdfast point stats warns if all backups together are larger, like 100GB'),
  stallTimeout: buildStallTimeoutSchema(DEFAULT_STALL_TIMEOUT),
  windows: windowsSchema.optional(),
  applications: z.array(name).default([]).describe('applications to stop, in this order, during a restore in place'),
  projections: z.array(name).default([]).describe('projections to rebuild after a restore in place'),
  migrations: z
    .record(name, migration)
    .default({})
    .describe('migrations for `holdfast migrate`, each with a name; they run on the host of the source'),
  scratchDir: z.string().optional().describe('folder for temporary restored instances; by default the temporary folder of the system'),
}
