/** Configuration schema of the postgres-physical driver. */
import { z } from 'zod'
import { buildSchedulesSchema } from '../../config/schema/source-common.ts'
import { command, duration, name, taskHost } from '../../config/schema/values.ts'
import { postgresSourceFields } from '../../postgres/config.ts'

/** Configuration fields shared by all drivers that back up a whole PostgreSQL cluster. */
export const clusterConfigFields = {
  dataDir: z
    .string()
    .regex(/^\/.*[^/]$/, 'write the full path, like /var/lib/postgresql/15/main')
    .optional()
    .describe('data directory on that host. Needed to restore in place'),
  service: z
    .strictObject({
      stop: command.describe('stops the server; does nothing if it does not run'),
      start: command.describe('starts the server; does nothing if it runs'),
    })
    .optional()
    .describe('how a restore in place stops and starts the server. Without it, you do that by hand'),
  barrier: z
    .boolean()
    .default(false)
    .describe('take a short SHARE lock at each backup, so that a verification can compare the contents of tables'),
}

/** Schema of a source with `driver: postgres-physical`. */
export const physicalSource = z.strictObject({
  driver: z.literal('postgres-physical'),
  ...postgresSourceFields,
  schedules: buildSchedulesSchema('full', 'incremental', 'differential', 'walSwitch'),
  host: taskHost,
  engine: z.enum(['pgbackrest']).default('pgbackrest'),
  stanza: name.describe('name of the pgBackRest stanza'),
  pgbackrestConfig: z.string().describe('pgBackRest configuration on that host'),
  pitrWindow: duration.default('7d').describe('how far back any moment can be recovered, like 7d; older WAL is deleted'),
  ...clusterConfigFields,
})
/** Parsed configuration of a postgres-physical source. */
export type PhysicalSourceConfig = z.infer<typeof physicalSource>
