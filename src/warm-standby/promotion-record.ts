/**
 * Records an unfinished promotion on the standby's server, because opening the database removes the standby's own
 * record.
 *
 * The record is a large object in the database that the administrator connects to. That needs no privilege, fires no
 * event trigger, and adds nothing to the promoted database.
 */
import { messageOf } from '../core/errors.ts'
import { type Warning, toWarnings } from '../core/warnings.ts'
import { queryRows } from '../postgres/connection/client.ts'
import { findDatabaseOid } from '../postgres/restore/restore-target.ts'
import type { CompletedStandby } from './promote-standby.ts'
import { type StandbyContext, toLockKey } from './standby-server.ts'

const toOid = (source: string): number => 2 ** 31 + toLockKey(source)
const HEADER = 'holdfast/v1 promotion\n'

/** Selects the record. An object with the same OID and another owner or header is neither read nor removed. */
const FROM_RECORD = `from pg_largeobject_metadata where oid = $1 and case when oid = $1 and pg_get_userbyid(lomowner) = current_user
  then lo_get(oid, 0, ${HEADER.length}) = convert_to($2, 'UTF8') end`

/** Removes the record. Idempotent. */
export async function removePromotionRecord({ connection, source }: StandbyContext): Promise<void> {
  await queryRows(connection, `select lo_unlink(oid) ${FROM_RECORD}`, toOid(source), HEADER)
}

/**
 * Records that a standby is about to be opened. Idempotent. Returns a warning if the server refuses, which must not
 * stop the promotion.
 */
export async function savePromotionRecord(
  { connection, source }: StandbyContext,
  completed: CompletedStandby,
): Promise<Warning[]> {
  const sql = `select lo_from_bytea($1, $3) from (select count(lo_unlink(oid)) ${FROM_RECORD}) as removed where count >= 0`
  return queryRows(connection, sql, toOid(source), HEADER, Buffer.from(HEADER + JSON.stringify(completed))).then(
    () => [],
    (error: unknown) =>
      toWarnings(
        'not-recorded',
        `this promotion could not have been resumed after the database opened: ${messageOf(error)}`,
      ),
  )
}

/** Returns the standby of a promotion that has renamed its database, but has not finished. */
export async function findUnfinishedPromotion({
  connection,
  source,
}: StandbyContext): Promise<CompletedStandby | undefined> {
  const [row] = await queryRows<{ content: Buffer }>(
    connection,
    `select lo_get(oid) as content ${FROM_RECORD}`,
    toOid(source),
    HEADER,
  )
  const completed: CompletedStandby | undefined = row && JSON.parse(row.content.toString().slice(HEADER.length))
  return completed && (await findDatabaseOid(connection, completed.database)) === completed.oid ? completed : undefined
}
