import { join } from 'node:path'
import type { Artifact } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import type { ArtifactSource } from '../driver.ts'
import { psqlEnvironment } from '../postgres-common/session.ts'

/**
 * Matches tablespace statements. A tablespace is a folder, so a scratch instance on the source's machine could write into the live
 * tablespace.
 */
const TABLESPACE =
  /^(CREATE TABLESPACE|ALTER TABLESPACE|COMMENT ON TABLESPACE|SECURITY LABEL .*ON TABLESPACE|(GRANT|REVOKE) .* ON TABLESPACE) /

const LOCATION = /^(CREATE TABLESPACE .* LOCATION) .*;$/

export interface GlobalsOptions {
  artifact: Artifact
  source: ArtifactSource
  connection: string
  binDir: string
  /** Roles to leave unchanged. On a live server the current passwords and privileges must be kept. */
  keep: ReadonlySet<string>
  /** If true, also creates the tablespaces, inside the data directory. */
  tablespaces: boolean
  signal: AbortSignal
}

/** Runs the globals script of a recovery point and returns a warning for each failed statement. An existing role is not a failure. */
export async function restoreGlobals(options: GlobalsOptions): Promise<string[]> {
  const chunks: Buffer[] = []
  for await (const chunk of await options.source.read(options.artifact)) chunks.push(chunk as Buffer)
  const lines = Buffer.concat(chunks)
    .toString('utf8')
    .split('\n')
    .filter((line) => (options.tablespaces || !TABLESPACE.test(line)) && !isAboutKeptRoles(line, options.keep))
    .map((line) => line.replace(LOCATION, "SET allow_in_place_tablespaces = on; $1 '';"))
  const failed = await runGlobals(options, lines)
  // Retry without GRANTED BY, because the grantor may be missing on this server or lack the privilege.
  const again = failed.filter(({ line }) => GRANTED_BY.test(line)).map(({ line }) => line.replace(GRANTED_BY, ';'))
  const left = [...failed.filter(({ line }) => !GRANTED_BY.test(line)), ...(again.length > 0 ? await runGlobals(options, again) : [])]
  return left.map(
    ({ line, error }) => `${/^(?:\S+ ){2}(?:"(?:[^"]|"")+"|[^\s;]+)/.exec(line)?.[0] ?? 'a statement about roles'} failed: ${error}`,
  )
}

const GRANTED_BY = / GRANTED BY (?:"(?:[^"]|"")+"|[^\s;"]+);$/
/** 42710 is duplicate_object. */
const PSQL_ERROR = /^psql:<stdin>:(?<at>\d+): ERROR: +(?!42710: role )\w{5}: (?<error>.*)$/gm

async function runGlobals(
  { connection, binDir, signal }: GlobalsOptions,
  lines: readonly string[],
): Promise<{ line: string; error: string }[]> {
  const env = psqlEnvironment(connection, { role: 'none', lc_messages: 'C', default_transaction_read_only: 'off' })
  const args = ['-X', '-q', '-w', '-v', 'VERBOSITY=verbose', '-v', 'ON_ERROR_STOP=0', '-f', '-']
  const { stderr } = await run({ program: join(binDir, 'psql'), args, env, stdin: lines.join('\n') }, { signal })
  return [...stderr.matchAll(PSQL_ERROR)].map(({ groups }) => ({
    line: lines[Number(groups?.['at']) - 1] ?? '',
    error: groups?.['error'] ?? '',
  }))
}

const ROLE = '("(?:[^"]|"")+"|[^\\s;"]+)'
const ROLE_STATEMENT = new RegExp(`^(?:CREATE ROLE|ALTER ROLE|COMMENT ON ROLE) ${ROLE}`)
const MEMBERSHIP_STATEMENT = new RegExp(`^GRANT ${ROLE} TO ${ROLE}`)

/** Returns true if the statement affects only roles in `keep`. */
function isAboutKeptRoles(line: string, keep: ReadonlySet<string>): boolean {
  const named = (ROLE_STATEMENT.exec(line) ?? MEMBERSHIP_STATEMENT.exec(line))?.slice(1)
  return named?.every((role) => keep.has(role.startsWith('"') ? role.slice(1, -1).replaceAll('""', '"') : role)) ?? false
}
