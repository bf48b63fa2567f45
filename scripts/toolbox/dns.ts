/**
 * Starts a local BIND 9 server for one zone, which accepts TSIG-signed updates. Also provides uncached DNS lookups against such a server.
 */
import { randomBytes } from 'node:crypto'
import { writeFile } from 'node:fs/promises'
import { lookup, Resolver } from 'node:dns/promises'
import { join } from 'node:path'
import { errors, messageOf } from '../../src/core/errors.ts'
import { formatNameServer, normalizeDnsName, parseNameServer } from '../../src/failover/dns/records.ts'
import { run } from '../../src/process/run.ts'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { type Server, createServerDir, startServer } from './server.ts'

export interface DnsRecord {
  name: string
  type: string
  ttl: number
  value: string
}

export interface TsigKey {
  name: string
  algorithm: string
  secret: string
}

export interface DnsOptions {
  /** Directory for the configuration, the zone and its journal. Defaults to a temporary directory that `stop()` removes. */
  dir?: string
  zone: string
  /** Records in addition to SOA and NS. Names and values use zone file syntax: relative, or absolute with a trailing dot. */
  records: DnsRecord[]
  address?: string
  port?: number
  key?: TsigKey
  /** If set, runs as a secondary that transfers the zone from this server (`address:port`). */
  primary?: string
  /** Secondaries (`address:port`) to notify of each change. */
  notify?: string[]
}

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
  const configFile = join(dir, 'named.conf')
  await writeFile(configFile, renderNamedConf({ ...options, dir, address, port, key, lockFile: await lockFileOption() }), { mode: 0o600 })
  if (!options.primary) await writeFile(join(dir, 'zone.db'), renderZoneFile(options.records, address))
  const started = await startServer({
    what: `the name server on ${server}`,
    // `-g` runs in the foreground and logs to stderr instead of syslog. One thread is enough, and stops faster.
    command: { program: findProgram('named'), args: ['-g', '-n', '1', '-c', configFile], cwd: dir },
    logFile: join(dir, 'named.log'),
    isReady: () => isServingZone(server, options.zone),
    cleanUp: remove,
  })
  return { server, address, port, zone: options.zone, key, ...started }
}

interface ResolvedDnsOptions extends DnsOptions {
  dir: string
  address: string
  port: number
  key: TsigKey
  lockFile: string
}

/**
 * Returns the configuration line that disables BIND's lock file, so that several servers can run on one machine. Returns an empty string
 * for BIND 9.20 and later, which reject the option.
 */
async function lockFileOption(): Promise<string> {
  const { stdout } = await run({ program: findProgram('named'), args: ['-v'] })
  return Number(/^BIND 9\.(\d+)/.exec(stdout)?.[1]) < 20 ? 'lock-file none;' : ''
}

// Sets every path explicitly, so that the server can run as any user and next to another BIND instance.
function renderNamedConf({ dir, zone, address, port, key, lockFile, primary, notify = [] }: ResolvedDnsOptions): string {
  const role = primary
    ? `type secondary; file "zone.db"; masterfile-format text; primaries { ${withPort(primary)}; };`
    : `type primary; file "zone.db"; allow-update { key "${key.name}"; };`
  return `key "${key.name}" { algorithm ${key.algorithm}; secret "${key.secret}"; };
options {
  directory "${dir}";
  listen-on port ${port} { ${address}; };
  listen-on-v6 { none; };
  pid-file "${join(dir, 'named.pid')}";
  session-keyfile "${join(dir, 'session.key')}";
  ${lockFile}
  managed-keys-directory "${dir}";
  recursion no;
  dnssec-validation no;
  notify ${notify.length > 0 ? 'explicit' : 'no'};
  also-notify { ${notify.map((secondary) => `${withPort(secondary)};`).join(' ')} };
  transfer-source ${address};
  notify-source ${address};
  notify-delay 0;
};
controls { };
zone "${zone}" { ${role} };
`
}

function withPort(server: string): string {
  const [address, port] = server.split(':')
  return `${address} port ${port}`
}

function renderZoneFile(records: DnsRecord[], address: string): string {
  const lines = records.map(({ name, type, ttl, value }) => `${name} ${ttl} IN ${type} ${value}`)
  return ['$TTL 60', '@ IN SOA ns hostmaster 1 60 60 600 5', '@ IN NS ns', `ns IN A ${address}`, ...lines, ''].join('\n')
}

async function isServingZone(server: string, zone: string): Promise<boolean> {
  const resolver = new Resolver({ timeout: 500, tries: 1 })
  resolver.setServers([server])
  return resolver.resolveSoa(zone).then(
    () => true,
    () => false,
  )
}

/** Maximum number of CNAME records to follow. A longer chain is treated as a loop. */
const MAX_ALIASES = 8

/**
 * Resolves a record to an IPv4 address on one name server (`address:port`), without caching. Follows CNAMEs, and uses the system resolver
 * for a target outside the server's zones.
 *
 * @throws NOT_FOUND if the record has no address.
 * @throws TRAFFIC_UNCONFIRMED if the server does not answer.
 */
export async function resolveCurrentAddress(record: string, server: string, { timeoutMs = 2_000 } = {}): Promise<string> {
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
  throw errors.notFound(`${server} has no address for ${record}`, { object: record, next: `check the DNS record on ${server}` })
}

/** Waits for a DNS query's records. Returns an empty list if the name or type does not exist, or if the server does not serve the zone. */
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
