/**
 * Replaces a live database with a staging database: copies its properties, swaps the names atomically, and handles its replication slots
 * and subscriptions.
 */
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import { type Client, withClient } from '../postgres-common/connect.ts'
import { quoteIdentifier } from '../postgres-common/sql.ts'

export interface DatabaseSwapOptions {
  /** Connection to the server. It is used with the `maintenance` database, which must differ from `live` and `aside`. */
  connection: string
  maintenance: string
  live: string
  aside: string
  /** The OID that the staging database must have. */
  oid?: string
  /** New name for the replaced database. */
  kept: string
}

const MAX_RENAME_ATTEMPTS = 10

/**
 * Renames both databases in one transaction, so that the live name always refers to one of them. Afterwards the old database refuses
 * connections.
 *
 * A rename locks out new sessions and waits a few seconds for existing ones, which are terminated during that wait. Connections are not
 * disabled beforehand, because a crash could leave them disabled.
 */
export async function swapDatabaseNames(swap: DatabaseSwapOptions): Promise<void> {
  await withClient(swap.connection, { database: swap.maintenance }, async (killer) => {
    await requireNoPreparedTransactions(killer, swap.live)
    for (let attempt = 1; ; attempt += 1) {
      const failure = await trySwap(swap, killer)
      if (!failure) return
      if ((failure as { code?: string }).code !== '55006' || attempt === MAX_RENAME_ATTEMPTS) {
        throw new HoldfastError(
          'PROCESS_FAILED',
          `Cannot put the restored database in place: swapping the names of ${swap.live} and ${swap.aside} failed: ${messageOf(failure)}`,
          {
            object: swap.live,
            cause: failure,
            next: 'nothing was changed; stop the programs that connect to the database, then start the restore again',
          },
        )
      }
    }
  })
}

/** Makes one attempt. Returns the error, or undefined if the swap was committed. */
async function trySwap({ connection, maintenance, live, aside, oid, kept }: DatabaseSwapOptions, killer: Client): Promise<unknown> {
  let ended: { error?: unknown } | undefined
  const renaming = withClient(connection, { database: maintenance }, async (client) => {
    await client.query('set lock_timeout = 10000')
    await client.query('begin')
    await client.query(`alter database ${quoteIdentifier(live)} rename to ${quoteIdentifier(kept)}`)
    await client.query(`alter database ${quoteIdentifier(aside)} rename to ${quoteIdentifier(live)}`)
    // Check the OID after the rename, whose lock prevents another attempt from recreating the database.
    const { rowCount } = await client.query('select from pg_database where datname = $1 and oid::text = coalesce($2, oid::text)', [
      live,
      oid,
    ])
    if (rowCount === 0) throw new Error(`${aside} is not the database that was restored`)
    await client.query(`alter database ${quoteIdentifier(kept)} allow_connections false`)
    await client.query('commit')
  }).then(
    () => {
      ended = {}
    },
    (error: unknown) => {
      ended = { error }
    },
  )
  await until(
    async () => {
      await killer.query('select pg_terminate_backend(pid) from pg_stat_activity where datname = any($1) and pid <> pg_backend_pid()', [
        [live, aside],
      ])
      return ended !== undefined
    },
    { timeoutMs: 120_000, everyMs: 50, what: `the names of ${live} and ${aside} to be swapped` },
  )
  await renaming
  return ended?.error
}

async function requireNoPreparedTransactions(client: Client, live: string): Promise<void> {
  const { rows } = await client.query<{ gid: string }>('select gid from pg_prepared_xacts where database = $1', [live])
  if (rows.length === 0) return
  throw new HoldfastError(
    'SOURCE_UNFIT',
    `Cannot replace ${live}: it has prepared transactions: ${rows.map(({ gid }) => gid).join(', ')}`,
    {
      object: live,
      next: `connect to ${live}, and run COMMIT PREPARED or ROLLBACK PREPARED for each`,
    },
  )
}
