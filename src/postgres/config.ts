/** Configuration fields shared by all PostgreSQL sources. */
import { z } from 'zod'
import {
  buildRestoreSchema,
  buildVerifySchema,
  checkNameSchema,
  commonSourceFields,
} from '../driver-kit/source-config.ts'
import { bastionSchema } from '../util/settings/ssh.ts'
import { address, binDir, name, osUser } from '../util/settings/values.ts'
import type { SourceTraits } from '../driver-kit/description.ts'

/** Zod schemas of the configuration fields that all PostgreSQL sources share. */
export const postgresSourceFields = {
  ...commonSourceFields,
  connection: address.describe('connection string (libpq) of a role that can read all data'),
  ssh: bastionSchema,
  restore: buildRestoreSchema('user=postgres password=${file:/path}'),
  temporalPersistence: z
    .boolean()
    .default(false)
    .describe(
      'true if the Temporal server that runs Holdfast uses this database; a workflow then cannot restore it in place',
    ),
  group: name.optional().describe('failover group of this database; backups then follow its primary'),
  verify: buildVerifySchema(
    z.strictObject({
      name: checkNameSchema,
      sql: z.string().describe('query on the restored database that returns true on success'),
    }),
  ),
  binDir,
  osUser,
}

/** Returns the traits that all PostgreSQL sources have. */
export const getPostgresTraits = (
  source: Omit<z.infer<z.ZodObject<typeof postgresSourceFields>>, 'verify'>,
): SourceTraits => ({
  connection: source.connection,
  ssh: source.ssh,
  binDir: source.binDir,
  restoreLogin: source.restore?.connection,
  group: source.group,
  canRestoreTables: true,
  isTemporalDatabase: source.temporalPersistence,
})
