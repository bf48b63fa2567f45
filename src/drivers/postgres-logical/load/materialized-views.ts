/**
 * Defers the refresh of materialized views to the end of a load, and reports the views that remain empty.
 *
 * A view's query may need a search path or another server, so a failed refresh is a warning and not an error.
 */
import { messageOf } from '../../../core/errors.ts'
import type { Client } from '../../../postgres/client.ts'
import { patchArchiveFile } from '../../../postgres/dump-toc.ts'
import { type ArchiveToc, type LoadTarget, withLoadSession } from './retry-failed.ts'
import { blankAttverOptions } from '../../../postgres/attribute-options.ts'
import { withUserSearchPath } from '../../../postgres/session.ts'

/**
 * Patches an archive in place, blanking statements that the server would reject and the REFRESH statements. Returns the TOC, with the
 * REFRESH statements in `views`.
 */
export async function prepareArchive(head: string): Promise<ArchiveToc & { views: string[] }> {
  const views: string[] = []
  const entries = await patchArchiveFile(head, (sql, kind) => {
    blankAttverOptions(sql)
    // A dump of selected schemas creates `public`, which already exists in a new database.
    if (kind === 'SCHEMA' && sql.toString('latin1').trim() === CREATE_PUBLIC_SCHEMA) sql.fill(' ')
    if (kind !== 'MATERIALIZED VIEW DATA') return
    views.push(sql.toString('utf8').trim())
    sql.fill(' ')
  })
  return { head, entries: entries ?? [], views: [...new Set(views)].filter((statement) => statement !== '') }
}

const CREATE_PUBLIC_SCHEMA = 'CREATE SCHEMA public;'

/**
 * Refreshes the views in rounds, because they may depend on each other. Returns a warning for each view that remains empty. With
 * `quarantined`, access to foreign tables is blocked on servers that support this.
 */
export async function refreshViews(target: LoadTarget & { quarantined?: boolean }, views: readonly string[] | 'all'): Promise<string[]> {
  if (views.length === 0) return []
  return withLoadSession(target, async (client) => {
    if (target.quarantined)
      await client.query(`select set_config(name, 'foreign-table', false) from pg_settings where name = 'restrict_nonsystem_relation_kind'`)
    for (let waiting = views === 'all' ? await buildRefreshStatements(client) : views; ; ) {
      const failures: { statement: string; error: unknown }[] = []
      for (const statement of waiting)
        await client.query(withUserSearchPath(statement)).catch((error: unknown) => failures.push({ statement, error }))
      if (failures.length === 0) return []
      if (failures.length === waiting.length) return failures.map(formatRefreshWarning)
      waiting = failures.map(({ statement }) => statement)
    }
  })
}

/** Refreshes every empty view, because separate schema and data archives do not record which views were populated. */
async function buildRefreshStatements(client: Client): Promise<string[]> {
  return (await listUnpopulatedViews(client)).map((name) => `REFRESH MATERIALIZED VIEW ${name};`)
}

async function listUnpopulatedViews(client: Client): Promise<string[]> {
  const { rows } = await client.query<{ name: string }>(
    `select pg_catalog.format('%I.%I', n.nspname, c.relname) as name from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
     where c.relkind = 'm' and not c.relispopulated order by 1`,
  )
  return rows.map(({ name }) => name)
}

/** Describes the unpopulated materialized views and NOT VALID constraints of a database, for the operator. */
export async function listIncompleteObjects(client: Client): Promise<string[]> {
  const { rows } = await client.query<{ what: string }>(
    `select pg_catalog.format('%I of %s is NOT VALID: rows break it', conname,
       case conrelid when 0 then contypid::pg_catalog.regtype::text else conrelid::pg_catalog.regclass::text end) as what
     from pg_catalog.pg_constraint where contype in ('f', 'c') and not convalidated order by 1`,
  )
  return [
    ...(await listUnpopulatedViews(client)).map((name) => `${name} is empty. To fill it: refresh materialized view ${name}`),
    ...rows.map(({ what }) => what),
  ]
}

function formatRefreshWarning({ statement, error }: { statement: string; error: unknown }): string {
  return `${statement.replace(/^REFRESH MATERIALIZED VIEW (.*);$/, '$1')} is empty, because its query fails here: ${messageOf(error)}`
}
