/** Checks that the connection limits of the backup role and of its database allow the sessions of a backup. */
import { amendError, hasErrorCode } from '../../core/errors.ts'
import { requiredCheck } from '../../driver-kit/checks.ts'
import type { SourcePreflightCheck } from '../../driver-kit/job.ts'
import { type Client, queryRows } from '../connection/client.ts'

/** Neither limit applies to a superuser. */
const LOW_LIMITS_SQL = `select l.object, l.limit from pg_roles r, pg_database d,
    lateral (values (format('role %I', r.rolname), r.rolconnlimit), (format('database %I', d.datname), d.datconnlimit)) l (object, "limit")
  where r.rolname = session_user and not r.rolsuper and d.datname = current_database() and l.limit >= 0 and l.limit < $1`

/** Leaves room for a status, a restore or the backup of another database at the same time. */
const SUGGESTED_LIMIT = 10

/**
 * Returns a failed check if a limit is below the number of `sessions` that a backup opens at once, and otherwise
 * undefined. The sessions of other clients do not count, because they may have ended by the next backup.
 */
export async function checkConnectionLimits(
  client: Client,
  sessions: number,
): Promise<SourcePreflightCheck | undefined> {
  const low = await queryRows<{ object: string; limit: number }>(client, LOW_LIMITS_SQL, sessions)
  if (low.length === 0) return undefined
  const limits = low.map(({ object, limit }) => `the ${object} has the connection limit ${limit}`).join(', and ')
  const statements = low.map(({ object }) => `alter ${object} connection limit ${SUGGESTED_LIMIT}`).join('; ')
  return requiredCheck('connection limit', false, `${limits}, but a backup needs ${sessions} sessions`, statements)
}

const NO_FREE_SLOT = /too many connections for (?:role|database)|remaining connection slots|too many clients/

/** Adds advice to the error of a program that found no free connection. Returns any other error unchanged. */
export function explainConnectionLimit(error: unknown): unknown {
  if (!hasErrorCode(error, 'PROCESS_FAILED') || !NO_FREE_SLOT.test(error.message)) return error
  return amendError(error, {
    next: 'close idle sessions, or raise max_connections or the connection limit of the role or database',
  })
}
