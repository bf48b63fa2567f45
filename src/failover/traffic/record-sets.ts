import type { Change, ResourceRecordSet } from '@aws-sdk/client-route-53'
import { isIP } from 'node:net'
import type { Route53Config } from '../../config/schema.ts'
import { HoldfastError } from '../../core/errors.ts'
import { toAbsoluteName, normalizeDnsName, recordForAddress } from './names.ts'
import type { DnsDestination, DnsRecordSet, DnsRecordState } from './traffic.ts'

export type AddressSet = ResourceRecordSet & { Name: string; Type: 'A' | 'AAAA' | 'CNAME' }

export function isAddressSet(set: ResourceRecordSet): set is AddressSet {
  return set.Name !== undefined && (set.Type === 'A' || set.Type === 'AAAA' || set.Type === 'CNAME')
}

/** Decodes the octal escapes that Route 53 uses for `*` and other special characters in names. */
export function unescapeName(name: string): string {
  return normalizeDnsName(name.replace(/\\(\d{3})/g, (_, code: string) => String.fromCharCode(Number.parseInt(code, 8))))
}

export function toRecordState(record: string, sets: AddressSet[]): DnsRecordState {
  return { record, sets: sets.map(toRecordSet) }
}

/** Returns the original Route 53 record sets that a state was built from. */
export function toRoute53Sets({ sets }: DnsRecordState): AddressSet[] {
  return sets.map(({ exact }) => exact as unknown as AddressSet)
}

function toRecordSet(set: AddressSet): DnsRecordSet {
  const alias = set.AliasTarget
  const values = alias
    ? [`alias ${normalizeDnsName(alias.DNSName ?? '')}`]
    : (set.ResourceRecords ?? []).map(({ Value = '' }) => (set.Type === 'CNAME' ? toAbsoluteName(Value) : Value))
  const exact = JSON.parse(JSON.stringify(set)) as Record<string, unknown>
  return { type: set.Type, ...(set.TTL === undefined ? {} : { ttl: Number(set.TTL) }), values: values.sort(), exact }
}

/** Returns true if both lists are equivalent, regardless of order and the spelling of names. */
export function areSetsEqual(a: AddressSet[], b: AddressSet[]): boolean {
  const text = (sets: AddressSet[]) => JSON.stringify(sets.map(canonicalizeSet).sort())
  return text(a) === text(b)
}

function canonicalizeSet(set: AddressSet): string {
  const { Name, ResourceRecords = [], AliasTarget, ...rest } = set
  const { values } = toRecordSet(set)
  const alias = AliasTarget && [AliasTarget.HostedZoneId, AliasTarget.EvaluateTargetHealth ?? false]
  const attributes = Object.entries(rest)
    .filter(([, value]) => value !== undefined)
    .sort(([x], [y]) => (x < y ? -1 : 1))
  return JSON.stringify([unescapeName(Name), values, ResourceRecords.length, alias ?? null, attributes])
}

/**
 * Builds the record sets that point the name to a site. Preserves routing attributes such as the identifier, weight, failover role and
 * health check. An existing IPv6 alias moves together with the IPv4 alias.
 */
export function buildTargetSets(config: Route53Config, to: DnsDestination, previous: AddressSet[]): AddressSet[] {
  const value = config.values?.[to.site] ?? to.address
  const routing = getRoutingAttributes(config, previous[0])
  const Name = toAbsoluteName(config.record)
  if (config.recordType === 'ALIAS') {
    const zone = typeof config.aliasZone === 'string' ? config.aliasZone : config.aliasZone?.[to.site]
    if (!zone)
      throw new HoldfastError(
        'CONFIG_INVALID',
        `the alias ${config.record} needs aliasZone, the hosted zone id of its target at site ${to.site}`,
        { object: config.record },
      )
    const AliasTarget = {
      HostedZoneId: zone,
      DNSName: toAbsoluteName(value),
      EvaluateTargetHealth: previous.find((set) => set.AliasTarget)?.AliasTarget?.EvaluateTargetHealth ?? false,
    }
    const types = previous.some((set) => set.Type === 'AAAA' && set.AliasTarget) ? (['A', 'AAAA'] as const) : (['A'] as const)
    return types.map((Type) => ({ Name, Type, ...routing, AliasTarget }))
  }
  const found = recordForAddress(value)
  if (config.recordType === 'A' ? !isIP(value) : isIP(value)) {
    const right =
      config.recordType === 'A' ? 'an IP address; for a host name set recordType: CNAME' : 'a host name; for an address set recordType: A'
    throw new HoldfastError('CONFIG_INVALID', `Cannot point ${config.record} to site ${to.site}: "${value}" is not ${right}`, {
      object: config.record,
    })
  }
  return [{ Name, Type: found.type, ...routing, TTL: config.ttl, ResourceRecords: [{ Value: found.value }] }]
}

type Routing = Omit<AddressSet, 'Name' | 'Type' | 'TTL' | 'ResourceRecords' | 'AliasTarget'>

function getRoutingAttributes({ record, setIdentifier, weight }: Route53Config, previous: AddressSet | undefined): Routing {
  const {
    Name: _name,
    Type: _type,
    TTL: _ttl,
    ResourceRecords: _records,
    AliasTarget: _alias,
    ...kept
  } = previous ?? ({} as Partial<AddressSet>)
  if (setIdentifier && !previous && weight === undefined) {
    throw new HoldfastError('CONFIG_INVALID', `Cannot create the record set "${setIdentifier}" of ${record}: it needs a weight`, {
      object: record,
    })
  }
  return { ...kept, ...(setIdentifier ? { SetIdentifier: setIdentifier } : {}), ...(weight === undefined ? {} : { Weight: weight }) }
}

/**
 * Builds the changes for one atomic batch. A set of the same type is updated with UPSERT, and a change of type is a DELETE and a CREATE.
 */
export function buildChangeBatch(from: AddressSet[], to: AddressSet[]): Change[] {
  const matches = (a: AddressSet) => (b: AddressSet) => a.Type === b.Type && a.SetIdentifier === b.SetIdentifier
  const gone = from.filter((set) => !to.some(matches(set)))
  return [
    ...gone.map((ResourceRecordSet): Change => ({ Action: 'DELETE', ResourceRecordSet })),
    // Use CREATE for a new set, because it fails if the set was created concurrently.
    ...to.map((ResourceRecordSet): Change => ({ Action: from.some(matches(ResourceRecordSet)) ? 'UPSERT' : 'CREATE', ResourceRecordSet })),
  ]
}
