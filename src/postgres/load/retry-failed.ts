/**
 * Retries the DDL statements and rows that the server rejected while loading a dump.
 *
 * A statement may depend on the role and search path that it had on the source database, so retries also use the
 * object's owner and the database's search path. A constraint that existing rows violate is added as NOT VALID.
 * Remaining failures are returned as problems.
 */
import { errors, messageOf } from '../../core/errors.ts'
import { type Client, queryColumn } from '../connection/client.ts'
import { hasInserts, loadTargetName, qualifiedEntryName, type TocEntry } from '../backup/dump-toc.ts'
import { withUserSearchPath } from '../connection/session-settings.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import { NO_ROW_SECURITY, runAsOwner, withOwnerTransaction } from '../privileges/run-as-owner.ts'
import { isInertDefinition, MAY_LOGIN_EXECUTE_SQL } from './admin-statements.ts'
import { rethrowOutOfMemory, withRequiredMemory } from './index-memory.ts'
import { type LoadJob, type LoadTarget, withLoadSession } from './load-job.ts'
import { type LoadProblem, type MissingObject, toLosses } from './load-problems.ts'
import { withSuperuserOwner } from './restricted-owners.ts'
import { isDenied, isUndefined, parseServerError, type ServerError } from './server-errors.ts'
import { sqlPattern } from '../../core/sql-lexer.ts'

export interface RejectedDefinition extends MissingObject {
  /** The SQL statement to retry. Always taken from the dump, never from an error message. */
  statement: string
}

/**
 * Receives the objects that are still rejected after a retry, and returns their problems. A caller that will retry them
 * again returns none.
 */
export type ReportMissing<T extends MissingObject> = (objects: readonly T[]) => LoadProblem[]

/**
 * Retries the DDL statements that the server rejected during a load. Returns the objects that still cannot be created,
 * and the constraints that had to be added as NOT VALID.
 */
export async function retryDefinitions(
  target: LoadTarget & Pick<LoadJob, 'isIsolated'>,
  definitions: readonly RejectedDefinition[],
  report: ReportMissing<RejectedDefinition> = toLosses,
): Promise<LoadProblem[]> {
  if (definitions.length === 0) return report([])
  return withLoadSession(target, async (client) => {
    const notValid: LoadProblem[] = []
    // Definitions may depend on each other, so repeat until a round makes no progress.
    for (let waiting = definitions; ; ) {
      const remaining: RejectedDefinition[] = []
      for (const definition of waiting) {
        const { error, problem } = await retryDefinition(target, client, definition)
        if (problem) notValid.push(problem)
        if (error !== undefined) remaining.push({ ...definition, error })
      }
      if (remaining.length === 0 || remaining.length === waiting.length) return [...notValid, ...report(remaining)]
      waiting = remaining
    }
  })
}

/** Captures the action and the name of a constraint, outside of quoted names. */
const CONSTRAINT_ACTION = sqlPattern(/^(?:<quoted>|[^"])*?(ADD|VALIDATE) CONSTRAINT (<name>)/)

async function retryDefinition(
  load: LoadTarget & Pick<LoadJob, 'isIsolated'>,
  client: Client,
  { statement: withOwner, error: first, entry }: RejectedDefinition,
): Promise<{ error?: ServerError; problem?: LoadProblem }> {
  // A login cannot assign owners.
  const statement = (load.login && entry?.sql.trim()) || withOwner

  // U+FFFD means that the statement was not UTF-8 and lost characters in decoding, so it must not run.
  if (statement.includes('\uFFFD')) {
    rethrowOutOfMemory(first)
    return { error: first }
  }

  // `loadDatabase` retries the refreshes of a script at the end.
  if (load.login && statement.startsWith('REFRESH ')) {
    load.login.views.push(statement)
    return {}
  }

  // Only the owner gets the search path. An object without a recorded owner belongs to the restoring role.
  const owner = entry?.owner || String(client.user)
  const access = {
    owner,
    objects: entry?.schema ? [quoteIdentifier(entry.schema)] : [],
    privileges: ['usage', 'create'],
  }
  const asOwner = () =>
    withOwnerTransaction(client, access, () =>
      runAsOwner(client, owner, [NO_ROW_SECURITY, statement], { isDefinition: true }),
    )

  // The plain statement may work now that other objects exist. Otherwise it may need the database's search path.
  let error = first
  for (const variant of [statement, load.login ? withUserSearchPath(statement) : asOwner]) {
    // The same rows would fail the statement again, after a possibly slow scan or index build.
    if (error.kind === 'duplicate-rows' || error.kind === 'constraint-violated') break
    const failure = await trySql(client, variant)
    if (failure === undefined) return {}

    // In a scratch instance, it is harmless to make the owner a superuser for one transaction.
    const lifted = load.isIsolated && !load.login && failure.kind === 'owner-denied' && withSuperuserOwner(statement)
    if (lifted) return { error: await trySql(client, lifted) }

    // If the statement needs a superuser, the superuser's error explains the problem.
    if (variant === statement || !isDenied(failure)) error = failure
  }

  // The administrator may create what the login may not, provided that this runs no code of the source.
  if (load.login && !load.login.isImported && isDenied(error) && isInertDefinition(statement))
    return { error: await createAsSuperuser(load, statement, load.login.mapping.roles.get(owner) ?? owner) }

  // The source has the violating rows too, so keep them, and let the constraint guard new rows.
  if (error.kind !== 'constraint-violated') return { error }
  const [, action, name = 'a constraint'] = CONSTRAINT_ACTION.exec(statement) ?? []
  const failure = action === 'VALIDATE' ? undefined : await addNotValid(client, statement)
  return failure === undefined ? { problem: { kind: 'not-valid', constraint: name, error } } : { error: failure }
}

/**
 * Lists the statements that give the new functions to `$1` and the new tables to `$2`. `$3` has the dump's statements
 * about privileges.
 */
const NEW_OBJECTS_SQL = `select format('alter routine %s owner to %I;', name, $1::text) || coalesce((select min(revoke) from unnest($3::text[]) revoke
      where revoke = format('REVOKE ALL ON FUNCTION %s FROM PUBLIC;', name) and not ${MAY_LOGIN_EXECUTE_SQL}), '')
    from pg_proc p, format('%s.%I(%s)', pronamespace::regnamespace, proname, pg_get_function_identity_arguments(p.oid)) name where xmin = xid(pg_current_xact_id())
  union all select format('alter table %s owner to %I;', oid::regclass, $2::text) from pg_class where relkind in ('r', 'f') and xmin = xid(pg_current_xact_id())
    and relowner = (select oid from pg_roles where rolname = current_user) and not exists (select from pg_depend where objid = pg_class.oid and deptype = 'e')`

/**
 * Creates an object that the login may not create, and returns the server's error if that fails. In the same
 * transaction, a function gets its owner and, unless the login may call it, loses its public privilege as on the
 * source.
 */
function createAsSuperuser(load: LoadTarget, statement: string, owner: string): Promise<ServerError | undefined> {
  const revokes = load.login?.handOver.flatMap((item) =>
    /^REVOKE/.test(item.statement) ? Buffer.from(item.statement, 'latin1').toString() : [],
  )
  return withLoadSession({ ...load, login: undefined }, async (client) => {
    const failure = await trySql(client, async () => {
      await client.query(`begin; set local check_function_bodies = off; ${statement}`)
      await client.query((await queryColumn(client, NEW_OBJECTS_SQL, owner, load.login?.role, revokes)).join(''))
    })
    await client.query(failure === undefined ? 'commit' : 'rollback')
    return failure
  })
}

/**
 * Adds a constraint as NOT VALID, and returns the server's error if that fails. Before PostgreSQL 18 a partitioned
 * table cannot have a NOT VALID foreign key, so the key is added to each partition instead.
 */
export async function addNotValid(client: Client, statement: string): Promise<ServerError | undefined> {
  const notValid = statement.replace(/(?: NOT VALID)?;$/, ' NOT VALID;')
  const failure = await trySql(client, notValid)
  const [, table, addition] = /^ALTER TABLE (.+)(\n +ADD CONSTRAINT [\s\S]*)$/.exec(notValid) ?? []
  if (table === undefined || failure?.kind !== 'partitioned-foreign-key') return failure
  const partitions = await queryColumn(client, 'select relid::text from pg_partition_tree($1) where isleaf', table)
  return trySql(client, partitions.map((name) => `ALTER TABLE ${name}${addition}`).join('\n'))
}

/** SQLSTATEs of transient failures: disk full, out of memory, lock timeout, statement cancelled. */
const TRANSIENT_SQLSTATES = new Set(['53100', '53200', '55P03', '57014'])

/**
 * Runs `sql` and returns the server's error, or undefined on success.
 *
 * @throws PROCESS_FAILED if the error is transient.
 */
export async function trySql(client: Client, sql: string | (() => Promise<unknown>)): Promise<ServerError | undefined> {
  try {
    await withRequiredMemory(client, typeof sql === 'string' ? () => client.query(sql) : sql)
    return undefined
  } catch (cause) {
    if (!TRANSIENT_SQLSTATES.has((cause as { code?: string }).code ?? '')) return parseServerError(messageOf(cause))
    throw errors.processFailed(`Cannot finish the restore of database ${client.database}: ${messageOf(cause)}`, {
      cause,
      next: 'fix the reported problem, then restore again',
    })
  }
}

/**
 * Returns an SQL `from` clause for the rows that the restore has loaded into a table. Rows that CREATE EXTENSION
 * inserted are excluded.
 */
const loadedRowsClause = (entry: TocEntry): string =>
  `from only ${qualifiedEntryName(entry)} where xmin not in (select xmin from pg_extension)`

export const hasNoLoadedRows = async (client: Client, entry: TocEntry): Promise<boolean> =>
  (await client.query(`select ${loadedRowsClause(entry)} limit 1`)).rowCount === 0

export async function deleteLoadedRows(client: Client, entry: TocEntry): Promise<void> {
  await client.query(`delete ${loadedRowsClause(entry)}`)
}

/**
 * Loads an entry's rows as the table owner, with the database's search path and without triggers. Returns the server's
 * error, if any.
 */
type RowLoader = (entry: TocEntry) => Promise<ServerError | undefined>

/**
 * Loads the rows of tables whose first load failed. The retry uses the database's search path instead of pg_restore's
 * empty path, because functions in CHECK constraints and generated columns may depend on it. Call this before indexes,
 * triggers and policies are created.
 *
 * @returns A problem for each table that remains empty, and for each constraint that had to be marked NOT VALID.
 */
export async function reloadRows(
  target: LoadTarget & Pick<LoadJob, 'canSimplify' | 'isIsolated'>,
  entries: readonly TocEntry[],
  load: RowLoader,
  report: ReportMissing<MissingObject> = toLosses,
): Promise<LoadProblem[]> {
  if (entries.length === 0) return report([])
  return withLoadSession(target, async (client) => {
    const dropped: CheckConstraint[] = []
    const converted: LoadProblem[] = []
    const remaining: MissingObject[] = []
    for (const entry of entries) {
      const reload = async () => {
        // The login of an instance may be unable to run a check, and the user still needs the rows.
        const options = { dropped, canDropAll: target.canSimplify || (target.isIsolated && target.login !== undefined) }
        const error = await loadWithoutChecks(client, load, entry, options)
        const problems =
          error && target.canSimplify && isUndefined(error) ? await convertReferencesToText(client, entry, error) : []
        converted.push(...problems)
        return problems.length > 0 ? loadWithoutChecks(client, load, entry, options) : error
      }
      const error = await (target.login ? reload() : withOwnerPrivileges(client, entry, reload))
      if (error !== undefined) remaining.push({ entry, error })
    }
    return [...converted, ...(await restoreDroppedChecks(target, client, dropped)), ...report(remaining)]
  })
}

/**
 * Lists the columns of the table `$1` whose values name a role or another object, such as `regrole`, `regclass[]` or
 * `aclitem[]`.
 */
const REFERENCE_COLUMNS_SQL = `select coalesce(pg_partition_root(attrelid), attrelid)::regclass::text as table, quote_ident(attname) as name
  from pg_attribute join pg_type t on t.oid = atttypid
  where attrelid = to_regclass($1) and attnum > 0 and not attisdropped and exists (select from pg_type base
    where base.oid in (t.oid, t.typbasetype) and typnamespace = 'pg_catalog'::regnamespace and typname ~ '^_?(reg|aclitem)')`

/**
 * Changes such columns to text, because the server rejects a value that names a missing object. Returns a problem for
 * each column.
 */
async function convertReferencesToText(client: Client, entry: TocEntry, error: ServerError): Promise<LoadProblem[]> {
  const problems: LoadProblem[] = []
  for (const { table, name } of await queryByName<{ table: string; name: string }>(client, REFERENCE_COLUMNS_SQL, [
    loadTargetName(entry),
  ])) {
    const failure = await trySql(client, `alter table ${table} alter ${name} type text`)
    if (failure === undefined)
      problems.push({ kind: 'missing-table-part', entry, part: name, replacement: `${name} text`, error })
  }
  if (problems.length > 0 && hasInserts(entry)) await deleteLoadedRows(client, entry)
  return problems
}

/**
 * Runs a query whose parameters are object names from the dump. A name that was not UTF-8 in the dump may be impossible
 * to convert to the server's encoding (error 22P05). In that case, returns no rows instead of throwing.
 */
export async function queryByName<Row extends object>(client: Client, sql: string, values: unknown[]): Promise<Row[]> {
  try {
    return (await client.query<Row>(sql, values)).rows
  } catch (error) {
    if ((error as { code?: string }).code === '22P05') return []
    throw error
  }
}

/**
 * Runs `load` while the table's owner has INSERT on the table and USAGE on its schema. Missing privileges are granted
 * first and revoked afterwards.
 */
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

/**
 * A CHECK constraint of a table or domain, with the details needed to drop and re-create the constraint. Except for
 * `owner`, all are SQL.
 */
interface CheckConstraint {
  owner: string
  kind: 'table' | 'domain'
  object: string
  name: string
  definition: string
  comment: string
}

const CHECK_VIOLATION =
  /^(?:value for domain (?<domain>.+)|new row for relation .+) violates check constraint "(?<name>.+)"$/

/**
 * Loads the rows of a table. If a CHECK constraint rejects a row, drops the constraint, appends it to `dropped` and
 * loads the table again. Returns the server's error if the load fails for another reason. With `canDropAll`, such a
 * failure first drops the table's other CHECK constraints, because a function in one of them may have raised the error.
 */
async function loadWithoutChecks(
  client: Client,
  load: RowLoader,
  entry: TocEntry,
  { dropped, canDropAll }: { dropped: CheckConstraint[]; canDropAll: boolean | undefined },
) {
  for (;;) {
    const error = await load(entry)
    if (error === undefined) return undefined
    const checks =
      canDropAll || CHECK_VIOLATION.test(error.message) ? await findViolatedChecks(client, entry, error.message) : []
    if (checks.length === 0) return error
    for (const { kind, object, name } of checks) await client.query(`alter ${kind} ${object} drop constraint ${name}`)
    dropped.push(...checks)
    if (hasInserts(entry)) await deleteLoadedRows(client, entry)
  }
}

/**
 * Finds the CHECK constraints that a server error reports as violated. An inherited constraint cannot be dropped from
 * the child table, so the ancestor table's constraint is returned instead. For any other error, returns all CHECK
 * constraints of the table.
 */
async function findViolatedChecks(client: Client, entry: TocEntry, error: string): Promise<CheckConstraint[]> {
  // The error qualifies a domain name with its schema only if the schema is outside the search path, so the query
  // matches both forms.
  const { name = null, domain = null } = CHECK_VIOLATION.exec(error)?.groups ?? {}
  return queryByName<CheckConstraint>(
    client,
    `with recursive family (oid) as (select to_regclass($1)::oid union select inhparent from pg_inherits join family on inhrelid = family.oid)
     select case when t.oid is null then 'table' else 'domain' end as kind, coalesce(t.oid::regtype::text, conrelid::regclass::text) as object,
       quote_ident(conname) as name, pg_get_constraintdef(c.oid) as definition, quote_nullable(obj_description(c.oid, 'pg_constraint')) as comment,
       pg_get_userbyid(coalesce(typowner, (select relowner from pg_class where oid = conrelid))) as owner
     from pg_constraint c left join pg_type t on t.oid = contypid
     where contype = 'c' and conname = coalesce($2, conname) and coninhcount = 0
       and case when $3::text is null then conrelid in (table family) else $3 in (quote_ident(typname), t.oid::regtype::text) end`,
    [loadTargetName(entry), name, domain],
  )
}

/**
 * Re-creates the CHECK constraints that were dropped because they rejected rows, and validates them. Validation can
 * succeed now, because a constraint may read another table that had not been loaded yet. Returns a problem for each
 * constraint that remains NOT VALID.
 */
async function restoreDroppedChecks(
  { login }: LoadTarget,
  client: Client,
  dropped: readonly CheckConstraint[],
): Promise<LoadProblem[]> {
  const problems: LoadProblem[] = []
  // Reverse order adds a child's own constraint before an inherited constraint of the same name.
  for (const { kind, object, name, definition, comment, owner } of dropped.toReversed()) {
    await client.query(
      `alter ${kind} ${object} add constraint ${name} ${definition.replace(/ NOT VALID$/, '')} NOT VALID`,
    )
    await client.query(`comment on constraint ${name} on ${kind === 'domain' ? 'domain ' : ''}${object} is ${comment}`)
    const sql = `alter ${kind} ${object} validate constraint ${name}`
    const asOwner = () =>
      withOwnerTransaction(client, { owner, objects: [object], privileges: ['usage'] }, () =>
        runAsOwner(client, owner, [NO_ROW_SECURITY, sql]),
      )
    const failure = await trySql(client, login ? withUserSearchPath(sql) : asOwner)
    if (failure !== undefined) problems.push({ kind: 'not-valid', constraint: name, error: failure })
  }
  return problems
}
