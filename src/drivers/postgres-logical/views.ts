/**
 * Materialized views are filled once everything else is there: each by a query of its owner, which may need what a dump does
 * not bring, like another server or a search path. One that cannot be filled is said, and no reason to give up the rest.
 */
import { messageOf } from '../../core/errors.ts'
import type { Client } from '../postgres-common/connect.ts'
import { correctArchive } from './correct-archive.ts'
import { type Place, withLoadSession } from './load-session.ts'
import type { Archive } from './second-pass.ts'
import { blankServerNotes } from '../postgres-common/server-notes.ts'
import { withUsersPath } from '../postgres-common/session.ts'

/** Takes out of an archive what a server would refuse, and the filling of materialized views: these statements are in `views`. */
export async function makeLoadable(head: string): Promise<Archive & { views: string[] }> {
  const views: string[] = []
  const entries = await correctArchive(head, (sql, kind) => {
    blankServerNotes(sql)
    // In a dump of chosen schemas; each new database has it.
    if (kind === 'SCHEMA' && sql.toString('latin1').trim() === PUBLIC) sql.fill(' ')
    if (kind !== 'MATERIALIZED VIEW DATA') return
    views.push(sql.toString('utf8').trim())
    sql.fill(' ')
  })
  return { head, entries: entries ?? [], views: [...new Set(views)].filter((statement) => statement !== '') }
}

const PUBLIC = 'CREATE SCHEMA public;'

/** Gives a warning for each that stays empty. One view may read another, so in rounds. A `quarantined` copy logs in to no other server. */
export async function fillViews(place: Place & { quarantined?: boolean }, views: readonly string[] | 'all'): Promise<string[]> {
  if (views.length === 0) return []
  return withLoadSession(place, async (client) => {
    if (place.quarantined)
      await client.query(`select set_config(name, 'foreign-table', false) from pg_settings where name = 'restrict_nonsystem_relation_kind'`)
    for (let waiting = views === 'all' ? await emptyViews(client) : views; ; ) {
      const failures: { statement: string; error: unknown }[] = []
      for (const statement of waiting)
        await client.query(withUsersPath(statement)).catch((error: unknown) => failures.push({ statement, error }))
      if (failures.length === 0) return []
      if (failures.length === waiting.length) return failures.map(warningOf)
      waiting = failures.map(({ statement }) => statement)
    }
  })
}

/** Neither definitions nor rows alone say which were filled. */
async function emptyViews(client: Client): Promise<string[]> {
  return (await unfilled(client)).map((name) => `REFRESH MATERIALIZED VIEW ${name};`)
}

async function unfilled(client: Client): Promise<string[]> {
  const { rows } = await client.query<{ name: string }>(
    `select pg_catalog.format('%I.%I', n.nspname, c.relname) as name from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
     where c.relkind = 'm' and not c.relispopulated order by 1`,
  )
  return rows.map(({ name }) => name)
}

/** What a restore may not have brought back whole, in words for the operator. */
export async function lackingIn(client: Client): Promise<string[]> {
  const { rows } = await client.query<{ what: string }>(
    `select pg_catalog.format('%I of %s is NOT VALID: rows break it', conname,
       case conrelid when 0 then contypid::pg_catalog.regtype::text else conrelid::pg_catalog.regclass::text end) as what
     from pg_catalog.pg_constraint where contype in ('f', 'c') and not convalidated order by 1`,
  )
  return [
    ...(await unfilled(client)).map((name) => `${name} is empty. To fill it: refresh materialized view ${name}`),
    ...rows.map(({ what }) => what),
  ]
}

function warningOf({ statement, error }: { statement: string; error: unknown }): string {
  return `${statement.replace(/^REFRESH MATERIALIZED VIEW (.*);$/, '$1')} is empty, because its query fails here: ${messageOf(error)}`
}
