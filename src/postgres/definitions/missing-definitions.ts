/**
 * Finds the constraints, indexes, triggers, rules and policies of a backup that a database lacks.
 *
 * The check reads names from the system catalogs. Unlike a comparison of two dumps, it does not depend on how a major
 * version prints an object, and it needs neither locks nor privileges on the tables.
 */
import { isUtf8 } from 'node:buffer'
import { queryRows } from '../connection/client.ts'
import { describeEntry, qualifiedEntryName, type TocEntry } from '../backup/dump-toc.ts'
import { maskStrings } from '../sql/sql-text.ts'
import { type LoadJob, skipOutsideSelection, withLoadSession } from '../load/load-job.ts'
import type { LoadPlan } from '../load/load-plan.ts'
import { FORCED_ROW_SECURITY, KINDS_WITH_VISIBLE_STRINGS, splitEntry } from './list-definitions.ts'
import { sqlPattern, unquoteIdentifier } from '../../core/sql-lexer.ts'

/** An object of the backup that the database lacks. */
export interface MissingDefinition {
  /** Names the object for a person, like `check constraint public.acct nonneg`. */
  label: string
  /**
   * The SQL that creates the object, on one line. The strings of a trigger or a rule are masked, because they can be
   * secrets.
   */
  statement: string
}

const CHECKED_KINDS = /CONSTRAINT$|^INDEX$|TRIGGER$|^RULE$|^POLICY$|ROW SECURITY$/
const DOMAIN_CHECK = sqlPattern(/^\tCONSTRAINT (<name>) CHECK .*?(?=;?$)/gm)

/**
 * Lists the objects with the names that pg_dump uses for their entries, in the encoding `$1`. An index on a partitioned
 * table is invalid until all partitions have theirs, also on the source.
 */
const OBJECTS_SQL = `select kind, convert_to(coalesce(nspname, ''), encoding) as schema, convert_to(name, encoding) as name from (
    select 'CONSTRAINT', connamespace, concat(relname, typname, ' ', conname)
      from pg_constraint left join pg_class c on c.oid = conrelid left join pg_type t on t.oid = contypid
    union all select 'INDEX', relnamespace, relname::text from pg_index join pg_class c on c.oid = indexrelid where indisvalid or relkind = 'I'
    union all select kind, relnamespace, concat(relname, ' ', name) from (select 'TRIGGER', tgrelid, tgname from pg_trigger
      union all select 'RULE', ev_class, rulename from pg_rewrite union all select 'POLICY', polrelid, polname from pg_policy
      ) of_table (kind, relation, name) join pg_class c on c.oid = relation
    union all select 'ROW SECURITY', relnamespace, relname::text from pg_class where relrowsecurity
    union all select '${FORCED_ROW_SECURITY}', relnamespace, relname::text from pg_class where relforcerowsecurity
    union all select 'EVENT TRIGGER', 0, evtname::text from pg_event_trigger
  ) object (kind, namespace, name) left join pg_namespace n on n.oid = namespace, coalesce($1::name, getdatabaseencoding()) encoding`

/** Decodes a name in the same way as the table of contents of an archive. */
const decodeName = (name: Buffer): string => name.toString(isUtf8(name) ? 'utf8' : 'latin1')

const toKey = (kind: string, schema: string, name: string): string =>
  JSON.stringify([kind.replace(/.* (?=CONSTRAINT)/, ''), schema, name])

/** Lists the objects that an entry creates, including the CHECK constraints inside a table or a domain. */
function listObjects(entry: TocEntry): { kind: string; name: string; sql: string }[] {
  const qualified = qualifiedEntryName(entry)
  if (entry.kind === 'DOMAIN')
    return Array.from(entry.sql.matchAll(DOMAIN_CHECK), ([text, name = '']) => ({
      kind: 'CHECK CONSTRAINT',
      name: `${entry.name} ${unquoteIdentifier(name)}`,
      sql: `ALTER DOMAIN ${qualified} ADD ${text.trim()};`,
    }))
  return splitEntry(entry).flatMap(({ kind, name, text }) => {
    if (!CHECKED_KINDS.test(kind)) return []
    if (kind === entry.kind) return { kind, name, sql: entry.sql }
    return { kind, name, sql: kind === FORCED_ROW_SECURITY ? text : `ALTER TABLE ${qualified} ADD ${text};` }
  })
}

/**
 * Returns the constraints, indexes, triggers, rules and policies that the loaded database should have, and lacks.
 * Ignores the entries that the load skips, and the entries that the plan allows the server to refuse, because the plan
 * has its own warnings about them.
 *
 * @throws SOURCE_UNREACHABLE if the connection fails.
 */
export async function listMissingDefinitions(
  load: LoadJob,
  { entries, optional }: LoadPlan,
): Promise<MissingDefinition[]> {
  const encoding = /'(\w+)'/.exec(entries.find(({ kind }) => kind === 'ENCODING')?.sql ?? '')?.[1]
  const rows = await withLoadSession({ ...load, login: undefined }, async (client) => {
    await client.query('set search_path = pg_catalog, pg_temp')
    return queryRows<{ kind: string; schema: Buffer; name: Buffer }>(client, OBJECTS_SQL, encoding)
  })
  const existing = new Set(rows.map(({ kind, schema, name }) => toKey(kind, decodeName(schema), decodeName(name))))

  const { shouldSkip } = skipOutsideSelection(load)
  const expected = entries.filter((entry) => !optional.has(entry) && !shouldSkip?.(entry))
  return expected.flatMap((entry) =>
    listObjects(entry)
      .filter(({ kind, name }) => !existing.has(toKey(kind, entry.schema, name)))
      .map(({ kind, name, sql }) => ({
        label: describeEntry({ kind, schema: entry.schema, name }),
        statement: (KINDS_WITH_VISIBLE_STRINGS.test(kind) ? sql : maskStrings(sql)).trim().replace(/\n\s*/g, ' '),
      })),
  )
}
