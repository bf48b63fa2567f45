/**
 * Schemas of the settings that all sources have, regardless of driver: repository, replicas, schedules, retention and
 * verification.
 */
import { z } from 'zod'
import { POINT_KINDS } from '../core/points/ids.ts'
import { windowsSchema } from '../util/settings/windows-and-bandwidth.ts'
import { retention, scheduleRules } from './retention-config.ts'
import {
  command,
  credential,
  duration,
  localPath,
  name,
  programConfig,
  size,
  taskHost,
} from '../util/settings/values.ts'
import { withKind } from '../util/settings/setting-kinds.ts'

const timezone = z
  .string()
  .default('UTC')
  .describe(
    'time zone of the calendar, like Europe/Berlin. A time that daylight saving skips or repeats is shifted by an hour',
  )

const replicaSchedule = z.strictObject({ calendar: z.string().describe('days and time, like "Sun 04:00"'), timezone })

const replicaTarget = z.union([
  name,
  z.strictObject({
    to: name.describe('name of the replica repository'),
    kinds: z
      .array(z.enum(POINT_KINDS))
      .min(1)
      .optional()
      .describe('replicate only these kinds of backups; by default all except pre_restore and recovered'),
    newest: z.number().int().positive().optional().describe('replicate only this number of the newest recovery points'),
    schedule: replicaSchedule.optional().describe('when to replicate; by default after each backup'),
    wal: z
      .boolean()
      .default(true)
      .describe('also replicate the WAL archived with holdfast wal push, for point-in-time recovery'),
    pgbackrestConfig: programConfig
      .optional()
      .describe(
        'for a source that uses pgBackRest: path of a second configuration file, whose repo1 is in the site of this replica',
      ),
    verify: z.enum(['list', 'read']).default('read').describe('verification depth for each replica'),
  }),
])

const replicaTargets = z
  .array(replicaTarget)
  .default([])
  .describe('replica repositories of the source. For their retention see retention.repositories')

const schedule = z.strictObject({
  calendar: z
    .string()
    .describe('days and time, like "Sun 02:00", "Mon-Sat 02:00", "hourly", or the cron line "0 2 * * 0"'),
  timezone,
  ...scheduleRules,
})

/**
 * Builds the schema of a source's `schedules` setting, a map from job name to schedule. The allowed names are the
 * driver's own jobs in `kinds`, such as `full`, plus `retention` and `verify`.
 */
export const buildSchedulesSchema = <const K extends string>(...kinds: K[]) =>
  z.partialRecord(z.enum([...kinds, 'retention', 'verify']), schedule).default({})

/** Builds the schema of `verify`: the verification calendars, and user-defined checks in the driver's own format. */
export const buildVerifySchema = <C extends z.ZodType>(check: C) =>
  z
    .strictObject({
      read: z.string().optional().describe('when to verify by reading all data, like weekly'),
      restore: z.string().optional().describe('when to verify by restoring, like weekly'),
      checks: withKind('verbatim', z.array(check)).default([]).describe('custom checks of the restored data'),
    })
    .prefault({})

/**
 * Builds the schema of `restore`, for a driver that logs in to a server. `example` shows the driver's login settings as
 * `name=value`.
 */
export const buildRestoreSchema = (example: string) =>
  z
    .strictObject({
      connection: credential.describe(`privileged login that only restores into the live system use, like ${example}`),
    })
    .optional()

/** The optional `name` of a user-defined check, which reports show. */
export const checkNameSchema = z.string().optional().describe('name of the check in reports')

const migration = z.strictObject({
  run: command.describe('command that migrates the schema; {schemaVersion} is the version from --to'),
  check: command.optional().describe('command that checks the migration and exits with 0 on success'),
})

/** The default time without progress after which a step fails (`stallTimeout`). A driver may set its own default. */
export const DEFAULT_STALL_TIMEOUT = '15m'

/**
 * Builds the schema of `stallTimeout`, the time without progress after which a step fails. `fallback` is the default
 * value.
 */
export const buildStallTimeoutSchema = (fallback: string) =>
  duration
    .regex(/^0*[1-9]/, 'write a duration above zero, like 15m')
    .default(fallback)
    .describe('a step of a backup, verification, replication or restore fails if it makes no progress for this long')

/** The default time after which a restored instance is removed (`instanceExpiry`). */
export const DEFAULT_INSTANCE_EXPIRY = '24h'

const deltas = z
  .strictObject({
    enabled: z.boolean().default(true).describe('false makes every backup a full backup'),
    fullEvery: duration.default('7d').describe('age of the last full backup at which the next one is taken'),
    maxSize: z
      .string()
      .regex(/^([1-9][0-9]?|100)%$/, 'must be a percentage from 1% to 100%')
      .default('50%')
      .describe(
        'stored size of a delta or a chain of deltas, relative to the full backup, that causes a new full backup',
      ),
  })
  .prefault({})
  .describe('store only the changes since the last full backup, if the driver supports it')

/** The `freshness` setting. Read it with `getMaxBackupAge`. */
export const freshnessSchema = z
  .string()
  .regex(/^(\d+[smhd]|off)$/, 'write a duration as a number and s, m, h or d, like 15m, or off')
  .describe(
    'maximum age of the data in the newest backup before holdfast status warns, like 25h; off for a source that needs no regular backups',
  )

/** Returns the `freshness` of a source as a duration, or undefined if it has no limit. */
export const getMaxBackupAge = ({ freshness }: { freshness?: string }): string | undefined =>
  freshness === 'off' ? undefined : freshness

/** The settings that all sources share. Every driver includes them in its source schema. */
export const commonSourceFields = {
  host: taskHost.optional(),
  repository: name.describe('repository that stores the backups'),
  awaitingRecovery: z
    .boolean()
    .optional()
    .describe('set by holdfast recover until the data is back; suspends all schedules of the source'),
  ownedBy: z.string().optional().describe('owner shown in notifications, like "Shop team, shop@example.com"'),
  ping: withKind('address', z.string())
    .optional()
    .describe(
      'URL to ping after each backup, in the style of Healthchecks, including /start and /fail. May be a secret reference',
    ),
  replicas: replicaTargets,
  retention: retention.prefault({}),
  deltas,
  shrinkThreshold: z
    .string()
    .regex(/^([1-9][0-9]?%|off)$/, 'must be a percentage from 1% to 99%, or off')
    .default('50%')
    .describe(
      'a larger drop in rows, keys, files or bytes raises an incident and holds an earlier backup; like 90%, or off for a cache',
    ),
  freshness: freshnessSchema.optional(),
  objectives: z
    .strictObject({
      rpo: duration
        .optional()
        .describe(
          'recovery point objective, like 15m; measured from the newest verified backup, or from the end of the WAL after it',
        ),
      rto: duration
        .optional()
        .describe('recovery time objective, like 1h; compared with the duration of the last test restore'),
    })
    .optional(),
  autoVerify: z
    .boolean()
    .default(false)
    .describe('verify each backup immediately, by a full comparison with the source'),
  sizeLimit: size
    .optional()
    .describe('total size of all backups above which holdfast point list --stats warns, like 100GB'),
  stallTimeout: buildStallTimeoutSchema(DEFAULT_STALL_TIMEOUT),
  windows: windowsSchema.optional(),
  applications: z.array(name).default([]).describe('applications to stop, in this order, during a restore in place'),
  projections: z.array(name).default([]).describe('projections to rebuild after a restore in place'),
  migrations: z
    .record(name, migration)
    .default({})
    .describe('named migrations for `holdfast migrate`, which run on the host of the source'),
  instanceExpiry: z
    .string()
    .regex(/^([1-9]\d{0,5}[smhd]|never)$/, 'write a duration above zero, like 24h, or never')
    .optional()
    .describe(
      `time after which a restored instance is removed unless it is kept, or never; by default ${DEFAULT_INSTANCE_EXPIRY} for PostgreSQL and for instances without a server, and otherwise never`,
    ),
  scratchDir: localPath
    .optional()
    .describe("folder for temporary restored instances; by default the system's temporary folder"),
}
