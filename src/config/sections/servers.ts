/** Schema of the section `servers`: PostgreSQL servers that dumps can be restored to. */
import { z } from 'zod'
import { bastionSchema } from '../../util/settings/ssh.ts'
import { address, file, name, taskHost } from '../../util/settings/values.ts'

/** An entry of `servers`. */
export const serverSchema = z.strictObject({
  connection: address.describe(
    'connection string (libpq) of a role with CREATEDB, to any database; by default postgres',
  ),
  ssh: bastionSchema,
  host: taskHost
    .optional()
    .describe('host whose worker can reach the server; by default the one that restores the source'),
  roles: z
    .record(z.string().min(1), z.string().min(1))
    .default({})
    .describe('role that replaces each role of a source in a copy; * stands for all that cannot be kept'),
  sqlFiles: z
    .record(name, file.min(1))
    .default({})
    .describe('SQL file, by source, that runs in a copy before it gets its name'),
})
