/**
 * Selects the statements of a dump that a superuser may run on a live server, because they evaluate no expression.
 *
 * An imported dump can contain any text, so a statement must match one of the forms below as a whole. All other
 * statements are left to the temporary login.
 */
import { open } from 'node:fs/promises'
import type { TocEntry } from '../backup/dump-toc.ts'
import { ScriptCursor } from '../dump/parse-sql-script.ts'
import { sqlPattern } from '../../core/sql-lexer.ts'

export interface AdminStatement {
  /** One character per byte of the dump, as in latin1. */
  statement: string
  entry?: TocEntry
}

/** The statements for each step of a load. Each list starts with the statement that sets the dump's encoding. */
export type AdminStatements = Record<'prepare' | 'handOver' | 'eventTriggers', AdminStatement[]>

const OBJECT = `(?:AGGREGATE|COLLATION|CONVERSION|DOMAIN|FOREIGN DATA WRAPPER|FOREIGN TABLE|FUNCTION|LARGE OBJECT|(?:MATERIALIZED )?VIEW|OPERATOR(?: CLASS| FAMILY)?|(?:PROCEDURAL )?LANGUAGE|PROCEDURE|PUBLICATION|SCHEMA|SEQUENCE|SERVER|STATISTICS|SUBSCRIPTION|TABLE|TEXT SEARCH \\w+|TYPE)`

/** The accepted forms, in which `x` replaces each quoted name and `?` each string. The first match counts. */
const FORMS = Object.entries({
  prepare: /^CREATE (?:SCHEMA \w+|EXTENSION [\w ?]+);$/,
  eventTriggers: /^(?:CREATE|ALTER|COMMENT ON) EVENT TRIGGER /,
  handOver: new RegExp(
    `^(?:ALTER ${OBJECT} [^\\s(),]+(?: ?\\(.*\\))?(?: USING \\w+)? OWNER TO \\w+;$|ALTER DEFAULT PRIVILEGES |COMMENT ON |(?:GRANT|REVOKE) [^;]+ ON (?:${OBJECT}|FOREIGN SERVER) )`,
  ),
  // `pg_dump --clean` would drop the prepared objects again.
  dropped: /^DROP (?:SCHEMA|EXTENSION) IF EXISTS /,
}) as [keyof AdminStatements | 'dropped', RegExp][]

/** Matches one statement without comments, escapes, dollar quotes or psql syntax. */
const PLAIN_STATEMENT =
  /^(?!.*(?:--|\/\*|[\w&]\?|&x|\b(?:ON|SET)\s+(?:DATABASE|ROLE|TABLESPACE|PARAMETER)\b))[\w\s.,()[\]?+*/<>=~!@#%^&|`-]+;$/s
/** Only encodings in which no character contains an ASCII byte. */
const ENCODING = /^SET client_encoding = '(?:UTF8|SQL_ASCII|WIN(?:8\d\d|125\d)|(?:LATIN|EUC_|ISO_|KOI)\w+)';$/

const NAME_OR_STRING = sqlPattern(/(?<!\w)<quoted>(?!\w)|<string>/g)

/**
 * Returns the step in which a superuser runs the statement, or undefined if the statement is left to the temporary
 * login.
 */
function classifyStatement({ statement, entry }: AdminStatement) {
  // A quoted name that touches a word keeps its quotes, and so is rejected.
  const masked = statement.replace(NAME_OR_STRING, (quoted) => (quoted.startsWith('"') ? 'x' : '?'))
  if (!PLAIN_STATEMENT.test(masked)) return undefined
  // pg_dump switches the role to record the grantor of a privilege.
  if (entry?.kind === 'ACL' && /^(?:RE)?SET SESSION AUTHORIZATION\b/.test(masked)) return 'handOver'
  return FORMS.find(([, form]) => form.test(masked))?.[0]
}

/**
 * Returns the superuser's statements of an SQL script, and overwrites them in the file with comments.
 *
 * @param isImported - If true, event triggers stay in the script, so the server rejects them. The script's `\restrict`
 *   commands are removed, because the load chooses its own key.
 */
export async function extractAdminStatements(file: string, isImported: boolean): Promise<AdminStatements> {
  const found: AdminStatements = { prepare: [], handOver: [], eventTriggers: [] }
  const cursor = new ScriptCursor(file, 'latin1')
  const handle = await open(file, 'r+')
  try {
    for (;;) {
      const from = cursor.offset
      await cursor.moveUntil(() => cursor.offset > from && cursor.isBetweenStatements)
      const { statement, entry, start, offset } = cursor
      const erase = (at: number) => handle.write('\n'.padStart(offset - at, '-'), at)
      if (offset === from) break
      if (isImported && (start < from || !statement) && /^\\(?:un)?restrict /.test(cursor.text)) await erase(from)
      if (start < from) continue
      if (ENCODING.test(statement)) for (const list of Object.values(found)) list.push({ statement })
      const step = classifyStatement({ statement, entry })
      if (!step || (isImported && step === 'eventTriggers')) continue
      if (step !== 'dropped') found[step].push({ statement, entry })
      await erase(start)
    }
    return found
  } finally {
    await Promise.all([handle.close(), cursor.close()])
  }
}

const PRIVILEGED_DEFINITION =
  /^(?:CREATE (?:CONSTRAINT |OR REPLACE |TRUSTED |UNLOGGED )*(?:ACCESS|AGGREGATE|CAST|FOREIGN|FUNCTION|OPERATOR|PROCEDUR\w+|PUBLICATION|SERVER|SUBSCRIPTION|TABLE|TEXT|TRANSFORM|TRIGGER|TYPE|USER MAPPING)|ALTER (?:PUBLICATION|OPERATOR)|SECURITY LABEL)\s/

/**
 * The server evaluates generated columns, partition keys and the initial value of an aggregate. It also checks the
 * domains in a literal of an array, composite or range type.
 */
const EVALUATED_EXPRESSION = sqlPattern(
  /^(?!CREATE (?:FUNCTION|PROCEDURE) ).*(?:GENERATED ALWAYS AS \(|PARTITION (?:BY|OF) |INITCOND = )|(?='[{([])<string>::(?:"|\w+\.)/s,
)

/**
 * Returns true if a superuser can run a definition that pg_dump wrote, such as a C function or a foreign table, without
 * running any code.
 */
export const isInertDefinition = (statement: string): boolean =>
  PRIVILEGED_DEFINITION.test(statement) && !EVALUATED_EXPRESSION.test(statement)

/**
 * SQL condition that is true if the login may call the function `pg_proc p`, although its source revoked that from
 * PUBLIC. The function must have no side effects, or no more privileges than its caller.
 */
export const MAY_LOGIN_EXECUTE_SQL = `(not p.prosecdef and (p.provolatile = 'i' or p.prolang in (select oid from pg_language where lanpltrusted)))`
