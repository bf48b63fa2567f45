/**
 * Verification checks for a restored PostgreSQL database: user-defined SQL, pg_amcheck, and the comparison with the
 * recorded content.
 */
import { join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import type { DatabaseContent, VerificationCheck } from '../../core/records/schemas.ts'
import type { UserDefinedCheck } from '../../driver-kit/job.ts'
import { equalCheck } from '../../driver-kit/checks.ts'
import { run } from '../../util/process/run.ts'
import {
  type Client,
  type ConnectOptions,
  prepareConnection,
  queryColumn,
  queryRow,
  queryRows,
  withClient,
} from '../connection/client.ts'
import { databaseArgument } from '../connection/conninfo.ts'
import { FIRST_USER_OID } from '../restore/dependencies.ts'
import {
  longRunningEnvironment,
  NO_EVENT_TRIGGERS,
  USER_SEARCH_PATH,
  withUserSearchPath,
} from '../connection/session-settings.ts'
import {
  HAS_ONLY_TRUSTED_CODE_SQL,
  IS_SAFE_TO_QUERY_SQL,
  SUPERUSERS_SQL,
  withFamilySql,
} from '../privileges/user-code.ts'

const USER_CHECK_TIMEOUT_MS = 300_000

/**
 * Runs the user-defined SQL checks, each in its own read-only transaction with a timeout of five minutes. A check
 * passes only if its query returns the single value `true`. A query error fails the check and is not thrown.
 */
export async function runUserChecks(
  connection: string,
  checks: readonly UserDefinedCheck[],
  signal?: AbortSignal,
  { isLive = false } = {},
) {
  const results: VerificationCheck[] = []
  for (const check of checks) {
    signal?.throwIfAborted()
    const result = await runUserCheck(connection, { sql: String(check['sql']), signal, isLive })
    results.push({ id: 'user-check', object: check.name, name: check.name, expected: 'true', ...result })
  }
  return results
}

/**
 * Describes the value that a check returned. Results are stored unencrypted, so a value that could be the content of a
 * row is withheld.
 */
export const describeCheckValue = (value: unknown): string =>
  typeof value === 'boolean' || value === null ? String(value) : 'a value that is not a boolean'

/** Removes the quoted value from a data exception (SQLSTATE class 22), such as a failed cast. */
export function describeCheckError(error: unknown): string {
  const isDataException = /^22\w{3}$/.test(String((error as { code?: unknown }).code))
  return isDataException ? messageOf(error).replace(/".*"/s, '"…"') : messageOf(error)
}

async function runUserCheck(
  connection: string,
  query: Omit<UserQuery, 'timeoutMs'>,
): Promise<{ ok: boolean; actual: string }> {
  try {
    const rows = await runUserSql(connection, { ...query, timeoutMs: USER_CHECK_TIMEOUT_MS })
    const [row] = rows
    if (rows.length !== 1 || row?.length !== 1)
      return { ok: false, actual: `${rows.length} rows of ${row?.length ?? 0} columns instead of one boolean` }
    return { ok: row[0] === true, actual: describeCheckValue(row[0]) }
  } catch (error) {
    if (query.signal?.aborted) throw error
    return { ok: false, actual: describeCheckError(error) }
  }
}

/**
 * Checks tables and indexes for corruption with pg_amcheck. If the database lacks the amcheck extension, creates the
 * extension for the duration of the check.
 *
 * `--heapallindexed` is not used, because the restore has just built all indexes.
 */
export async function runAmcheck(options: {
  connection: string
  binDir: string
  signal?: AbortSignal
}): Promise<VerificationCheck> {
  const { connection, binDir, signal } = options
  const { before, env } = await withClient(connection, {}, async (client) => ({
    before: await queryRow<{ present: boolean; available: boolean; dbname: string }>(
      client,
      `select exists (select from pg_extension where extname = 'amcheck') as present,
         exists (select from pg_available_extensions where name = 'amcheck') as available, current_database() as dbname`,
    ),
    env: await longRunningEnvironment(client, await prepareConnection(connection), { writes: true }),
  }))
  const expected = 'no damage'
  if (!before.available)
    return {
      id: 'amcheck',
      name: 'amcheck',
      ok: false,
      expected,
      actual: 'the extension amcheck is not installed on this worker',
    }
  let dropped = true
  const args = ['--install-missing', '--jobs=2', '--no-password', databaseArgument(before.dbname)]
  const result = await run({ program: join(binDir, 'pg_amcheck'), args, env }, { accept: [0, 1, 2], signal }).finally(
    async () => {
      if (before.present) return
      // If the extension cannot be dropped, corruption has probably crashed the server, so the check fails.
      await queryRows(
        connection,
        `${NO_EVENT_TRIGGERS}; begin read write; drop extension if exists amcheck; commit`,
      ).catch(() => {
        dropped = false
      })
    },
  )
  const unchecked = result.stderr.trim() === '' ? parseUncheckedIndexes(result.stdout) : []
  const ok = (result.exitCode === 0 || unchecked.length > 0) && dropped
  const output = `${result.stdout}${result.stderr}`.trim().slice(-1500)
  const successText =
    unchecked.length === 0
      ? expected
      : `${expected}; not checked, because its function needs a search path: ${unchecked.join(', ')}`
  return {
    id: 'amcheck',
    name: 'amcheck',
    ok,
    expected,
    actual: ok ? successText : output || 'the server crashed during the check',
  }
}

/**
 * Parses a pg_amcheck report, and returns the indexes that failed only because an index expression calls a function
 * that depends on the search path. Such failures are not corruption. Returns an empty list if the report contains any
 * other error.
 */
function parseUncheckedIndexes(report: string): string[] {
  const found = report.split(/^(?=\S)/m).map((entry) => UNCHECKED_INDEX.exec(entry)?.[1])
  return found.every((name) => name !== undefined) ? found : []
}

const UNCHECKED_INDEX = /^btree index "(.*)":\n +ERROR: +(?:function|relation|type|operator) .* does not exist$/m

interface CompareOptions {
  /**
   * How sequence values are compared. `equal` requires the recorded value. `replayed` allows a sequence to be up to 32
   * values ahead, as happens after WAL replay.
   */
  sequences: 'equal' | 'replayed'
  /** How tables are compared: by row count only (`counts`), or also by row digest (`digests`, the default). */
  depth?: 'counts' | 'digests'
  /** The tables (`schema.table`) whose rows a restore changes on purpose. Only their row counts are compared. */
  repairedTables?: readonly string[]
}

/** Number of sequence values that PostgreSQL reserves with one WAL record. */
const SEQUENCE_WAL_RESERVE = 32n

/**
 * Compares restored content with the content recorded at backup time. Returns one check per table and sequence, plus
 * checks for unexpected tables, large objects and the schema. The schema is compared only if both arguments have a
 * schema hash.
 */
export function compareContent(
  expected: DatabaseContent,
  actual: DatabaseContent,
  options: CompareOptions,
): VerificationCheck[] {
  const depth = options.depth ?? 'digests'
  const checks = Object.entries(expected.tables).map(([name, table]) =>
    checkTable(name, table, actual.tables[name], depth === 'digests' && !options.repairedTables?.includes(name)),
  )
  const extra = Object.keys(actual.tables).filter((name) => !expected.tables[name])
  checks.push(
    equalCheck(
      'no-other-tables',
      'no other tables',
      'none',
      extra.length === 0 ? 'none' : extra.slice(0, 20).join(', '),
    ),
  )
  for (const [name, sequence] of Object.entries(expected.sequences))
    checks.push(checkSequence(name, sequence, actual.sequences[name], options.sequences))
  const objects = ({ count, digest }: DatabaseContent['largeObjects']) =>
    depth === 'counts' || digest === '' ? `${count} objects` : `${count} objects, digest ${digest}`
  checks.push(
    equalCheck('large-objects', 'large objects', objects(expected.largeObjects), objects(actual.largeObjects)),
  )
  if (expected.schema !== '' && actual.schema !== '')
    checks.push(equalCheck('definitions', 'definitions', expected.schema, actual.schema))
  return checks
}

type TableState = DatabaseContent['tables'][string]

function checkTable(
  name: string,
  expected: TableState,
  actual: TableState | undefined,
  hasDigest: boolean,
): VerificationCheck {
  const format = ({ rows, digest }: TableState) => (hasDigest ? `${rows} rows, digest ${digest}` : `${rows} rows`)
  return {
    ...equalCheck('table', `table ${name}`, format(expected), actual ? format(actual) : 'missing'),
    object: name,
    ...(!actual && { isMissing: true }),
    ...(actual?.rows === 0 && { isEmpty: true }),
  }
}

type SequenceState = DatabaseContent['sequences'][string]

function checkSequence(
  name: string,
  expected: SequenceState,
  actual: SequenceState | undefined,
  mode: CompareOptions['sequences'],
): VerificationCheck {
  const from = BigInt(expected.value)
  const to =
    BigInt(expected.endValue ?? expected.value) +
    (mode === 'replayed' ? SEQUENCE_WAL_RESERVE * BigInt(expected.increment) : 0n)
  const [least, most] = from <= to ? [from, to] : [to, from]
  const value = actual === undefined ? undefined : BigInt(actual.value)
  const ok = value !== undefined && value >= least && value <= most && actual?.increment === expected.increment
  const range = least === most ? `next ${least}` : `next ${least} to ${most}`
  const by = (sequence: SequenceState) => (sequence.increment === '1' ? '' : ` by ${sequence.increment}`)
  return {
    id: 'sequence',
    object: name,
    name: `sequence ${name}`,
    ok,
    expected: `${range}${by(expected)}`,
    actual: actual === undefined ? 'missing' : `next ${actual.value}${by(actual)}`,
    ...(!actual && { isMissing: true }),
  }
}

interface UserQuery extends ConnectOptions {
  sql: string
  /** Timeout in milliseconds, applied separately to connecting and to running the query. */
  timeoutMs: number
  /** True on a live server, where the code of the tables and views in the query must not run as a superuser either. */
  isLive?: boolean
}

/**
 * Runs a user-defined query in a read-only transaction and returns its rows as arrays. Server errors are thrown.
 *
 * The query uses the database's search path, so that unqualified table names work. That is unsafe for a superuser
 * session if another role has overridden a built-in function or operator on the path. In that case, the query runs as a
 * less privileged role on a primary, and without the search path on a standby.
 */
export async function runUserSql(connection: string, { sql, isLive, ...options }: UserQuery): Promise<unknown[][]> {
  return withClient(connection, options, async (client) => {
    await client.query(`set statement_timeout = ${options.timeoutMs}`)
    const { superuser, replica, shadowing } = await queryRow<SearchPathRisk>(client, SEARCH_PATH_RISK_SQL)
    const owners = superuser && isLive ? await listOwnersOfUnsafeQuery(client, sql) : []
    if (owners.length > 0 && replica)
      throw errors.sourceUnfit('Cannot run the query on a standby: its tables may run user-defined code as a superuser')
    if (owners.length > 0)
      return runAsRole(selectRole([...owners, ...shadowing.map(({ owner }) => owner)]), client, sql)
    const [firstShadowing] = shadowing
    if (!superuser || !firstShadowing) {
      await client.query('begin read only; reset search_path')
      return (await client.query<unknown[]>({ text: sql, rowMode: 'array' })).rows
    }
    if (replica) return runWithoutSearchPath(client, sql, firstShadowing)
    return runAsRole(selectRole(shadowing.map(({ owner }) => owner)), client, sql)
  })
}

const READER_ROLE = 'pg_read_all_data'
const selectRole = ([first = READER_ROLE, ...others]: string[]): string =>
  others.every((role) => role === first) ? first : READER_ROLE

const LOCKED_RELATIONS = `array(select relation from pg_locks where pid = pg_backend_pid() and relation >= ${FIRST_USER_OID})`
const UNSAFE_QUERY_SQL = `${withFamilySql(LOCKED_RELATIONS)}
  select array_agg(case when relowner in ${SUPERUSERS_SQL} then '${READER_ROLE}' else pg_get_userbyid(relowner)::text end) from family join pg_class c using (oid)
  having not bool_and(${IS_SAFE_TO_QUERY_SQL} or relowner in ${SUPERUSERS_SQL} and ${HAS_ONLY_TRUSTED_CODE_SQL})`

/**
 * Returns the owners of the relations in a query, or an empty list if all are safe to query. The reader role stands for
 * a superuser. PREPARE locks the relations, and does not plan the query.
 */
async function listOwnersOfUnsafeQuery(client: Client, sql: string): Promise<string[]> {
  await client.query('begin read only')
  await client.query(withUserSearchPath(`prepare holdfast_question as ${sql}\n`))
  const [owners = []] = await queryColumn<string[]>(client, UNSAFE_QUERY_SQL)
  await client.query('rollback')
  return owners
}

/** A function or operator on the search path that could run in place of a built-in. Its owner is not a superuser. */
interface ShadowingObject {
  name: string
  owner: string
}

interface SearchPathRisk {
  superuser: boolean
  replica: boolean
  shadowing: ShadowingObject[]
}

const SEARCH_PATH_RISK_SQL = `select current_setting('is_superuser') = 'on' as superuser, pg_is_in_recovery() as replica, array(
  select json_build_object('name', format('%I.%s', n.nspname, found.name), 'owner', r.rolname)
  from ${USER_SEARCH_PATH} join pg_namespace n on n.nspname = path.schema join (
    select oprnamespace as namespace, oprowner as owner, oprname as name from pg_operator
    union all select pronamespace, proowner, proname from pg_proc p
      where exists (select from pg_proc own where own.proname = p.proname and own.pronamespace = 'pg_catalog'::regnamespace)
  ) found on found.namespace = n.oid join pg_roles r on r.oid = found.owner
  where n.nspname <> 'pg_catalog' and not r.rolsuper) as shadowing`

/**
 * Runs a user-defined query without the database's search path, so that an untrusted function on that path cannot run
 * as a superuser. This is the fallback for a standby. `runAsRole` does not work on a standby, because it has to create
 * a temporary function.
 */
async function runWithoutSearchPath(
  client: Client,
  sql: string,
  { name, owner }: ShadowingObject,
): Promise<unknown[][]> {
  await client.query('begin read only')
  const query = client.query<unknown[]>({ text: sql, rowMode: 'array' })
  const { rows } = await query.catch((error: unknown) => {
    const reason = `${name}, which belongs to the role ${owner}, would run as a superuser`
    throw errors.sourceUnfit(`${messageOf(error)}. Qualify table names with their schema, because ${reason}`, {
      cause: error,
    })
  })
  return rows
}

/**
 * Runs a user's query in a temporary SECURITY DEFINER function owned by `role`. Unlike with `set role`, code inside
 * such a function cannot regain the session's privileges. The transaction is never committed.
 */
async function runAsRole(role: string, client: Client, sql: string): Promise<unknown[][]> {
  const body = `select pg_catalog.row_to_json(answer.*) from (${sql.replace(/;\s*$/, '')}\n) answer`
  await client.query(`begin; set local check_function_bodies = off;
    create function pg_temp.holdfast_question() returns setof json language sql security definer as ${client.escapeLiteral(body)};
    alter function pg_temp.holdfast_question() owner to ${client.escapeIdentifier(role)};
    set transaction read only; reset search_path`)
  const { rows } = await client.query<{ answer: object }>('select answer from pg_temp.holdfast_question() answer')
  return rows.map(({ answer }) => Object.values(answer))
}
