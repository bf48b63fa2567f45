/** Configuration fields shared by all PostgreSQL sources. */
import { z } from 'zod'
import { buildVerifySchema, checkNameSchema, commonSourceFields } from '../config/schema/source-common.ts'
import { binDir, name, osUser, secret } from '../config/schema/values.ts'

/** Zod fields that each PostgreSQL driver spreads into its source schema. */
export const postgresSourceFields = {
  ...commonSourceFields,
  connection: secret.describe('connection string (libpq) of a role that may read everything'),
  temporalPersistence: z
    .boolean()
    .default(false)
    .describe('true for the database of the Temporal server that runs Holdfast: it cannot be restored in place by its own runs'),
  group: name.optional().describe('failover group of this database; backups then follow its primary'),
  verify: buildVerifySchema(
    z.strictObject({ name: checkNameSchema, sql: z.string().describe('query on the restored database that returns true if all is well') }),
  ),
  binDir,
  osUser,
}
