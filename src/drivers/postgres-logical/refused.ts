/** What pg_restore says of the objects that a server refused. It goes on after each; only trouble of the server or the host ends a restore. */
import { HoldfastError } from '../../core/errors.ts'
import type { Command } from '../../process/command.ts'
import { run } from '../../process/run.ts'

export interface Refused {
  error: string
  /** What was refused; absent where it is the rows of a table. */
  statement?: string
  /** The table whose rows did not come in, without its schema. */
  table?: string
}

const SAID = /^pg_restore: error: ([\s\S]*?)(?=\n*^pg_restore: (?:error|warning): |\s*$(?![\s\S]))/gm
const QUERY = /^could not execute query: ERROR: +(?<error>.*)$[\s\S]*?^(?:pg_restore: detail: )?Command was: (?<statement>[\s\S]*)$/m
const ROWS = /^COPY failed for table "(?<table>[\s\S]*?)": ERROR: +(?<error>.*)$/m
/** Refused before the first row was sent. */
const LOADS = /^(?:COPY|TRUNCATE ONLY) (?:"(?:[^"]|"")+"|[^".]+)\.(?:"(?<quoted>(?:[^"]|"")+)"|(?<plain>[^\s;]+))/
/** It would hit each object alike, and may have passed by the next try. */
export const TROUBLE =
  /No space left on device|could not extend file|terminating connection|server closed the connection|no connection to the server|out of (?:shared )?memory|is (?:shutting down|in recovery mode)|canceling statement|too many clients/

/** Another try would end the same way: the server refuses a statement, or the archive cannot be read. */
const FINAL =
  /^could not execute query|unsupported version|valid archive|input file is too short|input file: end of file|could not find block|unrecognized data block|unexpected block/

/** Runs it; gives what the server refused, in the order of the archive. */
export async function runRestore(command: Command, signal: AbortSignal): Promise<Refused[]> {
  const { exitCode, stderr: printed } = await run(command, { signal, accept: [0, 1] })
  if (exitCode === 0) return []
  const stderr = untangled(printed)
  const refused = refusedIn(stderr)
  const wentOn = /^pg_restore: warning: errors ignored on restore: \d+$/m.test(stderr)
  const trouble = refused.find(({ error }) => TROUBLE.test(error))
  // None is left where a server only did not know a setting of newer programs.
  if (wentOn && !trouble && stderr.match(SAID)) return refused
  const said = (trouble?.error ?? stderr.replace(/^[\s\S]*?^pg_restore: error: /m, '')).trim().slice(0, 2000)
  throw new HoldfastError('PROCESS_FAILED', `pg_restore could not restore the whole dump: ${said}`, {
    object: command.program,
    retryable: trouble !== undefined || !FINAL.test(said) || TROUBLE.test(said),
  })
}

/** Each job writes "pg_restore: ", "error: " and its message one by one, so those of two jobs mix. Before 15, entries are named in between. */
const untangled = (stderr: string): string =>
  stderr
    .replace(/^(?:pg_restore: |error: )*(?:from TOC entry \d+; .*|while (?:INITIALIZING|PROCESSING TOC|FINALIZING):)\n/gm, '')
    .replace(/^(?:pg_restore: |error: )*(?=could not execute query: |COPY failed for table ")/gm, 'pg_restore: error: ')

function refusedIn(stderr: string): Refused[] {
  return [...stderr.matchAll(SAID)].flatMap(([, said = '']): Refused[] => {
    const { error = said, statement, table } = (QUERY.exec(said) ?? ROWS.exec(said))?.groups ?? {}
    // A setting of newer programs: the usual one will do.
    if (/^SET \w+ = /.test(statement ?? '')) return []
    const { quoted, plain } = LOADS.exec(statement ?? '')?.groups ?? {}
    const unfilled = quoted?.replaceAll('""', '"') ?? plain
    if (unfilled !== undefined) return [{ error, table: unfilled }]
    return [{ error, ...(statement !== undefined && { statement: statement.trim() }), ...(table !== undefined && { table }) }]
  })
}
