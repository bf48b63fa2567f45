/**
 * Configuration of an event store source: the event log, its outbox and watermarks, and the lenses (schemas that projectors build from the
 * log).
 */
import { z } from 'zod'
import { command, duration, name } from '../../../config/schema/values.ts'

const IDENTIFIER = '[a-z_][a-z0-9_]*'
const identifier = z.string().regex(new RegExp(`^${IDENTIFIER}$`), 'use lower case letters, digits and "_", like global_seq')
const table = z
  .string()
  .regex(new RegExp(`^${IDENTIFIER}\\.${IDENTIFIER}$`), 'write a table with its schema, in lower case letters, like event_core.event_log')

const lens = z.strictObject({
  projector: z.string().min(1).describe('name of its projector in the watermarks'),
  projection: name.optional().describe('projection that rebuilds it'),
})

/** Schema of the section `events` of a postgres-logical source. */
export const eventsSchema = z.strictObject({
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
  lenses: z
    .record(identifier, lens)
    .default(Object.fromEntries(['rel', 'sem', 'graph', 'emo'].map((projector) => [`lens_${projector}`, { projector }])))
    .describe('schemas that projectors fill. Each is a separate part, which can be restored alone'),
  baseline: z
    .strictObject({
      run: command.default(['make', 'baseline']),
      in: z.string().min(1).describe('folder to run it in'),
      timeout: duration.default('1h'),
    })
    .optional()
    .describe('command that exits with 0 if a replay gives the same result. It runs on every restored database'),
})
export type EventsConfig = z.infer<typeof eventsSchema>
