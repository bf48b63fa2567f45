/** The configuration of a SQLite source. */
import { z } from 'zod'
import { buildSchedulesSchema, buildVerifySchema, commonSourceFields } from '../../driver-kit/source-config.ts'
import { duration, verbatim } from '../../util/settings/values.ts'
import { describeDriver } from '../../driver-kit/description.ts'

/** A user-defined check in `verify.checks`. */
export const sqlCheckSchema = z.strictObject({
  name: z.string().describe('name of the check in reports'),
  sql: z.string().describe('read-only query that returns one value'),
  expect: z.union([z.string(), z.number()]).describe('expected value, compared as text; a true condition is 1'),
})

/** The schema of a source with `driver: sqlite`. */
export const sqliteSource = z.strictObject({
  driver: z.literal('sqlite'),
  ...commonSourceFields,
  path: verbatim.startsWith('/', 'write an absolute path').describe('absolute path of the database file'),
  busyTimeout: duration.default('30s').describe('how long to wait for a lock that another connection holds'),
  maxWriterPause: duration.default('3s').describe('rollback-journal mode: how long a backup may block writers'),
  copyTimeout: duration
    .default('10m')
    .describe('rollback-journal mode: time limit of the incremental copy that follows maxWriterPause'),
  schedules: buildSchedulesSchema('scheduled'),
  verify: buildVerifySchema(sqlCheckSchema),
})

/** The validated configuration of a SQLite source, with defaults applied. */
export type SqliteConfig = z.infer<typeof sqliteSource>

/** The entry of this driver in the registry. */
export const sqlite = describeDriver(sqliteSource, 'native', ({ path }) => ({ path }))
