/** Configuration of a postgres-logical source. */
import { z } from 'zod'
import { buildSchedulesSchema } from '../../config/schema/source-common.ts'
import { postgresSourceFields } from '../../postgres/config.ts'

/** Schema of a source with `driver: postgres-logical`. */
export const logicalSource = z.strictObject({
  driver: z.literal('postgres-logical'),
  ...postgresSourceFields,
  schedules: buildSchedulesSchema('logical'),
  schemas: z.array(z.string()).optional().describe('back up only these, as patterns of pg_dump'),
  tables: z.array(z.string()).optional().describe('back up only these, as patterns of pg_dump'),
  excludeTables: z.array(z.string()).optional().describe('leave these out, as patterns of pg_dump'),
  ignoreDatabases: z.array(z.string()).optional().describe('other databases of this server that need no backup; doctor names the rest'),
  parts: z
    .array(z.enum(['database', 'globals', 'schema', 'data', 'plain']))
    .default(['database', 'globals'])
    .describe('what to back up, all from the same moment'),
  rolePasswords: z
    .boolean()
    .default(true)
    .describe('back up the passwords of roles; only a superuser may read them. Without them, set passwords anew after a total loss'),
  format: z.enum(['custom', 'directory']).default('custom').describe('directory: dump in parallel, for large databases'),
  jobs: z.number().int().min(1).max(32).default(2).describe('how many jobs a directory dump and a restore use'),
  compressionLevel: z.number().int().min(1).max(19).default(3).describe('compression level of zstd'),
})
/** A parsed postgres-logical source, with defaults applied. */
export type LogicalSourceConfig = z.infer<typeof logicalSource>
