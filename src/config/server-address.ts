/** Identifies the server of a source from the configuration. Contacts no server. */
import { getTraits } from '../drivers/registry.ts'
import { resolveConnection } from '../postgres/connection/configured-connection.ts'
import { splitServers } from '../postgres/connection/connection-parameters.ts'
import { parseConnection } from '../postgres/connection/conninfo.ts'
import { isLoopbackOrSocket } from '../util/network/local-address.ts'
import { resolveSecret } from '../util/settings/secrets.ts'
import type { SourceConfig } from './schema.ts'

const DEFAULT_PORTS: Record<string, string> = {
  'redis:': '6379',
  'rediss:': '6379',
  'nats:': '4222',
  'tls:': '4222',
  'http:': '80',
  'https:': '443',
}

/**
 * Returns a name that is equal for sources on the same server, such as `db:5432`, `localhost:6379 on cache-1` or
 * `shop (failover group)`. It contains no login. All loopback addresses and sockets of one host count as one address.
 *
 * @param secret - Resolves the references in an address.
 * @returns Undefined if the source has no server, like a folder.
 * @throws SECRET_MISSING if this machine lacks the secret that has the address.
 */
export async function locateServer(
  source: SourceConfig,
  secret: (reference: string) => Promise<string> = resolveSecret,
): Promise<string | undefined> {
  const { group, connection, urls = [], ssh } = getTraits(source)
  if (group !== undefined) return `${group} (failover group)`

  const servers =
    connection === undefined
      ? await Promise.all(urls.map(async (url) => parseUrl(await secret(url))))
      : splitServers(parseConnection(await resolveConnection({ connection }, secret)))
  if (servers.length === 0) return undefined

  const localSuffix = !ssh && source.host ? ` on ${source.host}` : ''
  const addresses = servers.map(({ hostaddr = '', host = hostaddr, port = '5432' }) =>
    isLoopbackOrSocket(host) ? `localhost:${port}${localSuffix}` : `${host.toLowerCase()}:${port}`,
  )
  const bastion = ssh ? ` behind ${ssh.host}${ssh.port ? `:${ssh.port}` : ''}` : ''
  return addresses.sort().join(',') + bastion
}

function parseUrl(url: string): { host: string; port: string; hostaddr?: string } {
  // NATS accepts an address without a scheme.
  const { hostname, port, protocol } = new URL(url.includes('://') ? url : `nats://${url}`)
  return { host: hostname.replace(/^\[|\]$/g, ''), port: port || (DEFAULT_PORTS[protocol] ?? '') }
}
