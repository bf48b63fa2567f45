/**
 * Tests that a database accepts and replicates writes, by writing and reading rows in the table `holdfast.canary`. Each
 * row records its time and the epoch, a counter that increases with every failover.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { type Client, queryRows, queryValue, withClient } from '../../postgres/connection/client.ts'
import { type Site, siteConnectionString, withSite } from '../site.ts'
import { awaitPrimary, withClientSession } from './client-connection.ts'

interface CanaryValues {
  epoch: number
  note: string
}

interface CanaryRow extends CanaryValues {
  at: string
}

/** The note of the row that a failover writes after it has changed DNS. */
export const FIRST_WRITE_NOTE = 'first successful write'

const CREATE_TABLE_SQL = `create schema if not exists holdfast;
create table if not exists holdfast.canary (at timestamptz not null, epoch bigint not null, note text not null)`

/**
 * Commits one test row in `holdfast.canary` without waiting for a synchronous standby, and creates the table if it is
 * missing.
 *
 * @returns The row, and the WAL position after the commit.
 * @throws SOURCE_UNFIT if an untrusted role has attached code to the table.
 */
export async function writeCanary(site: Site, values: CanaryValues): Promise<CanaryRow & { lsn: string }> {
  return withSite(site, async (client) => {
    await ensureCanaryTable(client)
    const row = await insert(client, values)
    return { ...row, lsn: await queryValue(client, 'select pg_current_wal_lsn()::text') }
  })
}

/**
 * Commits one test row with the server's default `synchronous_commit`, so that the commit waits for the same standbys
 * as a client's commit.
 *
 * @throws CHECK_FAILED if the commit takes longer than `timeoutMs`. The session is then terminated, and the row may
 *   exist.
 */
export async function writeCanaryAsClient(site: Site, values: CanaryValues, timeoutMs = 10_000): Promise<CanaryRow> {
  return withSite(site, async (client) => {
    await ensureCanaryTable(client)
    const pid = await queryValue<number>(client, 'select pg_backend_pid()')
    await client.query('reset synchronous_commit')
    const row = await Promise.race([insert(client, values), delay(timeoutMs, undefined, { ref: false })])
    if (row) return row
    throw await terminateBlockedWrite(site, pid, timeoutMs)
  })
}

/**
 * Commits one test row through the connection that clients use, and confirms that the row is on `site`. Grants the role
 * of that connection access to the table.
 *
 * @throws CHECK_FAILED if the connection does not lead to `site` within `timeoutMs`.
 */
export async function writeCanaryThrough(
  connection: string,
  site: Site,
  epoch: number,
  wait: { timeoutMs: number; signal: AbortSignal },
) {
  const { role, dbname } = await awaitPrimary(connection, wait)
  return withClient(siteConnectionString(site, { dbname }), {}, async (direct) => {
    await ensureCanaryTable(direct)
    const grantee = direct.escapeIdentifier(role)
    await direct.query(
      `grant usage on schema holdfast to ${grantee}; grant select, insert on holdfast.canary to ${grantee}`,
    )
    const note = `client write ${crypto.randomUUID()}`
    const row = await withClientSession(connection, wait.signal, (client) => insert(client, { epoch, note }))
    if ((await queryRows(direct, 'select from holdfast.canary where note = $1', note)).length > 0) return row
    throw errors.checkFailed(`A write through clientConnection was committed on a server other than ${site.name}`, {
      object: site.name,
      next: 'find out where clientConnection leads, and stop that server if it is the old primary',
    })
  })
}

/**
 * Creates the table `holdfast.canary` if it is missing. Sets `synchronous_commit = local`, because a standby may not
 * exist after a failover.
 */
async function ensureCanaryTable(client: Client): Promise<void> {
  await client.query('set synchronous_commit = local')
  if (!(await hasSafeCanaryTable(client))) await client.query(CREATE_TABLE_SQL)
}

/**
 * A query that checks whether the test table `holdfast.canary` is safe to write to. The result column `plain` is true
 * in either case:
 *
 * - The owner is trusted (a superuser or the current user).
 * - The table has no triggers, rules, expressions or user-defined types (OID 16384 or higher) that could run the
 *   owner's code.
 */
const INSPECT_TABLE_SQL = `select o.rolname as owner, o.rolsuper or o.rolname = current_user or (
    c.relkind = 'r'
    and not exists (select from pg_trigger t where t.tgrelid = c.oid) and not exists (select from pg_rewrite r where r.ev_class = c.oid)
    and not exists (select from pg_attribute a where a.attrelid = c.oid and not a.attisdropped and (a.atthasdef or a.atttypid >= 16384))
    and not exists (select from pg_constraint k where k.conrelid = c.oid and k.contype = 'c')
    and not exists (select from pg_index i where i.indrelid = c.oid and (i.indexprs is not null or i.indpred is not null))) as plain
  from pg_class c join pg_namespace n on n.oid = c.relnamespace join pg_roles o on o.oid = c.relowner
  where n.nspname = 'holdfast' and c.relname = 'canary'`

/**
 * Returns true if the table `holdfast.canary` exists.
 * @throws SOURCE_UNFIT if writing to the table could run an untrusted owner's code, such as a trigger, with Holdfast's
 *   privileges.
 */
async function hasSafeCanaryTable(client: Client): Promise<boolean> {
  const { rows } = await client.query<{ owner: string; plain: boolean }>(INSPECT_TABLE_SQL)
  if (!rows[0] || rows[0].plain) return rows[0] !== undefined
  throw errors.sourceUnfit(
    `Cannot write to the table holdfast.canary: the role ${rows[0].owner} owns it and has added code to it`,
    {
      object: 'holdfast.canary',
      next: `as a superuser run: drop table holdfast.canary; Holdfast creates it again`,
    },
  )
}

async function insert(client: Client, { epoch, note }: CanaryValues): Promise<CanaryRow> {
  // Lock the table before inspecting it, so that no trigger can be added between the check and the insert.
  await client.query(
    'begin; set local search_path = pg_catalog, pg_temp; lock table holdfast.canary in row exclusive mode',
  )
  await hasSafeCanaryTable(client)
  const at = await queryValue<Date>(
    client,
    'insert into holdfast.canary values (clock_timestamp(), $1, $2) returning at',
    epoch,
    note,
  )
  await client.query('commit')
  return { at: at.toISOString(), epoch, note }
}

async function terminateBlockedWrite(site: Site, pid: number, timeoutMs: number): Promise<HoldfastError> {
  const sql = "select current_setting('synchronous_standby_names'), pg_terminate_backend($1)"
  const names = await queryValue(siteConnectionString(site), sql, pid)
  const cause = names === '' ? '' : `: commits wait for a standby of synchronous_standby_names = '${names}'`
  const fix = `on ${site.name}: alter system set synchronous_standby_names = ''; select pg_reload_conf(); then run: holdfast run retry-step <run> checks --reason <text>`
  return errors.checkFailed(`a test write on ${site.name} did not finish within ${timeoutMs / 1000} s${cause}`, {
    object: site.name,
    next: names === '' ? undefined : fix,
  })
}

/**
 * Returns the newest test row in `holdfast.canary`, optionally with the given `note`, or undefined if none exists.
 * Works on a standby.
 */
export async function readCanary(site: Site, note?: string): Promise<CanaryRow | undefined> {
  return withSite(site, async (client) => {
    if (!(await hasSafeCanaryTable(client))) return undefined
    const sql = 'select at, epoch, note from holdfast.canary where note = coalesce($1, note) order by at desc limit 1'
    const [row] = await queryRows<{ at: Date; epoch: string; note: string }>(client, sql, note ?? null)
    return row && { at: row.at.toISOString(), epoch: Number(row.epoch), note: row.note }
  })
}

/**
 * Returns true if the given test row exists on the site, which shows that the row has been replicated there. Searches
 * for this exact row instead of reading the newest row, because timestamps from different sites are not comparable.
 */
export async function hasCanary(site: Site, { at, epoch, note }: CanaryRow): Promise<boolean> {
  return withSite(site, async (client) => {
    if (!(await hasSafeCanaryTable(client))) return false
    const same = "epoch = $1 and note = $2 and date_trunc('milliseconds', at) = $3"
    return (await client.query(`select from holdfast.canary where ${same} limit 1`, [epoch, note, at])).rows.length > 0
  })
}
