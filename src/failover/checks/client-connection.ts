/** Checks the path that clients use to reach the primary, which may lead through DNS and a connection pooler. */
import { resolveSecret } from '../../util/settings/secrets.ts'
import { errors, messageOf } from '../../core/errors.ts'
import { type Client, describeConnection, queryRow, withClient } from '../../postgres/connection/client.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'

const SESSION_TIMEOUT_MS = 10_000

/**
 * Runs `use` in a session like a client's. The session is closed after ten seconds, because a paused pooler never
 * answers.
 */
export function withClientSession<T>(
  connection: string,
  signal: AbortSignal,
  use: (client: Client) => Promise<T>,
): Promise<T> {
  return withClient(
    connection,
    { isPooled: true, signal: AbortSignal.any([signal, AbortSignal.timeout(SESSION_TIMEOUT_MS)]) },
    use,
  )
}

/**
 * Checks that a connection leads to a server that is not a standby.
 *
 * @returns The role and the database on that server. A pooler may map both to other names.
 * @throws CHECK_FAILED if the server is a standby, or SOURCE_UNREACHABLE.
 */
export async function requirePrimary(
  connection: string,
  signal: AbortSignal,
): Promise<{ role: string; dbname: string }> {
  const sql =
    'select pg_catalog.pg_is_in_recovery() as standby, current_user as role, pg_catalog.current_database() as dbname'
  const { standby, ...login } = await withClientSession(connection, signal, (client) =>
    queryRow<{ standby: boolean; role: string; dbname: string }>(client, sql),
  )
  if (standby)
    throw errors.checkFailed(`${describeConnection(connection)} leads to a standby`, {
      next: 'point it to the primary',
    })
  return login
}

/**
 * Repeats `requirePrimary` until it succeeds, because DNS caches may still have the old address.
 *
 * @throws CHECK_FAILED with the last problem, after `timeoutMs`.
 */
export async function awaitPrimary(
  connection: string,
  { timeoutMs, signal }: { timeoutMs: number; signal: AbortSignal },
) {
  let login: Awaited<ReturnType<typeof requirePrimary>> | undefined
  let problem = 'no answer'
  const attempt = async () => {
    login = await requirePrimary(connection, signal).catch((error: unknown) => {
      problem = messageOf(error)
      return undefined
    })
    return login !== undefined
  }
  await becomesTrue(attempt, { timeoutMs, everyMs: 200, label: 'the new primary', signal })
  if (login) return login
  throw errors.checkFailed(`Clients of ${describeConnection(connection)} do not reach the new primary: ${problem}`, {
    next: 'check the DNS record, and that the pooler is resumed and connects to that name; then retry the step',
  })
}

/** Returns the readiness check for a group's `clientConnection`, which may be a secret reference. */
export async function checkClientConnection(reference: string, signal: AbortSignal) {
  const check = { id: 'client-connection', name: 'clients reach the primary', blocking: false }
  try {
    const { role } = await requirePrimary(await resolveSecret(reference), signal)
    return { ...check, ok: true, detail: `clientConnection logs in as ${role}` }
  } catch (error) {
    return { ...check, ok: false, detail: `clientConnection: ${messageOf(error)}` }
  }
}
