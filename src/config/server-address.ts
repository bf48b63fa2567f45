/** Identifies the server of a source from the configuration. Contacts no server. */
import { getTraits } from '../drivers/registry.ts'
import { resolveConnection } from '../postgres/connection/configured-connection.ts'
import { splitServers } from '../postgres/connection/connection-parameters.ts'
import { parseConnection } from '../postgres/connection/conninfo.ts'
import { mapConcurrently } from '../util/concurrency/parallel.ts'
import { isLoopbackOrSocket } from '../util/network/local-address.ts'
import { maskReferences, resolveSecret } from '../util/settings/secrets.ts'
import type { Config, SourceConfig } from './schema.ts'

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

/** Stands for a secret in an address. The top-level domain is reserved, so no real host has this name. */
const MASK = 'secret.invalid'

/** Returns the name of the server of each source and server source that has one. Never throws. */
export async function locateServers({ sources, serverSources, discovered }: Config): Promise<Map<string, string>> {
  const all = new Map<string, SourceConfig>(Object.entries(sources))
  for (const [name, { settings }] of serverSources ?? []) all.set(name, settings)

  const locate = async ([name, settings]: [string, SourceConfig]): Promise<[string, string][]> => {
    // A control worker may lack the passwords, so a secret is read only if it has the address.
    const masked = await locateServer(settings, async (text) => maskReferences(text, MASK)).catch(() => MASK)
    const server = masked?.includes(MASK) ? await locateServer(settings).catch(() => nameUnknownServer(name)) : masked
    return server === undefined ? [] : [[name, server]]
  }

  // Without the secret, sources still have the same server if they have the same reference to it.
  const getReference = (name: string) => {
    const settings = all.get(discovered?.get(name)?.server ?? name) as SourceConfig
    const { connection, urls } = getTraits(settings)
    return JSON.stringify([connection, urls, settings.host])
  }
  const nameUnknownServer = (name: string) =>
    `of ${[...(serverSources?.keys() ?? []), ...all.keys()].find((other) => getReference(other) === getReference(name))}`

  return new Map((await mapConcurrently([...all], locate)).flat())
}
