/** Selects the DNS provider of a failover group, and finds the site that a record points to. */
import type { FailoverGroupConfig, TrafficConfig } from '../../config/schema.ts'
import { type DnsProvider, normalizeDnsName, recordForAddress } from './records.ts'
import { createRfc2136 } from './rfc2136.ts'

/** Loads and creates the RFC 2136 or Route 53 provider for a group's `traffic` configuration. */
export async function createDnsProvider(config: TrafficConfig): Promise<DnsProvider> {
  if (config.type === 'rfc2136') return createRfc2136(config)
  // Loaded lazily, because the AWS SDK is large.
  const { createRoute53 } = await import('./route53.ts')
  return createRoute53(config)
}

/**
 * Returns the site that a record points to, or undefined if it points to neither site or to both. Throws if the record
 * cannot be read.
 */
export async function findDnsSite(
  config: TrafficConfig,
  sites: FailoverGroupConfig['sites'],
  signal: AbortSignal,
): Promise<string | undefined> {
  const { sets } = await (await createDnsProvider(config)).current({ signal })
  const values = sets.flatMap((set) => set.values).map((value) => normalizeDnsName(value.replace(/^alias /, '')))
  const matching = Object.entries(sites).filter(([name, { address }]) => {
    const target = (config.type === 'route53' && config.values?.[name]) || address
    return values.includes(normalizeDnsName(recordForAddress(target).value))
  })
  return matching.length === 1 ? matching[0]?.[0] : undefined
}
