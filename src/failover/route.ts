import { lookup, Resolver } from 'node:dns/promises'
import { isIP } from 'node:net'
import { HoldfastError, messageOf } from '../core/errors.ts'
import { formatServer, parseServer, plainName } from './traffic/names.ts'

export interface RouteOptions {
  /** Timeout of each query. Default: 2 s. */
  timeoutMs?: number
}

/** A longer CNAME chain is treated as a loop. */
const MAX_ALIASES = 8

/**
 * Resolves a record to an IPv4 address on one name server (`address:port`), without caching. Follows CNAMEs, and uses the system resolver
 * for a target outside the server's zones.
 *
 * @throws NOT_FOUND if the record has no address.
 * @throws TRAFFIC_UNCONFIRMED if the server does not answer.
 */
export async function currentAddress(record: string, server: string, options: RouteOptions = {}): Promise<string> {
  const resolver = await resolverFor(server, options)
  let name = plainName(record)
  for (let aliases = 0; aliases <= MAX_ALIASES; aliases++) {
    const [address] = await answer(resolver.resolve4(name), name, server)
    if (address) return address
    const [alias] = await answer(resolver.resolveCname(name), name, server)
    if (!alias) break
    name = plainName(alias)
  }
  const outside = name === plainName(record) ? undefined : await lookup(name, 4).catch(() => undefined)
  if (outside) return outside.address
  throw new HoldfastError('NOT_FOUND', `${server} has no address for ${record}`, {
    object: record,
    next: `check the DNS record on ${server}`,
  })
}

async function resolverFor(server: string, { timeoutMs = 2_000 }: RouteOptions): Promise<Resolver> {
  const { host, port } = parseServer(server)
  const address = isIP(host) ? host : (await lookup(host)).address
  // Create a new resolver for each lookup, because a reused resolver may cache answers.
  const resolver = new Resolver({ timeout: timeoutMs, tries: 1 })
  resolver.setServers([formatServer(address, port)])
  return resolver
}

/** Returns an empty list if the name or type does not exist, or if the server does not serve the zone. */
async function answer(question: Promise<string[]>, name: string, server: string): Promise<string[]> {
  try {
    return await question
  } catch (error) {
    const code = (error as NodeJS.ErrnoException).code ?? ''
    if (['ENODATA', 'ENOTFOUND', 'EREFUSED'].includes(code)) return []
    throw new HoldfastError('TRAFFIC_UNCONFIRMED', `the name server ${server} does not answer for ${name}: ${messageOf(error)}`, {
      object: server,
      cause: error,
    })
  }
}
