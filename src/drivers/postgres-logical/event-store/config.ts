/**
 * Configuration of an event store source: the event log, its outbox and watermarks, and the lenses (schemas that projectors build from the
 * log).
 */
import { z } from 'zod'
import { checkNameSchema, buildSchedulesSchema, buildVerifySchema } from '../../../config/schema/source-common.ts'
import { command, duration, name } from '../../../config/schema/values.ts'
import type { WithPrograms } from '../../../postgres/programs.ts'
import { type LogicalSourceConfig, logicalSource } from '../config.ts'
import { postgresSourceFields } from '../../../postgres/config.ts'

const IDENTIFIER = '[a-z_][a-z0-9_]*'
const identifier = z.string().regex(new RegExp(`^${IDENTIFIER}$`), 'use lower case letters, digits and "_", like global_seq')
const table = z
  .string()
  .regex(new RegExp(`^${IDENTIFIER}\\.${IDENTIFIER}$`), 'write a table with its schema, in lower case letters, like event_core.event_log')

const events = z.strictObject({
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
      sequence: identifier.default('last_processed_seq').describe('column with the last event that it has processed'),
    })
    .prefault({}),
})
export type EventsConfig = z.infer<typeof events>

const lens = z.strictObject({
  projector: z.string().min(1).describe('name of its projector in the watermarks'),
  projection: name.optional().describe('projection that rebuilds it'),
})

export const PARTS = ['database', 'globals', 'plain', 'schema', 'eventlog', 'watermarks', 'lenses'] as const

/** Schema of a source with `driver: postgres-events`. */
export const eventsSource = z.strictObject({
  driver: z.literal('postgres-events'),
  ...postgresSourceFields,
  schedules: buildSchedulesSchema('scheduled'),
  ignoreDatabases: logicalSource.shape.ignoreDatabases,
  rolePasswords: logicalSource.shape.rolePasswords,
  verify: buildVerifySchema(
    z.union([
      z.strictObject({
        name: checkNameSchema,
        sql: z.string().describe('query on the restored database that returns true if all is well'),
      }),
      z.strictObject({
        name: checkNameSchema,
        run: command.describe('command with exit code 0 if all is well; PG* and DATABASE_URL point to the restored database'),
      }),
    ]),
  ),
  events: events.prefault({}),
  lenses: z
    .record(identifier, lens)
    .default(Object.fromEntries(['rel', 'sem', 'graph', 'emo'].map((projector) => [`lens_${projector}`, { projector }])))
    .describe('schemas that projectors fill. Each is a part of its own, which can be restored alone'),
  parts: z
    .array(z.enum(PARTS))
    .default([...PARTS])
    .describe('what to back up, all from the same moment'),
  baseline: z
    .strictObject({
      run: command.default(['make', 'baseline']),
      in: z.string().min(1).describe('folder to run it in'),
      timeout: duration.default('1h'),
    })
    .optional()
    .describe('command that checks whether a replay gives the same result: exit code 0 for yes. It runs on every restored copy'),
  jobs: z.number().int().min(1).max(32).default(2).describe('how many jobs a restore uses'),
  compressionLevel: z.number().int().min(1).max(19).default(3).describe('compression level of zstd'),
})
export type EventsSourceConfig = z.infer<typeof eventsSource>
export type ResolvedEventsConfig = WithPrograms<EventsSourceConfig>

/** Returns the equivalent postgres-logical configuration. That driver handles everything that is not specific to events. */
export function toLogicalConfig<C extends EventsSourceConfig>(config: C): LogicalSourceConfig & Pick<C, 'binDir'> {
  const { events: _events, lenses: _lenses, baseline: _baseline, parts, verify, ...shared } = config
  const kept = ['database', 'globals', 'plain', 'schema'] as const
  return {
    ...shared,
    driver: 'postgres-logical',
    schedules: {},
    verify: { ...verify, checks: [] },
    parts: kept.filter((part) => parts.includes(part)),
    format: 'custom',
  }
}
