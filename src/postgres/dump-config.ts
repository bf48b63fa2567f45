/** Configuration of a postgres-logical source. */
import { z } from 'zod'
import { buildSchedulesSchema, buildVerifySchema, checkNameSchema } from '../driver-kit/source-config.ts'
import { command, duration, name, verbatim } from '../util/settings/values.ts'
import { postgresSourceFields } from './config.ts'
import { standbyStepsSchema } from '../applications/plan-steps-config.ts'

const IDENTIFIER = '[a-z_][a-z0-9_]*'
const identifier = z
  .string()
  .regex(new RegExp(`^${IDENTIFIER}$`), 'use lower case letters, digits and "_", like global_seq')
const table = z
  .string()
  .regex(
    new RegExp(`^${IDENTIFIER}\\.${IDENTIFIER}$`),
    'write a table with its schema, in lower case letters, like event_core.event_log',
  )

const NAME_PATTERN = '[A-Za-z0-9_*-]+'
const schemaPattern = z
  .string()
  .regex(new RegExp(`^${NAME_PATTERN}$`), 'use letters, digits, "_", "-" and "*", like g_*')
const tablePattern = z
  .string()
  .regex(
    new RegExp(`^${NAME_PATTERN}\\.${NAME_PATTERN}$`),
    'write a table with its schema, like public.search_index or public.cache_*',
  )
const projector = z.string().min(1)

const lens = z.strictObject({
  projector: z
    .union([projector, z.array(projector).min(1)])
    .describe('name of each projector that fills the lens, as in the watermarks table'),
  schemas: z
    .array(schemaPattern)
    .min(1)
    .optional()
    .describe("the lens's schemas and AGE graphs, with * for any text; by default its own name"),
  tables: z.array(tablePattern).min(1).optional().describe("the lens's tables in other schemas, with * for any text"),
  projection: z
    .union([name, z.array(name)])
    .optional()
    .describe('projections that rebuild the lens'),
})

/**
 * The configuration schema of the `events` section, which names the tables of an event-sourced database. A projector is
 * a consumer that derives data from the event log. `watermarks` is the table with each projector's last processed
 * event, and `lenses` lists the schemas and tables that hold the derived data.
 */
const eventsSchema = z.strictObject({
  table: table.default('event_core.event_log'),
  sequence: identifier.default('global_seq').describe('column with the number of each event'),
  outbox: z
    .strictObject({
      table: table.default('event_core.outbox'),
      sequence: identifier.default('global_seq').describe('column with the number of the event'),
    })
    .prefault({}),
  watermarks: z
    .strictObject({
      table: table.default('event_core.projector_watermarks'),
      projector: identifier.default('projector_name').describe('column with the name of the projector'),
      sequence: identifier
        .default('last_processed_seq')
        .describe('column with the last event number that the projector has processed'),
    })
    .prefault({}),
  lenses: z
    .record(identifier, lens)
    .default({})
    .describe('data that projectors derive. Each is a separate part, which can be restored alone'),
  otherTables: z
    .array(tablePattern)
    .default([])
    .describe(
      'tables that are not derived from events, with * for any text. A restore warns about any others that no lens covers',
    ),
  baseline: z
    .strictObject({
      run: command.default(['make', 'baseline']),
      cwd: verbatim.min(1).describe('working directory of the command'),
      timeout: duration.default('1h'),
    })
    .optional()
    .describe('command that exits with 0 if a replay gives the same result. It runs on every restored database'),
})
export type EventsConfig = z.infer<typeof eventsSchema>

const DUMP_PARTS = ['database', 'globals'] as const
const EVENT_PARTS = ['eventlog', 'watermarks', 'lenses'] as const

/**
 * Schema of a user-defined verification check, which has either a query or a command. The schema is one object instead
 * of a union, so that a misspelled key gets a suggestion.
 */
const userCheck = z
  .strictObject({
    name: checkNameSchema,
    sql: z.string().optional().describe('query on the restored database that returns true if the check passes'),
    run: command
      .optional()
      .describe(
        'alternative to sql for event stores: a command that exits with 0 on success; PG* and DATABASE_URL name the restored database',
      ),
  })
  .refine(({ sql, run }) => (sql === undefined) !== (run === undefined), {
    path: ['sql'],
    message: 'a check needs either sql or run',
    when: ({ value }) => typeof value === 'object' && value !== null,
  })

const warmStandbySchema = z.strictObject({
  server: name.describe('entry of servers that has the standby'),
  database: verbatim
    .refine((value) => value !== '' && Buffer.byteLength(value) <= 63, 'write a name of 1 to 63 bytes')
    .optional()
    .describe("name that the promotion gives to the database; by default that of the source's database"),
  skipUnrestorable: z
    .boolean()
    .default(false)
    .describe('keep a standby even if its server rejects objects, such as an extension'),
  steps: standbyStepsSchema,
})
export type WarmStandbyConfig = z.infer<typeof warmStandbySchema>

const logicalFields = {
  ...postgresSourceFields,
  verify: buildVerifySchema(userCheck),
  schedules: buildSchedulesSchema('logical'),
  schemas: z.array(z.string()).optional().describe('back up only these schemas, as pg_dump patterns'),
  tables: z
    .array(z.string())
    .optional()
    .describe('back up only these tables and their partitions, as pg_dump patterns'),
  excludeTables: z
    .array(z.string())
    .optional()
    .describe('exclude these tables and their partitions, as pg_dump patterns'),
  acceptOmissions: z
    .array(z.string())
    .optional()
    .describe(
      'names of objects that a backup may lack without being degraded, as its warning prints them; * matches any text',
    ),
  ignoreDatabases: z
    .array(z.string())
    .optional()
    .describe('databases on this server that need no backup, or only a partial one; the status names any others'),
  parts: z
    .array(z.enum([...DUMP_PARTS, ...EVENT_PARTS]))
    .optional()
    .describe('parts to back up, including database; by default database and globals, or with events all parts'),
  rolePasswords: z
    .boolean()
    .default(true)
    .describe('back up role passwords, which requires a superuser. Otherwise you must reset them after a total loss'),
  jobs: z
    .number()
    .int()
    .min(1)
    .max(32)
    .default(2)
    .describe('number of tables to read or load at once in a backup, a verification or a warm standby'),
  skipPages: z
    .boolean()
    .optional()
    .describe(
      "whether a delta reads only the pages that have changed. By default it does, except in other roles' tables if the login is a superuser",
    ),
  compressionLevel: z.number().int().min(1).max(19).default(2).describe('zstd compression level'),
  walSource: name
    .optional()
    .describe('the postgres-physical source that has the WAL of this database. Restores can then go to any moment'),
  warmStandby: warmStandbySchema
    .optional()
    .describe('keeps a database on another server equal to the newest backup, ready to be promoted'),
  events: eventsSchema
    .optional()
    .describe('treats the source as an event store, which can be restored up to an event or one lens at a time'),
}
type LogicalSettings = z.infer<z.ZodObject<typeof logicalFields>>

/** The same fields without their defaults, which would replace the settings of the server source. */
const overrideFields = Object.entries(logicalFields).map(([key, field]) => {
  const inner: z.ZodType = field instanceof z.ZodDefault || field instanceof z.ZodPrefault ? field.unwrap() : field
  return [key, inner.optional()]
})
const overridesSchema = z.strictObject(Object.fromEntries(overrideFields)) as z.ZodType as z.ZodType<
  Partial<LogicalSettings>
>

const allDatabasesSchema = z.strictObject({
  exclude: z.array(verbatim).default([]).describe('databases that need no backup; * matches any text'),
  settings: z
    .record(z.string(), overridesSchema)
    .default({})
    .describe(
      'settings of single databases, by database name. Each replaces the whole setting of the source with the same key',
    ),
})

/** Schema of a source with `driver: postgres-logical`. */
export const logicalSource = z
  .strictObject({
    driver: z.literal('postgres-logical'),
    ...logicalFields,
    allDatabases: allDatabasesSchema
      .optional()
      .describe(
        'makes each present and future database of the server a source with these settings; write {} to exclude none',
      ),
  })
  .superRefine((source, context) => {
    const refuseAt = (path: string[]) => (key: string, message: string) =>
      context.addIssue({ code: 'custom', path: [...path, key], message })
    checkParts(source, refuseAt([]))
    if (source.allDatabases && source.warmStandby?.database)
      refuseAt(['warmStandby'])('database', 'move it to allDatabases.settings: each database needs a name of its own')
    for (const [database, overrides] of Object.entries(source.allDatabases?.settings ?? {}))
      checkParts({ ...source, ...overrides }, refuseAt(['allDatabases', 'settings', database]))
  })

/** Calls `refuse` for each setting that contradicts the parts or the `events` section of a source. */
function checkParts(source: LogicalSettings, refuse: (key: string, message: string) => void): void {
  if (source.parts?.includes('database') === false)
    refuse('parts', 'add "database": no other part can be restored without it')
  if (source.events) {
    if (source.warmStandby) refuse('warmStandby', 'remove it: an event store cannot have a warm standby')
    for (const key of ['schemas', 'tables', 'excludeTables'] as const)
      if (source[key]) refuse(key, 'remove it: an event store is always backed up as a whole')
    return
  }
  for (const part of EVENT_PARTS)
    if (source.parts?.includes(part)) refuse('parts', `"${part}" requires an "events" section`)
  if (source.verify.checks.some((check) => 'run' in check))
    refuse('verify', 'a check with "run" requires an "events" section')
}

/**
 * A parsed postgres-logical source, with defaults applied. The fields that are added here are not in the configuration
 * schema, and only tests set them.
 */
export type LogicalSourceConfig = z.infer<typeof logicalSource> & {
  /** How long to wait for a locked table. Defaults to 60 seconds. */
  lockWaitMs?: number
  /**
   * How long a backup waits for open transactions that may still add rows to the event log table. Defaults to 5
   * seconds.
   */
  settleMs?: number
  splitSizes?: SplitSizes
  /** The minimum size in bytes of a table that an additional pg_dump process reads. Defaults to 32 MiB. */
  minParallelBytes?: number
}

/** Configuration of an event store, which is a postgres-logical source with an `events` section. */
export type EventStoreConfig = LogicalSourceConfig & { events: EventsConfig }

/** Thresholds in bytes for splitting a pg_dump archive into repository objects. */
export interface SplitSizes {
  /** Minimum size in bytes at which a table is stored in its own repository objects. */
  own: number
  /** Size in bytes, before compression, after which a large table continues in the next repository object. */
  object: number
}

export const getSplitSizes = ({ splitSizes }: Pick<LogicalSourceConfig, 'splitSizes'>): SplitSizes =>
  splitSizes ?? { own: 4 * 1024 ** 2, object: 64 * 1024 ** 2 }

type PartName = (typeof DUMP_PARTS | typeof EVENT_PARTS)[number]

/**
 * Returns the parts that a backup of the source contains, such as `database` and `globals`. Uses the defaults if none
 * are configured.
 */
export function listParts({ parts, events }: LogicalSourceConfig): PartName[] {
  return parts ?? [...DUMP_PARTS, ...(events ? EVENT_PARTS : [])]
}
