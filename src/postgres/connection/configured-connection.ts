/**
 * Resolves a configured connection, and keeps what a libpq string cannot express: its bastion, and the command that
 * renews its login.
 *
 * The string gets private parameters that name entries in this module. They survive changes such as `withDatabase`, and
 * mean nothing to another process.
 */
import { createHmac, randomBytes } from 'node:crypto'
import { openTunnel, type SshTunnel } from '../../util/network/ssh-tunnel.ts'
import { hasCommandReference, resolveSecret } from '../../util/settings/secrets.ts'
import type { SshHost } from '../../util/network/ssh-options.ts'
import { type ConnectionParams, invalidConnectionError, resolveParameters } from './connection-parameters.ts'
import { formatConnection, parseConnection } from './conninfo.ts'

const bastions = new Map<string, SshHost>()
/** The configured text of each login that comes from a command. */
const templates = new Map<string, string>()

const processKey = randomBytes(32)
const digest = (...values: unknown[]): string =>
  createHmac('sha256', processKey).update(JSON.stringify(values)).digest('hex').slice(0, 24)

/**
 * Returns the connection string of a source or an entry of `servers`, with its password. Use it instead of
 * `resolveSecret`, which would bypass the bastion. Does not connect.
 *
 * @param settings - Must come from the configuration. Without `connection`, the result is empty.
 * @throws SECRET_MISSING if a secret cannot be read.
 */
export async function resolveConnection(
  { connection: template = '', ssh }: { connection?: string; ssh?: SshHost },
  secret: (reference: string) => Promise<string> = resolveSecret,
): Promise<string> {
  const resolved = await secret(template)
  // `secret` returns a resolved login unchanged. Its text must not be resolved again.
  const connection = resolved === template ? resolved : trackLogin(resolved, template)
  if (!ssh) return connection
  const id = digest(ssh)
  bastions.set(id, ssh)
  return formatConnection(parseConnection(connection), { holdfast_ssh: id })
}

/**
 * Returns a connection string whose user and password {@link renewLogin} reads from `template` again, if that refers to
 * a command.
 */
export function trackLogin(connection: string, template: string): string {
  if (!hasCommandReference(template)) return connection
  const id = digest(template)
  templates.set(id, template)
  const params = parseConnection(connection)
  return formatConnection(params, { holdfast_login: signLogin(id, params) })
}

const signLogin = (id: string, { user, password }: ConnectionParams): string => `${id}:${digest(id, user, password)}`

/**
 * Returns the parameters with the current user and password of their command. A string in which other code has replaced
 * the login, for example with a temporary role, is returned unchanged.
 *
 * @param notBefore - As in `resolveSecret`.
 */
export async function renewLogin(params: ConnectionParams, notBefore?: number): Promise<ConnectionParams> {
  const [id = ''] = params['holdfast_login']?.split(':') ?? []
  const template = templates.get(id)
  if (template === undefined || params['holdfast_login'] !== signLogin(id, params)) return params
  const current = parseConnection((await resolveSecret(template, { notBefore })).trim())
  const { user, password } = current
  return parseConnection(formatConnection(params, { user, password, holdfast_login: signLogin(id, current) }))
}

/** Returns the bastion of a connection, if it has one. */
export function getBastion({ holdfast_ssh: id }: ConnectionParams): SshHost | undefined {
  if (id === undefined || bastions.has(id)) return bastions.get(id ?? '')
  throw invalidConnectionError('the connection parameter "holdfast_ssh" is not supported', 'remove it')
}

/**
 * Returns the running tunnel to the only server of `params`, or undefined if no bastion is configured. Throws
 * SOURCE_UNREACHABLE.
 */
export async function startTunnel(params: ConnectionParams, signal?: AbortSignal): Promise<SshTunnel | undefined> {
  const bastion = getBastion(params)
  if (!bastion) return undefined
  const { host = '', hostaddr: address = host, port } = resolveParameters(params)
  const number = port || '5432'
  const tunnel = await openTunnel(bastion, address.startsWith('/') ? `${address}/.s.PGSQL.${number}` : address, number)
  await tunnel.start(signal)
  return tunnel
}
