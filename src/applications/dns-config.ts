/** Schema of a DNS record that a failover changes, with RFC 2136 or in Route 53. */
import { z } from 'zod'
import { awsKey, name, plainUrl, secret } from '../util/settings/values.ts'

const ttl = z.number().int().default(30).describe('TTL of the record, in seconds')
const rfc2136 = z.strictObject({
  type: z.literal('rfc2136'),
  server: z.string().describe('primary name server, as address:port'),
  zone: z.string().describe('DNS zone, like example.com'),
  record: z.string().describe('DNS name that clients connect to'),
  ttl,
  key: z.strictObject({
    name: z.string().describe('name of the TSIG key'),
    algorithm: z.string().default('hmac-sha256'),
    secret,
  }),
  servers: z
    .array(z.string())
    .optional()
    .describe('all authoritative name servers, as address:port; by default the NS records of the zone'),
})
const route53 = z.strictObject({
  type: z.literal('route53'),
  zone: z.string().describe('ID of the hosted zone'),
  record: z.string().describe('DNS name that clients connect to'),
  ttl,
  recordType: z.enum(['A', 'CNAME', 'ALIAS']).default('A'),
  values: z.record(name, z.string()).optional().describe('value of the record for each site; by default its address'),
  aliasZone: z
    .union([z.string(), z.record(name, z.string())])
    .optional()
    .describe('hosted zone ID of the ALIAS target, or one ID per site'),
  setIdentifier: z.string().optional().describe('identifier of a weighted record set'),
  weight: z.number().int().optional().describe('weight of that record set'),
  endpoint: plainUrl.optional().describe('URL of a Route 53-compatible endpoint, if not AWS'),
  region: z.string().default('us-east-1'),
  accessKeyId: awsKey,
  secretAccessKey: secret.optional(),
})
export const trafficSchema = z.discriminatedUnion('type', [rfc2136, route53])
/** A DNS record that a failover points to the new primary. */
export type TrafficConfig = z.infer<typeof trafficSchema>
export type Rfc2136Config = z.infer<typeof rfc2136>
export type Route53Config = z.infer<typeof route53>
