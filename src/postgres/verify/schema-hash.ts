/** Computes a hash of a database's DDL, to compare it with a physical copy. */
import { hash } from 'node:crypto'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { run } from '../../util/process/run.ts'
import { prepareConnection } from '../connection/client.ts'
import { programEnvironment } from '../connection/session-settings.ts'
import { blankAttverOptions } from '../sql/quote.ts'

export interface SchemaHashOptions {
  connection: string
  binDir: string
  /** An exported snapshot, so that the definitions are consistent with the rows. */
  snapshot?: string
  lockWaitMs?: number
  signal?: AbortSignal
}

const MAX_DDL_BYTES = 256 * 1024 * 1024

/** Returns the SHA-256 of the normalised output of `pg_dump --schema-only`. */
export async function hashSchema({ connection, binDir, snapshot, lockWaitMs = 60_000, signal }: SchemaHashOptions) {
  const args = ['--schema-only', `--lock-wait-timeout=${lockWaitMs}`]
  if (snapshot) args.push(`--snapshot=${snapshot}`)
  const env = { ...programEnvironment(await prepareConnection(connection)), PGTZ: 'UTC' }
  const { stdout, truncated } = await run(
    { program: join(binDir, 'pg_dump'), args, env },
    { maxOutputBytes: MAX_DDL_BYTES, signal },
  )
  if (truncated) throw errors.sourceUnfit(`the DDL of the database is larger than ${MAX_DDL_BYTES / 1024 / 1024} MiB`)
  const ddl = Buffer.from(stdout)
  blankAttverOptions(ddl)
  return hash('sha256', normaliseSchema(ddl.toString('utf8')))
}

/** Removes the comments, session settings and the random `\restrict` key from a schema dump, and sorts its objects. */
function normaliseSchema(ddl: string): string {
  const statements = ddl.split(/^--\n-- (?:Name|Data for Name): .*\n--$/m)
  return statements
    .map((statement) => statement.split('\n').filter(isDefinitionLine).join('\n'))
    .filter((text) => text !== '')
    .sort()
    .join('\n;\n')
}

function isDefinitionLine(line: string): boolean {
  return line.trim() !== '' && !/^(--|SET |SELECT pg_catalog\.set_config\('search_path'|\\)/.test(line)
}
