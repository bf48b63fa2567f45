/** Classifies failed PostgreSQL connections: the cause, the next step, and whether a retry may succeed. */
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { type ConnectionAdvice, explainNetworkError } from '../../util/network/network-errors.ts'
import { METHOD_REFUSED } from './authentication.ts'
import type { ConnectionParams } from './connection-parameters.ts'
import { describeConnection, formatConnection } from './conninfo.ts'
import { poolerError } from './poolers.ts'
import { quoteIdentifier } from '../sql/quote.ts'

interface Rule extends ConnectionAdvice {
  /**
   * Matches `<code> <message>`. The code is a SQLSTATE or a code of Node. Prefer codes, because servers translate their
   * messages.
   */
  pattern: RegExp
  /** Replaces a message that would not help the operator. */
  reason?: string
}

/** @see https://www.postgresql.org/docs/current/errcodes-appendix.html */
function listRules(params: ConnectionParams): Rule[] {
  const { user = '', dbname = user } = params
  const role = quoteIdentifier(user)
  const database = quoteIdentifier(dbname)
  const permanent = (pattern: RegExp, next: string, reason?: string): Rule => ({
    pattern,
    next,
    reason,
    isPermanent: true,
  })
  const transient = (pattern: RegExp, next: string, reason?: string): Rule => ({ pattern, next, reason })
  return [
    permanent(/^28P01 /, 'correct the user or the password in the connection'),
    permanent(
      /^28000 .*pg_hba\.conf/,
      `allow ${role} from this machine in the server's pg_hba.conf, or set the sslmode that its entry needs`,
    ),
    permanent(/^28000 .*not permitted to log in/, `run as a superuser: alter role ${role} login`),
    permanent(
      /^28000 .*\b(Peer|Ident)\b/,
      'run Holdfast as the system user of that name, or connect to host=127.0.0.1 with a password',
    ),
    permanent(/^28000 .*certificate/, `set sslcert and sslkey to a client certificate for ${role}`),
    permanent(/^28/, `correct the user in the connection, or run as a superuser: create role ${role} login`),
    permanent(
      /^3D000 /,
      params['dbname']
        ? "correct the database name in the connection. Only if it is the source's own database, and was dropped: holdfast restore <source> --in-place"
        : 'add dbname to the connection. Without it, PostgreSQL looks for a database with the name of the user',
    ),
    permanent(
      /^08P01 no such database/,
      `correct the database name, or add ${database} to the databases of the connection pooler`,
    ),
    permanent(/^42501 .*parameter/, 'remove that setting from options in the connection'),
    permanent(/^42501 /, `run as a superuser: grant connect on database ${database} to ${role}`),
    permanent(/^(42704|42601|22023|55P02) /, 'correct options in the connection'),
    transient(
      /^55000 /,
      `if no restore is running, run as a superuser: alter database ${database} allow_connections true`,
    ),
    transient(
      /^53300 /,
      'close idle sessions, or raise max_connections or the connection limit of the role or database',
    ),
    transient(/^57P03 /, 'wait until the server has started. A standby accepts connections only with hot_standby = on'),
    permanent(
      new RegExp(`^${METHOD_REFUSED} `),
      "check that this is the right server, then correct its pg_hba.conf or the connection's parameter",
    ),
    permanent(
      /client password must be/,
      'add the password to the connection',
      'the server needs a password, and the connection has none',
    ),
    permanent(
      /Unknown authenticationOk|SASL: Only mechanism/,
      `allow ${role} to log in with scram-sha-256 or cert in pg_hba.conf`,
      'the server asks for an authentication method that Holdfast does not support, such as GSSAPI or OAuth',
    ),
    permanent(
      /does not support SSL/,
      'set ssl = on in postgresql.conf, or sslmode=prefer in the connection if the network is trusted',
    ),
    transient(
      /error establishing an SSL connection/,
      'check that the port belongs to a PostgreSQL server, and read its log',
    ),
    transient(/^ENOENT /, 'check that the server is running, and that host is one of its unix_socket_directories'),
    permanent(/^EACCES /, "let the worker's user access the server's socket, or connect to host=127.0.0.1"),
    transient(
      /timeout expired|Query read timeout/,
      'check the address, the load of the server, and that no firewall blocks this machine',
    ),
  ]
}

/**
 * Converts the failure of a connection attempt. `details.sqlstate` has the code of the cause, if any.
 *
 * @returns SOURCE_UNFIT for a connection pooler, and otherwise SOURCE_UNREACHABLE, which is retryable unless a setting
 *   must change.
 */
export function classifyConnectionError(params: ConnectionParams, cause: unknown): HoldfastError {
  const server = describeConnection(formatConnection(params))
  const { code = '' } = cause as { code?: string }
  const message = messageOf(cause) || code
  const rule = listRules(params).find(({ pattern }) => pattern.test(`${code} ${message}`))
  const advice = rule ?? explainNetworkError(code, 'sslrootcert')
  // A pooler either rejects or drops the startup parameter `options`, and both messages name it.
  if (!advice && /\boptions\b/.test(message)) return poolerError(server, message, cause)
  const problem = rule?.reason ?? message
  return errors.sourceUnreachable(`Cannot connect to ${server}: ${problem}`, {
    object: server,
    cause,
    retryable: !advice?.isPermanent,
    details: code ? { problem, sqlstate: code } : { problem },
    next: advice?.next ?? describeOtherCause(params),
  })
}

const describeOtherCause = ({ sslnegotiation }: ConnectionParams): string =>
  sslnegotiation === 'direct'
    ? 'check that the server is PostgreSQL 17 or newer, which sslnegotiation=direct needs'
    : 'check that the server is running and that this machine can reach it'
