/** Computes a hash of a database's DDL that is stable across a dump and restore. */
import { hash } from 'node:crypto'
import { join } from 'node:path'
import { errors } from '../core/errors.ts'
import { run } from '../process/run.ts'
import { programEnvironment } from './session-settings.ts'
import { blankAttverOptions } from './sql.ts'

export interface SchemaHashOptions {
  connection: string
  binDir: string
  /** An exported snapshot, so that the definitions are consistent with the rows. */
  snapshot?: string | undefined
  lockWaitMs?: number
  signal?: AbortSignal
}

const MAX_DDL_BYTES = 256 * 1024 * 1024

/** Returns the SHA-256 of the normalised output of `pg_dump --schema-only`. */
export async function hashSchema({ connection, binDir, snapshot, lockWaitMs = 60_000, signal }: SchemaHashOptions) {
  const args = ['--schema-only', `--lock-wait-timeout=${lockWaitMs}`]
  if (snapshot) args.push(`--snapshot=${snapshot}`)
  const env = { ...programEnvironment(connection), PGTZ: 'UTC' }
  const { stdout, truncated } = await run({ program: join(binDir, 'pg_dump'), args, env }, { maxOutputBytes: MAX_DDL_BYTES, signal })
  if (truncated) throw errors.sourceUnfit(`the DDL of the database is larger than ${MAX_DDL_BYTES / 1024 / 1024} MiB`)
  const ddl = Buffer.from(stdout)
  blankAttverOptions(ddl)
  return hash('sha256', normaliseSchema(ddl.toString('utf8')))
}

/**
 * Normalizes a schema dump so that equal databases produce equal text. Removes comments, session settings, the random `\restrict` key and
 * array casts, and sorts the objects.
 */
function normaliseSchema(ddl: string): string {
  const statements = ddl.split(/^--\n-- (?:Name|Data for Name): .*\n--$/m)
  return statements
    .map((statement) => statement.split('\n').filter(isDefinitionLine).map(normaliseArrayCasts).join('\n'))
    .filter((text) => text !== '')
    .sort()
    .join('\n;\n')
}

function isDefinitionLine(line: string): boolean {
  return line.trim() !== '' && !/^(--|SET |SELECT pg_catalog\.set_config\('search_path'|\\)/.test(line)
}

const CAST = /::("[^"]+"|[a-z_]\w*)(\."[^"]+"|\.\w+)?( varying| precision)?(\(\d+(,\d+)?\))?( with(out)? time zone)?(\[\])*/g

/**
 * Removes casts and parentheses from a DDL line that contains `ARRAY[`. After a restore, PostgreSQL prints `(ARRAY['a'::varchar])::text[]`
 * as `ARRAY[('a'::varchar)::text]`.
 */
export function normaliseArrayCasts(line: string): string {
  return line.includes('ARRAY[') ? line.replace(CAST, '').replace(/[()]/g, '') : line
}
