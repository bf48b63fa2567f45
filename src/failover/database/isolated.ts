import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import { type Client, withClient } from '../../drivers/postgres-common/connect.ts'
import { changeOwner } from '../../drivers/postgres-common/folder.ts'
import { startInstance, stopInstance } from '../../drivers/postgres-common/instance.ts'
import { readSiteControlData } from './control-data.ts'
import { makeStartableAsPrimary } from './rebuild-folders.ts'
import { type Site, siteUser } from './site.ts'

export interface IsolatedOldCluster {
  /** Returns a connection string for a superuser. It contains no secret. */
  connection(dbname: string): string
  query<T>(dbname: string, use: (client: Client) => Promise<T>): Promise<T>
}

/** Crash recovery can take hours if there is much WAL to replay. */
const RECOVERY_TIMEOUT_MS = 6 * 3600_000

/**
 * Starts the copy of the old data directory read-only, without network, archiving or replication. Calls `use` after crash recovery and
 * always stops the server afterwards.
 * @throws SOURCE_UNFIT if the copy does not start.
 */
export async function withIsolatedCluster<T>(site: Site, dataDir: string, use: (instance: IsolatedOldCluster) => Promise<T>): Promise<T> {
  await stopInstance({ dataDir })
  await makeStartableAsPrimary({ dataDir })
  const socketDir = await mkdtemp(join(tmpdir(), 'holdfast-old-'))
  try {
    const user = siteUser(site)
    if (user) await changeOwner(user, socketDir)
    const settings = await readOnlySettings({ ...site, dataDir })
    const { port } = await startInstance({
      dataDir,
      socketDir,
      binDir: site.binDir,
      osUser: site.osUser,
      settings,
      logFile: join(dataDir, 'holdfast.log'),
      timeoutMs: RECOVERY_TIMEOUT_MS,
      signal: site.signal,
    }).catch(throwStartFailure)
    const connectionFor = (role: string) => (dbname: string) =>
      `host=${socketDir} port=${port} user=${quoteConninfoValue(role)} dbname=${quoteConninfoValue(dbname)}`
    const connection = connectionFor(await findSuperuser(connectionFor(site.database.user)('postgres'), site.database.user))
    return await use({ connection, query: (dbname, run) => withClient(connection(dbname), {}, run) })
  } finally {
    await stopInstance({ dataDir })
    await rm(socketDir, { recursive: true, force: true })
  }
}

async function readOnlySettings(site: Site): Promise<Record<string, string>> {
  const { raw } = await readSiteControlData(site)
  return {
    default_transaction_read_only: 'on',
    autovacuum: 'off',
    restore_command: '',
    checkpoint_timeout: '1d',
    shared_buffers: '64MB',
    // The limits must be high enough for the old primary's prepared transactions and replication slots.
    max_prepared_transactions: raw['max_prepared_xacts setting'] ?? '0',
    wal_level: 'logical',
    max_replication_slots: '1000',
    max_wal_senders: '0',
    // The copy may be rewound later, and pg_rewind needs its WAL and WAL-logged hint bits.
    wal_keep_size: '1000GB',
    wal_log_hints: 'on',
    track_commit_timestamp: raw['track_commit_timestamp setting'] ?? 'off',
  }
}

function throwStartFailure(cause: unknown): never {
  if (!(cause instanceof HoldfastError) || cause.code !== 'PROCESS_FAILED') throw cause
  const { details, object } = cause
  throw new HoldfastError('SOURCE_UNFIT', `Cannot start a copy of the old data: ${cause.message}`, { object, cause, details })
}

/** Returns a superuser, which can read every row. Prefers the role `preferred`, and falls back to it if no superuser can log in. */
async function findSuperuser(connection: string, preferred: string): Promise<string> {
  return withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ rolname: string }>(
      'select rolname from pg_roles where rolsuper and rolcanlogin order by rolname <> $1 limit 1',
      [preferred],
    )
    return rows[0]?.rolname ?? preferred
  })
}

function quoteConninfoValue(word: string): string {
  return `'${word.replace(/[\\']/g, '\\$&')}'`
}
