/**
 * Starts a local BIND 9 server for one zone, which accepts TSIG-signed updates. Also provides uncached DNS lookups
 * against such a server.
 */
import { randomBytes } from 'node:crypto'
import { lookup, Resolver } from 'node:dns/promises'
import { join } from 'node:path'
import { errors, messageOf } from '../../src/core/errors.ts'
import {
  isServingZone,
  type NamedOptions,
  type TsigKey,
  writeNamedConfig,
} from '../../src/failover/dns/named-config.ts'
import { formatNameServer, normalizeDnsName, parseNameServer } from '../../src/failover/dns/records.ts'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { type Server, createServerDir, startServer } from './server.ts'

/** Without `dir`, the server uses a temporary directory that `stop()` removes. */
export type DnsOptions = Pick<NamedOptions, 'zone' | 'records'> & Partial<NamedOptions>

export interface DnsServer extends Server {
  /** The server's address as `address:port`, the format that holdfast.yaml uses. */
  server: string
  address: string
  port: number
  zone: string
  key: TsigKey
}

/** Starts the server; resolves once it answers for the zone. */
export async function startDns(options: DnsOptions): Promise<DnsServer> {
  const address = options.address ?? '127.0.0.1'
  const port = options.port ?? (await freePort(address))
  const server = `${address}:${port}`
  const key = options.key ?? { name: 'holdfast', algorithm: 'hmac-sha256', secret: randomBytes(32).toString('base64') }
  const { dir, remove } = await createServerDir(options.dir, 'holdfast-dns-')
  const program = findProgram('named')
  const started = await startServer({
    what: `the name server on ${server}`,
    command: { program, args: await writeNamedConfig(program, { ...options, dir, address, port, key }), cwd: dir },
    logFile: join(dir, 'named.log'),
    isReady: () => isServingZone(server, options.zone),
    cleanUp: remove,
  })
  return { server, address, port, zone: options.zone, key, ...started }
}

/** Maximum number of CNAME records to follow. A longer chain is treated as a loop. */
const MAX_ALIASES = 8

/**
 * Resolves a record to an IPv4 address on one name server (`address:port`), without caching. Follows CNAMEs, and uses
 * the system resolver for a target outside the server's zones.
 *
 * @throws NOT_FOUND if the record has no address.
 * @throws TRAFFIC_UNCONFIRMED if the server does not answer.
 */
export async function resolveCurrentAddress(
  record: string,
  server: string,
  { timeoutMs = 2_000 } = {},
): Promise<string> {
  const { host, port } = parseNameServer(server)
  // Create a new resolver for each lookup, because a reused resolver may cache answers.
  const resolver = new Resolver({ timeout: timeoutMs, tries: 1 })
  resolver.setServers([formatNameServer((await lookup(host)).address, port)])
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
  throw errors.notFound(`${server} has no address for ${record}`, {
    object: record,
    next: `check the DNS record on ${server}`,
  })
}

/**
 * Waits for a DNS query's records. Returns an empty list if the name or type does not exist, or if the server does not
 * serve the zone.
 */
async function awaitAnswer(query: Promise<string[]>, name: string, server: string): Promise<string[]> {
  try {
    return await query
  } catch (error) {
    const code = (error as NodeJS.ErrnoException).code ?? ''
    if (['ENODATA', 'ENOTFOUND', 'EREFUSED'].includes(code)) return []
    throw errors.trafficUnconfirmed(`the name server ${server} does not answer for ${name}: ${messageOf(error)}`, {
      object: server,
      cause: error,
    })
  }
}
