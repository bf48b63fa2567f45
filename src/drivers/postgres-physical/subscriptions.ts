/**
 * Keeps the subscriptions of a cluster that was restored in place from starting by themselves.
 *
 * The publisher's slot has already confirmed the changes after the recovery target, so a resumed subscription would
 * skip them silently. The catalog cannot change during recovery, so the server first starts without logical replication
 * workers.
 */
import { stat } from 'node:fs/promises'
import { join } from 'node:path'
import { messageOf } from '../../core/errors.ts'
import { queryColumn, queryValue, withClient } from '../../postgres/connection/client.ts'
import { removeSubscriptionHold } from './in-place-recovery.ts'
import type { LiveCluster } from './live-cluster.ts'

const HAS_ENABLED = 'select exists (select from pg_catalog.pg_subscription where subenabled)'

/**
 * Inspects the running, staged cluster. Returns a function that tells whether its subscriptions must be held, to be
 * called after the trial start.
 *
 * @param live - The connection to the live server, if the replay continues to the end of the archive and may create
 *   more subscriptions.
 */
export async function inspectSubscriptions(staged: { connection: string; dataDir: string }, live?: string) {
  const hasEnabled = await queryValue<boolean>(staged.connection, HAS_ENABLED)
  const catalogFile = await queryValue(staged.connection, `select pg_relation_filepath('pg_catalog.pg_subscription')`)
  // The catalog's file is empty until the first subscription is created. A rewrite replaces the file.
  const mayHaveAny = async () => (await stat(join(staged.dataDir, catalogFile)).catch(() => undefined))?.size !== 0
  return async (): Promise<boolean> =>
    hasEnabled ||
    (live !== undefined &&
      withClient(live, { timeoutMs: 5_000 }, (client) => queryValue<boolean>(client, HAS_ENABLED)).catch(mayHaveAny))
}

/** Lists the subscriptions of a cluster, as `<name> in <database>`. */
export const listSubscriptions = (connection: string): Promise<string[]> =>
  withClient(connection, { timeoutMs: 5_000 }, (client) =>
    queryColumn(
      client,
      `select format('%I in %I', subname, datname) from pg_subscription join pg_database d on d.oid = subdbid order by 1`,
    ),
  )

const RESUME_STEPS =
  'then drop each subscription, empty its tables and create it again. "alter subscription NAME enable" instead skips the changes that the old cluster received after the recovery target'

/** Returns the note for a server whose subscriptions are still enabled, and are held only by a setting. */
export const describeHeldSubscriptions = (reason: string): string =>
  `subscriptions do not run, because postgresql.auto.conf sets max_logical_replication_workers = 0 (${reason}). To resume: run "alter subscription NAME disable" for each, remove that line and restart the server, ${RESUME_STEPS}`

/**
 * Disables all subscriptions of the recovered server, so that its next start needs no special setting. Idempotent.
 * Returns a note.
 */
export async function disableSubscriptions({ connection, dataDir, osUser }: LiveCluster): Promise<string> {
  try {
    // ALTER SUBSCRIPTION would need a session in each database, and would run the users' event triggers.
    const sql =
      'set synchronous_commit = local; update pg_catalog.pg_subscription set subenabled = false where subenabled'
    await withClient(connection, {}, (client) => client.query(sql))
  } catch (error) {
    return describeHeldSubscriptions(`they could not be disabled: ${messageOf(error)}`)
  }
  await removeSubscriptionHold(dataDir, osUser)
  return `all subscriptions are disabled. To resume: restart the server, which runs without logical replication workers, ${RESUME_STEPS}`
}
