import { isIP } from 'node:net'
import { HoldfastError } from '../../core/errors.ts'

/** Converts a DNS name to lower case and removes the trailing dot, so that names can be compared. */
export function normalizeDnsName(name: string): string {
  return name.toLowerCase().replace(/\.$/, '')
}

/** Returns the name with a trailing dot, so that no search domain or zone is appended. */
export function toAbsoluteName(name: string): string {
  return `${normalizeDnsName(name)}.`
}

/** Returns the record type and canonical value for an address: A or AAAA for an IP address, and CNAME for a host name. */
export function recordForAddress(address: string): { type: 'A' | 'AAAA' | 'CNAME'; value: string } {
  const family = isIP(address)
  if (family === 4) return { type: 'A', value: address }
  if (family === 6) return { type: 'AAAA', value: new URL(`http://[${address}]`).hostname.slice(1, -1) }
  return { type: 'CNAME', value: toAbsoluteName(address) }
}

/**
 * Parses a name server address such as `10.0.0.53`, `[fd00::53]:53` or `ns1.example.com:5353`. The default port is 53.
 * @throws CONFIG_INVALID if the address is malformed.
 */
export function parseNameServer(server: string): { host: string; port: number } {
  const found = /^(?:\[([0-9a-fA-F:.]+)\]|([^:[\]\s]+))(?::(\d{1,5}))?$/.exec(server)
  const host = found?.[1] ?? found?.[2]
  if (!host)
    throw new HoldfastError(
      'CONFIG_INVALID',
      `"${server}" is not the address of a name server: write address:port, like 10.0.0.53:53 or [fd00::53]:53`,
      {
        object: server,
      },
    )
  return { host, port: Number(found?.[3] ?? 53) }
}

/** Formats `host:port`, with brackets around an IPv6 address. */
export function formatNameServer(host: string, port: number): string {
  return isIP(host) === 6 ? `[${host}]:${port}` : `${host}:${port}`
}
