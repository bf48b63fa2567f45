/** Selects the DNS provider of a failover group. */
import type { TrafficConfig } from '../../config/schema.ts'
import type { DnsProvider } from './records.ts'
import { createRfc2136 } from './rfc2136.ts'

/** Loads and creates the RFC 2136 or Route 53 provider for a group's `traffic` configuration. */
export async function createDnsProvider(config: TrafficConfig): Promise<DnsProvider> {
  if (config.type === 'rfc2136') return createRfc2136(config)
  // Loaded lazily, because the AWS SDK is large.
  const { createRoute53 } = await import('./route53.ts')
  return createRoute53(config)
}
