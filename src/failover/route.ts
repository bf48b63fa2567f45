import { lookup, Resolver } from 'node:dns/promises'
import { isIP } from 'node:net'
import { HoldfastError, messageOf } from '../core/errors.ts'
import { formatNameServer, parseNameServer, normalizeDnsName } from './traffic/names.ts'

export interface ResolveAddressOptions {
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
export async function resolveCurrentAddress(record: string, server: string, options: ResolveAddressOptions = {}): Promise<string> {
  const resolver = await createResolver(server, options)
  let name = normalizeDnsName(record)
  for (let aliases = 0; aliases <= MAX_ALIASES; aliases++) {
    const [address] = await awaitAnswer(resolver.resolve4(name), name, server)
    if (address) return address
    const [alias] = await awaitAnswer(resolver.resolveCname(name), name, server)
    if (!alias) break
    name = normalizeDnsName(alias)
  }
  const outside = name === normalizeDnsName(record) ? undefined : await lookup(name, 4).catch(() => undefined)
  if (outside) return outside.address
  throw new HoldfastError('NOT_FOUND', `${server} has no address for ${record}`, {
    object: record,
    next: `check the DNS record on ${server}`,
  })
}

async function createResolver(server: string, { timeoutMs = 2_000 }: ResolveAddressOptions): Promise<Resolver> {
  const { host, port } = parseNameServer(server)
  const address = isIP(host) ? host : (await lookup(host)).address
  // Create a new resolver for each lookup, because a reused resolver may cache answers.
  const resolver = new Resolver({ timeout: timeoutMs, tries: 1 })
  resolver.setServers([formatNameServer(address, port)])
  return resolver
}

/** Returns an empty list if the name or type does not exist, or if the server does not serve the zone. */
async function awaitAnswer(question: Promise<string[]>, name: string, server: string): Promise<string[]> {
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
