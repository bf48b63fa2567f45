/** Configures a private BIND 9 server for one zone, which accepts TSIG-signed updates. */
import { Resolver } from 'node:dns/promises'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../util/process/run.ts'

interface ZoneRecord {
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

/** The settings of a private name server. */
export interface NamedOptions {
  /** The existing directory for the configuration, the zone and its journal. */
  dir: string
  zone: string
  /**
   * Records in addition to SOA and NS. Names and values use zone file syntax: relative, or absolute with a trailing
   * dot.
   */
  records: ZoneRecord[]
  address: string
  port: number
  key: TsigKey
  /** If set, runs as a secondary that transfers the zone from this server (`address:port`). */
  primary?: string
  /** Secondaries (`address:port`) to notify of each change. */
  notify?: string[]
}

/**
 * Writes `named.conf` and, for a primary, `zone.db`.
 *
 * @param named - The path of the program.
 * @returns The arguments that run the server in the foreground.
 */
export async function writeNamedConfig(named: string, options: NamedOptions): Promise<string[]> {
  const configFile = join(options.dir, 'named.conf')
  await writeFile(configFile, renderNamedConf(options, await lockFileOption(named)), { mode: 0o600 })
  if (!options.primary) await writeFile(join(options.dir, 'zone.db'), renderZoneFile(options))
  // `-g` logs to stderr instead of syslog. One thread is enough, and stops faster.
  return ['-g', '-n', '1', '-c', configFile]
}

/**
 * Returns the configuration line that disables BIND's lock file, so that several servers can run on one machine.
 * Returns an empty string for BIND 9.20 and later, which reject the option.
 */
async function lockFileOption(named: string): Promise<string> {
  const { stdout } = await run({ program: named, args: ['-v'] })
  return Number(/^BIND 9\.(\d+)/.exec(stdout)?.[1]) < 20 ? 'lock-file none;' : ''
}

// Sets every path explicitly, so that the server can run as any user and next to another BIND instance.
function renderNamedConf(
  { dir, zone, address, port, key, primary, notify = [] }: NamedOptions,
  lockFile: string,
): string {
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

function renderZoneFile({ records, address }: NamedOptions): string {
  const lines = records.map(({ name, type, ttl, value }) => `${name} ${ttl} IN ${type} ${value}`)
  return ['$TTL 60', '@ IN SOA ns hostmaster 1 60 60 600 5', '@ IN NS ns', `ns IN A ${address}`, ...lines, ''].join(
    '\n',
  )
}

/** Returns true if the name server at `address:port` answers for the zone. */
export async function isServingZone(server: string, zone: string): Promise<boolean> {
  const resolver = new Resolver({ timeout: 500, tries: 1 })
  resolver.setServers([server])
  return resolver.resolveSoa(zone).then(
    () => true,
    () => false,
  )
}
