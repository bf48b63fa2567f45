/**
 * The second pass for rows: as the owner of the table, with the search path of the database, which the function of a check or of a
 * generated column may need. Whatever would keep the rows out is lifted meanwhile. Rows that still fail are named.
 * It runs before the table has its indexes, triggers and policies.
 */
import type { Client } from '../postgres-common/connect.ts'
import { withUsersPath } from '../postgres-common/session.ts'
import { type Entry, hasInserts, targetOf } from './archive-head.ts'
import { deleteRows, type Place, withLoadSession } from './load-session.ts'
import { type Lacking, missing, notValidWarning, tried } from './second-pass.ts'

export interface Reload extends Place {
  /** Loads the rows of one as its owner, with the search path of the database and without triggers. Gives the server's error. */
  load(entry: Entry): Promise<string | undefined>
}

/** Gives a warning for each table that stays without its rows, and for each check that is no longer valid. */
export async function reloadRows(reload: Reload, entries: readonly Entry[]): Promise<string[]> {
  if (entries.length === 0) return []
  return withLoadSession(reload, async (client) => {
    const dropped: Check[] = []
    const left: Lacking[] = []
    for (const entry of entries) {
      const error = await withOwnerAllowed(client, entry, () => loadWithoutChecks(client, reload, entry, dropped))
      if (error !== undefined) left.push({ entry, error })
    }
    return [...(await addChecks(client, dropped)), ...missing(left)]
  })
}

/** No rows for a name that was not UTF-8 in the dump, and that the server cannot translate. */
export async function lookUp<Row extends object>(client: Client, sql: string, values: unknown[]): Promise<Row[]> {
  try {
    return (await client.query<Row>(sql, values)).rows
  } catch (error) {
    if ((error as { code?: string }).code === '22P05') return []
    throw error
  }
}

/** An owner may lack rights on the table or its schema. */
async function withOwnerAllowed<T>(client: Client, entry: Entry, load: () => Promise<T>): Promise<T> {
  const rows = await lookUp<{ lift: string; undo: string }>(
    client,
    `select format(lift, object, r.rolname) as lift, format(undo, object, r.rolname) as undo from pg_class c, pg_roles r, lateral (values
       (not has_table_privilege(r.oid, c.oid, 'insert'), c.oid::regclass::text, 'grant insert on %s to %I', 'revoke insert on %s from %I'),
       (not has_schema_privilege(r.oid, c.relnamespace, 'usage'), c.relnamespace::regnamespace::text,
         'grant usage on schema %s to %I', 'revoke usage on schema %s from %I')) obstacle (applies, object, lift, undo)
     where c.oid = to_regclass($1) and r.rolname = $2 and applies`,
    [targetOf(entry), entry.owner],
  )
  for (const { lift } of rows) await client.query(lift)
  // After an error the whole database is dropped.
  const result = await load()
  for (const { undo } of rows) await client.query(undo)
  return result
}

/** Each field is SQL. */
interface Check {
  owner: string
  kind: 'table' | 'domain'
  object: string
  name: string
  definition: string
  comment: string
}

const VIOLATED = /^(?:value for domain (?<domain>.+)|new row for relation .+) violates check constraint "(?<name>.+)"$/

/** A check may have changed its mind since the rows came in. Each that refuses one is dropped, and added to `dropped`. Gives the last error. */
async function loadWithoutChecks(client: Client, { load }: Reload, entry: Entry, dropped: Check[]): Promise<string | undefined> {
  for (;;) {
    const error = await load(entry)
    if (error === undefined) return undefined
    const checks = await checksNamedIn(client, entry, error)
    if (checks.length === 0) return error
    for (const { kind, object, name } of checks) await client.query(`alter ${kind} ${object} drop constraint ${name}`)
    dropped.push(...checks)
    if (hasInserts(entry)) await deleteRows(client, entry)
  }
}

/** An inherited check can be dropped only at the table that it comes from. A domain is named with its schema only outside the search path. */
async function checksNamedIn(client: Client, entry: Entry, error: string): Promise<Check[]> {
  const { name, domain = null } = VIOLATED.exec(error)?.groups ?? {}
  if (name === undefined) return []
  return lookUp<Check>(
    client,
    `with recursive family (oid) as (select to_regclass($1)::oid union select inhparent from pg_inherits join family on inhrelid = family.oid)
     select case when t.oid is null then 'table' else 'domain' end as kind, coalesce(t.oid::regtype::text, conrelid::regclass::text) as object,
       quote_ident(conname) as name, pg_get_constraintdef(c.oid) as definition, quote_nullable(obj_description(c.oid, 'pg_constraint')) as comment,
       coalesce(typowner, (select relowner from pg_class where oid = conrelid))::regrole::text as owner
     from pg_constraint c left join pg_type t on t.oid = contypid
     where contype = 'c' and conname = $2 and coninhcount = 0
       and case when $3::text is null then conrelid in (table family) else $3 in (quote_ident(typname), t.oid::regtype::text) end`,
    [targetOf(entry), name, domain],
  )
}

/** Gives a warning for each that rows still violate: one may have failed only because another table was empty. */
async function addChecks(client: Client, dropped: readonly Check[]): Promise<string[]> {
  const warnings: string[] = []
  // A child's own check before the one of the same name that it inherits.
  for (const { kind, object, name, definition, comment, owner } of dropped.toReversed()) {
    await client.query(`alter ${kind} ${object} add constraint ${name} ${definition.replace(/ NOT VALID$/, '')} NOT VALID`)
    await client.query(`comment on constraint ${name} on ${kind === 'domain' ? 'domain ' : ''}${object} is ${comment}`)
    const failure = await tried(client, `set local role ${owner}; ${withUsersPath(`alter ${kind} ${object} validate constraint ${name}`)}`)
    if (failure !== undefined) warnings.push(notValidWarning(name, failure))
  }
  return warnings
}
