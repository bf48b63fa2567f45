import type { Client } from '../postgres-common/connect.ts'
import { withUserSearchPath } from '../postgres-common/session.ts'
import { type TocEntry, hasInserts, loadTargetName } from './archive-head.ts'
import { deleteLoadedRows, type LoadTarget, withLoadSession } from './load-session.ts'
import { type MissingObject, formatMissingWarnings, notValidWarning, trySql } from './second-pass.ts'

export interface ReloadOptions extends LoadTarget {
  /** Loads an entry's rows as the table owner, with the database's search path and without triggers. Returns the server's error, if any. */
  load(entry: TocEntry): Promise<string | undefined>
}

/**
 * Retries rejected table data. Functions in CHECK constraints and generated columns may need the database's search path. Must run before
 * indexes, triggers and policies are created.
 *
 * Returns a warning for each table that remains empty and each constraint that becomes NOT VALID.
 */
export async function reloadRows(reload: ReloadOptions, entries: readonly TocEntry[]): Promise<string[]> {
  if (entries.length === 0) return []
  return withLoadSession(reload, async (client) => {
    const dropped: CheckConstraint[] = []
    const left: MissingObject[] = []
    for (const entry of entries) {
      const error = await withOwnerPrivileges(client, entry, () => loadWithoutChecks(client, reload, entry, dropped))
      if (error !== undefined) left.push({ entry, error })
    }
    return [...(await restoreDroppedChecks(client, dropped)), ...formatMissingWarnings(left)]
  })
}

/**
 * Runs a query. Returns no rows if the server cannot convert a name to its encoding (22P05), which happens if the name in the dump was not
 * UTF-8.
 */
export async function queryByName<Row extends object>(client: Client, sql: string, values: unknown[]): Promise<Row[]> {
  try {
    return (await client.query<Row>(sql, values)).rows
  } catch (error) {
    if ((error as { code?: string }).code === '22P05') return []
    throw error
  }
}

/** Temporarily grants the owner INSERT on the table and USAGE on its schema, which an owner may lack. */
async function withOwnerPrivileges<T>(client: Client, entry: TocEntry, load: () => Promise<T>): Promise<T> {
  const rows = await queryByName<{ lift: string; undo: string }>(
    client,
    `select format(lift, object, r.rolname) as lift, format(undo, object, r.rolname) as undo from pg_class c, pg_roles r, lateral (values
       (not has_table_privilege(r.oid, c.oid, 'insert'), c.oid::regclass::text, 'grant insert on %s to %I', 'revoke insert on %s from %I'),
       (not has_schema_privilege(r.oid, c.relnamespace, 'usage'), c.relnamespace::regnamespace::text,
         'grant usage on schema %s to %I', 'revoke usage on schema %s from %I')) obstacle (applies, object, lift, undo)
     where c.oid = to_regclass($1) and r.rolname = $2 and applies`,
    [loadTargetName(entry), entry.owner],
  )
  for (const { lift } of rows) await client.query(lift)
  // No `finally` is needed, because the whole database is dropped after an error.
  const result = await load()
  for (const { undo } of rows) await client.query(undo)
  return result
}

/** All fields are SQL fragments. */
interface CheckConstraint {
  owner: string
  kind: 'table' | 'domain'
  object: string
  name: string
  definition: string
  comment: string
}

const CHECK_VIOLATION = /^(?:value for domain (?<domain>.+)|new row for relation .+) violates check constraint "(?<name>.+)"$/

/**
 * A CHECK constraint may now reject rows that it once accepted. Drops each such constraint, adds it to `dropped` and loads again. Returns
 * any remaining error.
 */
async function loadWithoutChecks(
  client: Client,
  { load }: ReloadOptions,
  entry: TocEntry,
  dropped: CheckConstraint[],
): Promise<string | undefined> {
  for (;;) {
    const error = await load(entry)
    if (error === undefined) return undefined
    const checks = await findViolatedChecks(client, entry, error)
    if (checks.length === 0) return error
    for (const { kind, object, name } of checks) await client.query(`alter ${kind} ${object} drop constraint ${name}`)
    dropped.push(...checks)
    if (hasInserts(entry)) await deleteLoadedRows(client, entry)
  }
}

/**
 * Finds the constraints that an error names. An inherited constraint can be dropped only on the ancestor that defines it. Errors qualify a
 * domain only if it is outside the search path.
 */
async function findViolatedChecks(client: Client, entry: TocEntry, error: string): Promise<CheckConstraint[]> {
  const { name, domain = null } = CHECK_VIOLATION.exec(error)?.groups ?? {}
  if (name === undefined) return []
  return queryByName<CheckConstraint>(
    client,
    `with recursive family (oid) as (select to_regclass($1)::oid union select inhparent from pg_inherits join family on inhrelid = family.oid)
     select case when t.oid is null then 'table' else 'domain' end as kind, coalesce(t.oid::regtype::text, conrelid::regclass::text) as object,
       quote_ident(conname) as name, pg_get_constraintdef(c.oid) as definition, quote_nullable(obj_description(c.oid, 'pg_constraint')) as comment,
       coalesce(typowner, (select relowner from pg_class where oid = conrelid))::regrole::text as owner
     from pg_constraint c left join pg_type t on t.oid = contypid
     where contype = 'c' and conname = $2 and coninhcount = 0
       and case when $3::text is null then conrelid in (table family) else $3 in (quote_ident(typname), t.oid::regtype::text) end`,
    [loadTargetName(entry), name, domain],
  )
}

/**
 * Re-creates the dropped constraints and returns a warning for each that fails validation. Some may pass now, because they failed only
 * while another table was empty.
 */
async function restoreDroppedChecks(client: Client, dropped: readonly CheckConstraint[]): Promise<string[]> {
  const warnings: string[] = []
  // Reverse order adds a child's own constraint before an inherited constraint of the same name.
  for (const { kind, object, name, definition, comment, owner } of dropped.toReversed()) {
    await client.query(`alter ${kind} ${object} add constraint ${name} ${definition.replace(/ NOT VALID$/, '')} NOT VALID`)
    await client.query(`comment on constraint ${name} on ${kind === 'domain' ? 'domain ' : ''}${object} is ${comment}`)
    const failure = await trySql(
      client,
      `set local role ${owner}; ${withUserSearchPath(`alter ${kind} ${object} validate constraint ${name}`)}`,
    )
    if (failure !== undefined) warnings.push(notValidWarning(name, failure))
  }
  return warnings
}
