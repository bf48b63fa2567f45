/**
 * Decides whether a connection pooler such as PgBouncer is safe to use, and remembers which addresses are poolers.
 *
 * A pooler rejects or drops the startup parameter `options`, which carries Holdfast's session settings. In session
 * mode, a session can set them afterwards. In transaction mode they would leak to the next application on the same
 * server connection, which would then not find its tables.
 *
 * @see https://www.pgbouncer.org/features.html
 */
import type { Client } from 'pg'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { type ConnectionParams, resolveParameters, splitServers } from './connection-parameters.ts'
import { describeConnection, formatConnection, parseConnection } from './conninfo.ts'

/**
 * By the address of each pooler, the time (`performance.now`) at which each of its pools was last found in session
 * mode.
 */
const poolers = new Map<string, Map<string, number>>()

const toAddress = ({ host, hostaddr, port, holdfast_ssh }: ConnectionParams): string =>
  `${holdfast_ssh} ${host ?? hostaddr}:${port || 5432}`

/** Records whether the address of a connection is a pooler. */
export function recordPooler(params: ConnectionParams, isPooler: boolean): void {
  const address = toAddress(params)
  if (isPooler) poolers.set(address, poolers.get(address) ?? new Map())
  else poolers.delete(address)
}

/** Returns true if the latest session of this process with the address of `connection` went through a pooler. */
export function isBehindPooler(connection: string): boolean {
  const params = resolveParameters(parseConnection(connection))
  return splitServers(params).some((server) => poolers.has(toAddress({ ...params, ...server } as ConnectionParams)))
}

/**
 * Creates the SOURCE_UNFIT error for a task that cannot go through a pooler. `server` is the result of
 * `describeConnection`.
 */
export const poolerError = (server: string, reason: string, cause?: unknown): HoldfastError =>
  errors.sourceUnfit(`${server} is reached through a connection pooler such as PgBouncer: ${reason}`, {
    object: server,
    cause,
    details: { isPooler: true },
    next: "connect directly to PostgreSQL: put the server's host and port in the connection string",
  })

/** How long a pool counts as being in session mode without another probe. */
const PROBE_VALID_MS = 60_000
/** A busy pooler in transaction mode can pass one round by chance. */
const PROBE_ROUNDS = 8

/**
 * Checks that a pooler assigns `client` a dedicated server session. No pooler reports its mode to a client, so two
 * clients take turns to ask for their server process. In transaction mode, they share a process or change processes.
 * The probe changes no session state.
 *
 * @param withOther - Runs its argument with a second session in the same pool.
 * @throws SOURCE_UNFIT if the pooler is in transaction or statement mode.
 * @throws SOURCE_UNREACHABLE if the pool has no free connection within `timeoutMs`.
 */
export async function requireSessionMode(
  client: Client,
  { params, timeoutMs }: { params: ConnectionParams; timeoutMs: number },
  withOther: (use: (other: Client) => Promise<void>) => Promise<void>,
): Promise<void> {
  const server = describeConnection(formatConnection(params))
  const pools = poolers.get(toAddress(params))
  if (performance.now() - (pools?.get(server) ?? Number.NEGATIVE_INFINITY) < PROBE_VALID_MS) return
  const query = { text: 'select pg_catalog.pg_backend_pid() as pid', query_timeout: timeoutMs }
  const throwNoAnswer = (cause: unknown): never => {
    if (!/Query read timeout|query_wait_timeout/.test(messageOf(cause))) throw cause
    const next =
      'check that the pooler reaches the server, and that its pool has four free connections for this role and database'
    throw errors.sourceUnreachable(`Cannot connect to ${server}: its connection pooler does not answer`, {
      object: server,
      cause,
      next,
    })
  }
  await withOther(async (other) => {
    const pids = new Map<Client, number>()
    for (let round = 0; round < PROBE_ROUNDS; round++)
      // Asking twice in a row detects a pooler that rotates its server connections.
      for (const session of [client, client, other]) {
        const { pid } = (await session.query(query).catch(throwNoAnswer)).rows[0] ?? {}
        if (!pids.has(session)) pids.set(session, pid)
        if (pids.get(session) === pid && pids.get(client) !== pids.get(other)) continue
        throw errors.sourceUnfit(
          `${server} is reached through a connection pooler such as PgBouncer that is not in session mode`,
          {
            object: server,
            next: "connect directly to PostgreSQL, or to the pooler's port for session mode: see docs/managed.md",
          },
        )
      }
  })
  pools?.set(server, performance.now())
}
