/**
 * Defers the refresh of materialized views to the end of a load, and reports the views that remain empty.
 *
 * A view's query may need a search path or another server, so a failed refresh is a warning and not an error.
 */
import { messageOf } from '../../core/errors.ts'
import type { Warning } from '../../core/warnings.ts'
import { type Client, queryColumn, queryRows, queryValue } from '../connection/client.ts'
import { patchArchiveFile, type TocEntry } from '../backup/dump-toc.ts'
import { withUserSearchPath } from '../connection/session-settings.ts'
import { blankAttverOptions } from '../sql/quote.ts'
import { withRequiredMemory } from './index-memory.ts'
import { type LoadJob, type LocalArchive, withLoadSession } from './load-job.ts'
import type { LoadProblem } from './load-problems.ts'
import { parseServerError } from './server-errors.ts'
import { sqlPattern, unquoteIdentifier } from '../../core/sql-lexer.ts'

/**
 * Edits a downloaded pg_dump archive in place, and returns its parsed table of contents. Blanks SQL that is known to
 * fail in a new database, such as `CREATE SCHEMA public`. Also blanks the REFRESH MATERIALIZED VIEW statements, and
 * returns them in `views` so that the caller can run them after pg_restore.
 */
export async function prepareArchive(path: string): Promise<LocalArchive> {
  const views: string[] = []
  const entries = await patchArchiveFile(path, (sql, kind) => {
    blankAttverOptions(sql)
    // A dump of selected schemas creates `public`, which already exists in a new database.
    if (kind === 'SCHEMA' && sql.toString('latin1').trim() === 'CREATE SCHEMA public;') sql.fill(' ')
    if (kind !== 'MATERIALIZED VIEW DATA') return
    views.push(sql.toString('utf8').trim())
    sql.fill(' ')
  })
  return { path, entries: entries ?? [], views: [...new Set(views)].filter((statement) => statement !== '') }
}

/**
 * Removes the rows of a materialized view, given by its SQL name. The server rebuilds the view's indexes, which needs
 * memory.
 */
export const emptyView = (client: Client, name: string): Promise<void> =>
  withRequiredMemory(client, () => client.query(`refresh materialized view ${name} with no data`))

/**
 * Refreshes materialized views after a restore, and returns a problem for each view that could not be refreshed. If
 * `load.isIsolated` is set, blocks access to foreign tables on servers that support this restriction.
 *
 * @param views - The REFRESH statements to run.
 */
export async function refreshViews(load: LoadJob, views: readonly string[]): Promise<LoadProblem[]> {
  if (views.length === 0) return []
  return withLoadSession(load, async (client) => {
    if (load.isIsolated)
      await client.query(
        `select set_config(name, 'foreign-table', false) from pg_settings where name = 'restrict_nonsystem_relation_kind'`,
      )
    let waiting = views
    load.login?.views.push(...waiting)
    // The login owns all tables, so only FORCE subjects it to policies. The owners of imported views cannot refresh
    // them afterwards, and would keep rows that a policy hides from them.
    const forced = load.login?.isImported === false ? await queryColumn(client, FORCED_TABLES_SQL) : []
    for (const table of forced) await client.query(`alter table ${table} no force row level security`)
    // A view may depend on another view, so retry the failed refreshes until a pass makes no progress.
    for (;;) {
      const problems = new Map<string, LoadProblem>()
      for (const statement of waiting)
        await withRequiredMemory(client, () => client.query(withUserSearchPath(statement))).catch(
          async (error: unknown) => {
            const view = statement.replace(/^REFRESH MATERIALIZED VIEW (.*);$/, '$1')
            // A view that does not exist was skipped, or has been reported as missing.
            if (await queryValue<boolean>(client, 'select to_regclass($1) is null', view).catch(() => false)) return
            problems.set(statement, { kind: 'empty-view', view, error: parseServerError(messageOf(error)) })
          },
        )
      if (problems.size === 0 || problems.size === waiting.length) {
        for (const table of forced) await client.query(`alter table ${table} force row level security`)
        return [...problems.values()]
      }
      waiting = [...problems.keys()]
    }
  })
}

/**
 * Runs `body` while row security does not apply to the login that owns all tables, so that it reads and changes all
 * rows. Other roles cannot connect meanwhile, and a failed load drops the database.
 */
export async function withoutForcedPolicies<T>(load: LoadJob, body: () => Promise<T>): Promise<T> {
  const tables = await withLoadSession(load, (client) => queryColumn(client, FORCED_TABLES_SQL))
  const alter = (action: string) =>
    withLoadSession(load, async (client) => {
      for (const table of tables) await client.query(`alter table if exists ${table} ${action} row level security`)
    })
  await alter('no force')
  const result = await body()
  await alter('force')
  return result
}

const FORCED_TABLES_SQL = `select oid::regclass::text from pg_class where relforcerowsecurity and pg_get_userbyid(relowner) = current_user`

const EMPTY_VIEWS_SQL = `select format('%I.%I', nspname, relname) as sql, nspname || '.' || relname as name
  from pg_class join pg_namespace n on n.oid = relnamespace where relkind = 'm' and not relispopulated order by 1`

const NOT_VALID_SQL = `select conname::text as name, format('%I of %s', conname, case conrelid when 0 then contypid::regtype::text else conrelid::regclass::text end) as sql
  from pg_constraint where contype in ('f', 'c', 'n') and not convalidated order by 2`

/** An unpopulated materialized view or a NOT VALID constraint. */
export interface IncompleteObject {
  kind: 'empty-view' | 'not-valid'
  /** The SQL name, such as `public.totals` for a view, or `positive of public.orders` for a constraint. */
  name: string
}

const ADD_NOT_VALID = sqlPattern(/ADD CONSTRAINT (<name>) .* NOT VALID;$/s)

/**
 * Lists the unpopulated materialized views and NOT VALID constraints of a database.
 *
 * @param backup - The entries of a dump. Objects that are just as incomplete there are left out.
 * @param pending - The names of further constraints to leave out.
 */
export async function listIncompleteObjects(
  connection: string,
  backup: readonly TocEntry[] = [],
  pending: readonly string[] = [],
): Promise<IncompleteObject[]> {
  const listViews = (kind: string) =>
    new Set(backup.flatMap((entry) => (entry.kind === kind ? `${entry.schema}.${entry.name}` : [])))
  const emptyViews = listViews('MATERIALIZED VIEW').difference(listViews('MATERIALIZED VIEW DATA'))
  const notValid = backup.flatMap(({ sql }) => ADD_NOT_VALID.exec(sql.trim())?.[1] ?? []).map(unquoteIdentifier)
  const list = (sql: string) => queryRows<{ name: string; sql: string }>(connection, sql)
  const views = (await list(EMPTY_VIEWS_SQL)).filter(({ name }) => !emptyViews.has(name))
  const constraints = (await list(NOT_VALID_SQL)).filter(
    ({ name }) => !notValid.includes(name) && !pending.includes(name),
  )
  return [
    ...views.map(({ sql }): IncompleteObject => ({ kind: 'empty-view', name: sql })),
    ...constraints.map(({ sql }): IncompleteObject => ({ kind: 'not-valid', name: sql })),
  ]
}

/** Returns the warning for an object that a restore has left incomplete. */
export const toIncompleteWarning = ({ kind, name }: IncompleteObject): Warning => ({
  id: 'restored-differently',
  message:
    kind === 'empty-view'
      ? `${name} is empty. To fill it: refresh materialized view ${name}`
      : `${name} is NOT VALID, so existing rows may violate it`,
})
