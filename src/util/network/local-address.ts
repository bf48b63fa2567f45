/** Decides whether an address belongs to this machine. */
import { lookup } from 'node:dns/promises'
import { isIP } from 'node:net'
import { hostname, networkInterfaces } from 'node:os'
import { until } from '../concurrency/wait.ts'

/** Short, because the name server may have been lost with a region. */
const LOOKUP_TIMEOUT_MS = 2_000

/**
 * Returns true if `host` is a loopback address, an address of a network interface, or this machine's name. Does not
 * resolve names.
 */
export function isThisMachine(host: string): boolean {
  const addresses = Object.values(networkInterfaces()).flatMap((entries = []) => entries.map(({ address }) => address))
  return /^127(\.\d+){3}$/.test(host) || ['localhost', hostname(), ...addresses].includes(host.replace(/^\[|\]$/g, ''))
}

/**
 * Like {@link isThisMachine}, but also resolves a name. False does not prove that the host is another machine: it may
 * be behind NAT, or the lookup may have failed.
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
