/** Reads how far a standby or a recovered server has replayed, as a time. */
import { queryValue } from '../connection/client.ts'

/**
 * Returns the commit time (ISO 8601) of the last transaction that the server replayed. The value remains after a
 * promotion, until the server restarts. Returns undefined if no transaction was replayed or the query fails, because a
 * measurement must not fail a recovery.
 */
export const readLastReplayedCommit = (connection: string): Promise<string | undefined> =>
  queryValue<Date | null>(connection, 'select pg_last_xact_replay_timestamp()').then(
    (time) => time?.toISOString(),
    () => undefined,
  )
