/** Which addresses a message may be sent to: a configured URL must not become a way into the network of the worker. */
import { lookup, type LookupOptions } from 'node:dns'
import { BlockList, isIP, type LookupFunction } from 'node:net'
import { HoldfastError } from '../core/errors.ts'

/** Link-local addresses and cloud metadata services, which expose credentials. They are always blocked. */
const BLOCKED_ADDRESSES = createBlockList(['169.254.0.0/16', '100.100.100.200/32', '168.63.129.16/32'], ['fe80::/10', 'fd00:ec2::254/128'])
/** Loopback and private networks. They are blocked unless `notifications.privateAddresses` is set. */
const PRIVATE_ADDRESSES = createBlockList(
  ['0.0.0.0/8', '10.0.0.0/8', '100.64.0.0/10', '127.0.0.0/8', '172.16.0.0/12', '192.168.0.0/16'],
  ['::/128', '::1/128', 'fc00::/7'],
)

function createBlockList(ipv4Ranges: readonly string[], ipv6Ranges: readonly string[]): BlockList {
  const list = new BlockList()
  const add = (family: 'ipv4' | 'ipv6') => (range: string) => {
    const [address = '', bits] = range.split('/')
    list.addSubnet(address, Number(bits), family)
  }
  ipv4Ranges.forEach(add('ipv4'))
  ipv6Ranges.forEach(add('ipv6'))
  return list
}

/**
 * Checks an IP address against the block lists. Host names pass here, and `guardedLookup` checks their resolved addresses.
 *
 * @throws MESSAGE_REFUSED if the address is blocked.
 */
export function requireAllowedAddress(host: string, privateAddresses: boolean): void {
  const address = host.replace(/^\[|\]$/g, '')
  if (isIP(address) === 0) return
  const family = isIP(address) === 4 ? 'ipv4' : 'ipv6'
  const refuse = (why: string, next: string) => {
    throw new HoldfastError('MESSAGE_REFUSED', `Nothing is sent to ${address}: ${why}`, { object: address, next })
  }
  if (BLOCKED_ADDRESSES.check(address, family)) refuse('it is a link-local or metadata address', 'name another receiver')
  if (!privateAddresses && PRIVATE_ADDRESSES.check(address, family))
    refuse('it is on this machine or in a private network', 'set notifications.privateAddresses: true if the receiver is yours')
}

/** Returns a DNS lookup function that fails for blocked addresses. Checking at connection time prevents DNS rebinding. */
export function guardedLookup(privateAddresses: boolean): LookupFunction {
  return (host, options, callback) => {
    lookup(host, { ...(options as LookupOptions), all: true }, (error, addresses) => {
      if (error) return callback(error, '')
      try {
        for (const { address } of addresses) requireAllowedAddress(address, privateAddresses)
      } catch (refusal) {
        return callback(refusal as NodeJS.ErrnoException, '')
      }
      const [first] = addresses
      if (options.all) callback(null, addresses)
      else callback(null, first?.address ?? '', first?.family)
    })
  }
}
