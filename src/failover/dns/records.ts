/**
 * The DNS provider interface, and helpers for record states and DNS names.
 *
 * Record states and reports are plain data without secrets, because they pass between activities and are stored in
 * workflow histories.
 */
import { isIP } from 'node:net'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { HealthCheckResult } from '../../core/records/driver-results.ts'

/** The DNS records that share a name and a type, such as all A records of a host name. */
export interface DnsRecordSet {
  type: string
  /** TTL in seconds. Missing for a Route 53 alias. */
  ttl?: number
  /** The values of the records, in sorted order. */
  values: string[]
  /** The record set in the provider's own format, if that format has additional attributes such as a routing policy. */
  exact?: Record<string, unknown>
}

/** All A, AAAA and CNAME records of a DNS name, grouped by type. `sets` is empty if the name does not exist. */
export interface DnsRecordState {
  record: string
  sets: DnsRecordSet[]
}

export interface DnsDestination {
  site: string
  address: string
}

export interface DnsConfirmation {
  /**
   * Sources that confirmed the change: name servers as `address:port`, or a status of the provider such as
   * `route53 INSYNC`.
   */
  confirmedBy: string[]
  /**
   * Name servers that did not answer. They do not block the change, because they cannot give clients the old address
   * either.
   */
  silent: string[]
}

interface DnsChangeReport extends DnsConfirmation {
  /** False if the record already had the requested value. */
  changed: boolean
  previous: DnsRecordState
  now: DnsRecordState
  seconds: number
  /** Time (ISO 8601) until which DNS resolvers may still return the old address from their caches. */
  dnsCacheExpiresAt: string
}

export interface DnsWaitOptions {
  signal: AbortSignal
  /** How long to wait for the authoritative servers. */
  timeoutMs?: number
}

export const ADDRESS_RECORD_TYPES = ['A', 'AAAA', 'CNAME']

/**
 * Reads and changes the DNS record through which clients find the primary.
 *
 * Methods throw TRAFFIC_CONFLICT if the record has neither the expected nor the requested value, TRAFFIC_DENIED if
 * access is refused, and TRAFFIC_UNCONFIRMED if a retry may succeed.
 */
export interface DnsProvider {
  /**
   * Returns the present state of the record. Pass it to `move` as `previous`, so that a later change is not
   * overwritten.
   */
  current(options: { signal: AbortSignal }): Promise<DnsRecordState>
  /** Checks whether the record could be changed, without changing it. Failures are returned as results. */
  precheck(options: { signal: AbortSignal }): Promise<HealthCheckResult[]>
  /**
   * Points the record to a site, and waits until the authoritative servers return the new value. If `previous` is set,
   * changes the record only if it still has that state. Other record types of the name are not changed. Idempotent.
   */
  move(to: DnsDestination, options: DnsWaitOptions & { previous?: DnsRecordState }): Promise<DnsChangeReport>
}

/** Returns true if both states have the same types, TTLs and values. */
export function isSameRecordState(a: DnsRecordState, b: DnsRecordState): boolean {
  const text = ({ sets }: DnsRecordState) =>
    JSON.stringify(sets.map(({ type, ttl, values }) => [type, ttl ?? null, values]).sort())
  return text(a) === text(b)
}

/** Formats the state of a DNS record for messages, such as `A 10.0.0.1 (30 s)`. */
export function describeRecordState({ sets }: DnsRecordState): string {
  if (sets.length === 0) return 'nothing'
  return sets
    .map(({ type, ttl, values }) => `${type} ${values.join(' ')}${ttl === undefined ? '' : ` (${ttl} s)`}`)
    .join(', ')
}

/**
 * The TTL in seconds that is assumed for a Route 53 alias. An alias uses the TTL of its target, which Route 53 keeps at
 * 60 s.
 */
const ALIAS_TTL = 60

export function dnsCacheExpiresAt(previous: DnsRecordState, changed: boolean): string {
  const ttls = changed ? previous.sets.map(({ ttl }) => ttl ?? ALIAS_TTL) : []
  return new Date(Date.now() + Math.max(0, ...ttls) * 1000).toISOString()
}

/**
 * Creates the TRAFFIC_CONFLICT error for a DNS record that the failover refuses to change, because its current value is
 * unexpected.
 */
export function recordConflictError(name: string, expected: DnsRecordState, found: DnsRecordState): HoldfastError {
  return errors.trafficConflict(
    `Cannot change ${name}: it should be ${describeRecordState(expected)}, but is ${describeRecordState(found)}; nothing was changed`,
    { object: expected.record, details: { expected, found } },
  )
}

/**
 * Runs one read-only test of a DNS provider, and converts its result or error to a check result. Only a cancellation is
 * rethrown.
 */
export async function runPrecheck(name: string, probe: () => Promise<string>): Promise<HealthCheckResult> {
  try {
    return { name, ok: true, detail: await probe() }
  } catch (error) {
    if (!(error instanceof HoldfastError)) return { name, ok: false, detail: messageOf(error) }
    if (error.code === 'CANCELLED') throw error
    return { name, ok: false, detail: error.message, next: error.next }
  }
}

/** Converts a DNS name to lower case and removes the trailing dot, so that names can be compared. */
export function normalizeDnsName(name: string): string {
  return name.toLowerCase().replace(/\.$/, '')
}

/** Returns the name with a trailing dot, so that no search domain or zone is appended. */
export function toAbsoluteName(name: string): string {
  return `${normalizeDnsName(name)}.`
}

/**
 * Returns the record type and canonical value for an address: A or AAAA for an IP address, and CNAME for a host name.
 */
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
  const match = /^(?:\[([0-9a-fA-F:.]+)\]|([^:[\]\s]+))(?::(\d{1,5}))?$/.exec(server)
  const host = match?.[1] ?? match?.[2]
  if (!host)
    throw errors.configInvalid(
      `"${server}" is not the address of a name server: write address:port, like 10.0.0.53:53 or [fd00::53]:53`,
      {
        object: server,
      },
    )
  return { host, port: Number(match?.[3] ?? 53) }
}

/** Formats `host:port`, with brackets around an IPv6 address. */
export function formatNameServer(host: string, port: number): string {
  return isIP(host) === 6 ? `[${host}]:${port}` : `${host}:${port}`
}
