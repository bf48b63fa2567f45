/** Decides whether an address belongs to this machine. */
import { lookup } from 'node:dns/promises'
import { BlockList, isIP } from 'node:net'
import { hostname, networkInterfaces } from 'node:os'
import { until } from '../concurrency/wait.ts'

/** Short, because the name server may have been lost with a region. */
const LOOKUP_TIMEOUT_MS = 2_000

/**
 * Returns a test for whether a host is an IP address in one of `ranges`, such as `10.0.0.0/8` or `::1`. The host may be
 * in brackets. Entries that are not ranges are ignored.
 */
export function matchAddressRanges(ranges: readonly string[]): (host: string) => boolean {
  const getFamily = (address: string) => (isIP(address) === 4 ? 'ipv4' : 'ipv6')
  const list = new BlockList()
  for (const range of ranges) {
    const [, address = '', bits] = /^([^/]+)(?:\/(\d+))?$/.exec(range) ?? []
    const maxBits = isIP(address) === 4 ? 32 : 128
    if (isIP(address)) list.addSubnet(address, Math.min(Number(bits ?? maxBits), maxBits), getFamily(address))
  }
  return (host) => {
    const address = host.replace(/^\[|\]$/g, '')
    return isIP(address) !== 0 && list.check(address, getFamily(address))
  }
}

const isLoopbackAddress = matchAddressRanges(['127.0.0.0/8', '::1'])

/** Returns true for `localhost` and the loopback addresses. */
export const isLoopback = (host: string): boolean => host === 'localhost' || isLoopbackAddress(host)

/** Returns true for a loopback host, the path or abstract name of a Unix socket, and libpq's empty default host. */
export const isLoopbackOrSocket = (host: string): boolean => /^([/@]|$)/.test(host) || isLoopback(host)

/** Returns true for link-local addresses and the addresses of cloud metadata services, which hand out credentials. */
export const isMetadataAddress = matchAddressRanges([
  '169.254.0.0/16',
  '100.100.100.200',
  '168.63.129.16',
  'fe80::/10',
  'fd00:ec2::/32',
])

/**
 * Returns true if `host` is a loopback address, an address of a network interface, or this machine's name. Does not
 * resolve names.
 */
export function isThisMachine(host: string): boolean {
  const addresses = Object.values(networkInterfaces()).flatMap((entries = []) => entries.map(({ address }) => address))
  return isLoopback(host) || [hostname(), ...addresses].includes(host.replace(/^\[|\]$/g, ''))
}

/**
 * Like {@link isThisMachine}, but also resolves a name. False does not guarantee that the host is another machine: it
 * may be behind NAT, or the lookup may have failed.
 */
export async function resolvesToThisMachine(host: string): Promise<boolean> {
  if (isThisMachine(host)) return true
  if (isIP(host)) return false
  const found = await until(() => lookup(host, { all: true }), {
    timeoutMs: LOOKUP_TIMEOUT_MS,
    label: `the address of ${host}`,
  }).catch(() => [])
  return found.length > 0 && found.every(({ address }) => isThisMachine(address))
}
