/**
 * Detects that a restored PostgreSQL instance has become more than a copy of a backup, and so must not be deleted
 * automatically.
 */
import { glob, readdir, readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { queryValue, withClient } from '../connection/client.ts'

/** True if the transaction `$1` or a later one has committed. The status of a very old transaction is null. */
const HAS_COMMITS_SQL = `select exists (select from (select generate_series($1::int8, txid_snapshot_xmax(txid_current_snapshot()) - 1) as id) used
  where coalesce(txid_status(id), 'committed') = 'committed')`

/**
 * Skips finished transactions. At the first check, `$1` is null, and prepared transactions from the backup are skipped
 * too.
 */
const NEXT_TO_CHECK_SQL = `select greatest(txid_snapshot_xmin(now), coalesce($1::int8, txid_snapshot_xmax(now))) from txid_current_snapshot() now`

const applicationName = 'holdfast-expiry'

/**
 * Checks that no transaction has committed a change. Every change has a transaction ID, including DDL, `setval` and
 * large objects. Reads have none, autovacuum is off, and a copy-back never commits in the instance.
 *
 * @param connection - A superuser's connection string.
 * @param since - The result of the previous call. Undefined for the first call.
 * @returns The first transaction ID for the next call to check, or undefined if the instance was changed.
 */
export const checkUnchanged = (connection: string, since?: string): Promise<string | undefined> =>
  withClient(connection, { applicationName, signal: AbortSignal.timeout(60_000) }, async (client) => {
    const next = await queryValue(client, NEXT_TO_CHECK_SQL, since ?? null)
    // Flushes the status of finished transactions, so that a shutdown does not change the files of `listCommitDirs`.
    if (next !== since) await client.query('checkpoint')
    return (await queryValue<boolean>(client, HAS_COMMITS_SQL, since ?? next)) ? undefined : next
  })

/**
 * Returns the directories of a stopped instance in which a commit after {@link checkUnchanged} has changed a file.
 * After a crash, the commit may be only in the WAL. After a clean shutdown, `pg_xact` has the outcome of every
 * transaction, so the result is empty if none has committed.
 *
 * @param since - The last result of {@link checkUnchanged}.
 */
export async function listCommitDirs(dir: string, since: string | undefined): Promise<string[]> {
  const dataDir = join(dir, 'data')
  const isClean = await wasShutDownCleanly(dataDir)
  if (isClean === undefined) return []
  if (isClean && since !== undefined && !(await mayHaveCommits(join(dataDir, 'pg_xact'), since))) return []
  const names = isClean ? ['pg_xact'] : ['pg_xact', 'pg_wal']
  return (await readdir(dataDir)).filter((name) => names.includes(name)).map((name) => join(dataDir, name))
}

/** Returns undefined if the control file is missing, as after an interrupted removal. */
async function wasShutDownCleanly(dataDir: string): Promise<boolean | undefined> {
  const control = await readFile(join(dataDir, 'global', 'pg_control')).catch(ifMissing(undefined))
  // `ControlFileData.state` in PostgreSQL's pg_control.h: 1 is "shut down", and 2 is "shut down in recovery".
  return control && [1, 2].includes(control.readInt32LE(16))
}

/**
 * Returns true if the stopped server in the scratch directory `dir` would start with all its rows, provided that it ran
 * with fsync. A crash recovery empties unlogged tables, which have a file with the suffix `_init`.
 *
 * @see https://www.postgresql.org/docs/current/storage-init.html
 */
export async function canRestart(dir: string): Promise<boolean> {
  const dataDir = join(dir, 'data')
  const isClean = await wasShutDownCleanly(dataDir)
  if (isClean === undefined || (await wasStartedManually(dir))) return false
  return isClean || (await Array.fromAsync(glob('base/*/*_init', { cwd: dataDir }))).length === 0
}

/** A file in `pg_xact` has 32 pages of 8 kB, with two bits for each transaction. See PostgreSQL's clog.c and clog.h. */
const TRANSACTIONS_PER_FILE = 32 * 8192 * 4
const STATUS_ABORTED = 2

/**
 * Returns false if the transaction `since` was rolled back or never finished, and so were all later ones. Returns true
 * if in doubt.
 */
async function mayHaveCommits(folder: string, since: string): Promise<boolean> {
  const first = Number(BigInt.asUintN(32, BigInt(since)))
  const name = Math.floor(first / TRANSACTIONS_PER_FILE)
    .toString(16)
    .toUpperCase()
    .padStart(4, '0')
  const statuses = await readFile(join(folder, name)).catch(ifMissing(Buffer.alloc(0)))
  const start = first % TRANSACTIONS_PER_FILE
  const end = statuses.length * 4
  const readStatus = (index: number) => (statuses.readUInt8(index >> 2) >> ((index % 4) * 2)) & 3
  // If the last entry of the file is used, the transactions may continue in the next file.
  if (start >= end || readStatus(end - 1) !== 0) return true
  for (let index = start; index < end; index++) if (![0, STATUS_ABORTED].includes(readStatus(index))) return true
  return false
}

const HAS_CLIENTS_SQL = `select exists (select from pg_stat_activity where backend_type = 'client backend' and application_name !~ $1)`

/**
 * Returns true if the server has a client. Unlike the kernel's list of sockets, this includes clients in other network
 * namespaces.
 */
export const hasClients = (connection: string): Promise<boolean> =>
  withClient(connection, { applicationName, signal: AbortSignal.timeout(5_000) }, (client) =>
    queryValue<boolean>(client, HAS_CLIENTS_SQL, `^${applicationName}`),
  )

/** Returns true if the server in the scratch directory `dir` was last started without Holdfast's isolation settings. */
export async function wasStartedManually(dir: string): Promise<boolean> {
  const options = await readFile(join(dir, 'data', 'postmaster.opts'), 'utf8').catch(() => undefined)
  return options !== undefined && !options.includes('"listen_addresses="')
}
