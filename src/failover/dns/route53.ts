/**
 * DNS provider for Amazon Route 53. Submits one change batch, waits for the status INSYNC and reads the record back.
 *
 * Route 53 rejects a CREATE or DELETE that conflicts with a concurrent change, but applies an UPSERT unconditionally.
 * The provider therefore checks that the record set still has the expected value just before it submits an UPSERT.
 */
import { isIP } from 'node:net'
import {
  type Change,
  ChangeResourceRecordSetsCommand,
  GetChangeCommand,
  GetHostedZoneCommand,
  ListResourceRecordSetsCommand,
  type ListResourceRecordSetsRequest,
  type ListResourceRecordSetsResponse,
  type ResourceRecordSet,
  Route53Client,
} from '@aws-sdk/client-route-53'
import { readAllPages } from '../../util/network/pages.ts'
import type { Route53Config } from '../../config/schema.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { secondsSince } from '../../core/format.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { confirmOnNameServers } from './name-servers.ts'
import {
  ADDRESS_RECORD_TYPES,
  describeRecordState,
  type DnsConfirmation,
  type DnsDestination,
  type DnsProvider,
  type DnsRecordSet,
  type DnsRecordState,
  type DnsWaitOptions,
  formatNameServer,
  normalizeDnsName,
  dnsCacheExpiresAt,
  recordConflictError,
  recordForAddress,
  runPrecheck,
  toAbsoluteName,
} from './records.ts'
import { UNCACHED_AWS_FILES } from '../../util/network/aws-credentials.ts'
import { getAwsProxyOptions } from '../../util/network/proxy.ts'

const CONFIRM_TIMEOUT_MS = 180_000

export function createRoute53(config: Route53Config): DnsProvider {
  const record = normalizeDnsName(config.record)
  const list = ({ signal }: DnsWaitOptions) =>
    withRoute53Client(config, (client) => listAddressSets(client, config, signal))
  const current = async (options: DnsWaitOptions) => toRecordState(record, await list(options))
  const requireSets = (found: AddressSet[], expected: AddressSet[]) => {
    if (areSetsEqual(found, expected)) return
    throw recordConflictError(
      `route53 ${record} in zone ${config.zone}`,
      toRecordState(record, expected),
      toRecordState(record, found),
    )
  }

  const confirm = async (target: AddressSet[], options: DnsWaitOptions): Promise<DnsConfirmation> => {
    const { signal, timeoutMs = CONFIRM_TIMEOUT_MS } = options
    requireSets(await list(options), target)
    const servers = await listPublicServers(config, target, signal)
    const { confirmedBy, silent } = await confirmOnNameServers(servers, toRecordState(record, target), {
      signal,
      timeoutMs,
      required: [],
    })
    return { confirmedBy: ['route53 record set', ...confirmedBy], silent }
  }

  const move: DnsProvider['move'] = async (to, options) => {
    const startedAt = performance.now()
    const found = await list(options)
    const expected = options.previous?.sets.map(({ exact }) => exact as unknown as AddressSet) ?? found
    const target = buildTargetSets(config, to, expected)
    const changed = !areSetsEqual(found, target)
    if (changed) requireSets(found, expected)
    // The change ID of an interrupted attempt is lost. Submit the same change again to get an ID to wait for.
    const isMove = !areSetsEqual(expected, target)
    const changes = isMove ? buildChangeBatch(found, target) : []
    if (changes.length > 0)
      await withRoute53Client(config, (client) => submitAndAwaitInsync(client, config, changes, options))
    const confirmation = await confirm(target, options)
    if (changes.length > 0) confirmation.confirmedBy.unshift('route53 INSYNC')
    const previous = toRecordState(record, expected)
    const now = toRecordState(record, target)
    const cachedUntil = dnsCacheExpiresAt(previous, isMove)
    return { changed, previous, now, ...confirmation, seconds: secondsSince(startedAt), dnsCacheExpiresAt: cachedUntil }
  }

  const precheck: DnsProvider['precheck'] = async (options) => [
    await runPrecheck('record can be read', async () => `${record} is ${describeRecordState(await current(options))}`),
  ]
  return { current, precheck, move }
}

/**
 * Returns the public name servers on which a record change can be confirmed. The list is empty for a private zone or a
 * custom endpoint. The list is also empty for aliases and routing policies, because their DNS answers can differ from
 * the stored record set.
 */
async function listPublicServers(
  config: Route53Config,
  target: AddressSet[],
  abortSignal: AbortSignal,
): Promise<string[]> {
  const isPlain =
    config.recordType !== 'ALIAS' && config.setIdentifier === undefined && target.every(({ TTL }) => TTL !== undefined)
  if (!isPlain || config.endpoint) return []
  const zone = await withRoute53Client(config, (client) =>
    client.send(new GetHostedZoneCommand({ Id: config.zone }), { abortSignal }),
  )
  if (zone.HostedZone?.Config?.PrivateZone) return []
  return (zone.DelegationSet?.NameServers ?? []).map((name) => formatNameServer(normalizeDnsName(name), 53))
}

type AddressSet = ResourceRecordSet & { Name: string; Type: 'A' | 'AAAA' | 'CNAME' }

/** Decodes the octal escapes that Route 53 uses for `*` and other special characters in names. */
function unescapeName(name: string): string {
  return normalizeDnsName(
    name.replace(/\\(\d{3})/g, (_, code: string) => String.fromCharCode(Number.parseInt(code, 8))),
  )
}

function toRecordState(record: string, sets: AddressSet[]): DnsRecordState {
  return { record, sets: sets.map(toRecordSet) }
}

function toRecordSet(set: AddressSet): DnsRecordSet {
  const alias = set.AliasTarget
  const values = alias
    ? [`alias ${normalizeDnsName(alias.DNSName ?? '')}`]
    : (set.ResourceRecords ?? []).map(({ Value = '' }) => (set.Type === 'CNAME' ? toAbsoluteName(Value) : Value))
  const exact = JSON.parse(JSON.stringify(set)) as Record<string, unknown>
  return { type: set.Type, ttl: set.TTL === undefined ? undefined : Number(set.TTL), values: values.sort(), exact }
}

/** Returns true if two lists of record sets are equivalent, regardless of order and the spelling of names. */
function areSetsEqual(a: AddressSet[], b: AddressSet[]): boolean {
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
 * Builds the record sets that point the name to a site. Preserves routing attributes such as the identifier, weight,
 * failover role and health check. An existing IPv6 alias moves together with the IPv4 alias.
 */
function buildTargetSets(config: Route53Config, to: DnsDestination, previous: AddressSet[]): AddressSet[] {
  const value = config.values?.[to.site] ?? to.address
  const routing = getRoutingAttributes(config, previous[0])
  const Name = toAbsoluteName(config.record)
  if (config.recordType === 'ALIAS') {
    const zone = typeof config.aliasZone === 'string' ? config.aliasZone : config.aliasZone?.[to.site]
    if (!zone)
      throw errors.configInvalid(
        `the alias ${config.record} needs aliasZone, the hosted zone id of its target at site ${to.site}`,
        {
          object: config.record,
        },
      )
    const AliasTarget = {
      HostedZoneId: zone,
      DNSName: toAbsoluteName(value),
      EvaluateTargetHealth: previous.find((set) => set.AliasTarget)?.AliasTarget?.EvaluateTargetHealth ?? false,
    }
    const types = previous.some((set) => set.Type === 'AAAA' && set.AliasTarget)
      ? (['A', 'AAAA'] as const)
      : (['A'] as const)
    return types.map((Type) => ({ Name, Type, ...routing, AliasTarget }))
  }
  const found = recordForAddress(value)
  if (config.recordType === 'A' ? !isIP(value) : isIP(value)) {
    const required =
      config.recordType === 'A'
        ? 'an IP address; for a host name set recordType: CNAME'
        : 'a host name; for an address set recordType: A'
    throw errors.configInvalid(`Cannot point ${config.record} to site ${to.site}: "${value}" is not ${required}`, {
      object: config.record,
    })
  }
  return [{ Name, Type: found.type, ...routing, TTL: config.ttl, ResourceRecords: [{ Value: found.value }] }]
}

function getRoutingAttributes({ record, setIdentifier, weight }: Route53Config, previous: AddressSet | undefined) {
  const {
    Name: _name,
    Type: _type,
    TTL: _ttl,
    ResourceRecords: _records,
    AliasTarget: _alias,
    ...routing
  } = { ...previous }
  if (setIdentifier && !previous && weight === undefined) {
    throw errors.configInvalid(`Cannot create the record set "${setIdentifier}" of ${record}: it needs a weight`, {
      object: record,
    })
  }
  return { ...routing, SetIdentifier: setIdentifier || routing.SetIdentifier, Weight: weight ?? routing.Weight }
}

/**
 * Builds the changes for one atomic batch. A set of the same type is updated with UPSERT, and a change of type is a
 * DELETE and a CREATE.
 */
function buildChangeBatch(from: AddressSet[], to: AddressSet[]): Change[] {
  const matches = (a: AddressSet) => (b: AddressSet) => a.Type === b.Type && a.SetIdentifier === b.SetIdentifier
  const removed = from.filter((set) => !to.some(matches(set)))
  return [
    ...removed.map((ResourceRecordSet): Change => ({ Action: 'DELETE', ResourceRecordSet })),
    // Use CREATE for a new set, because it fails if the set was created concurrently.
    ...to.map(
      (ResourceRecordSet): Change => ({
        Action: from.some(matches(ResourceRecordSet)) ? 'UPSERT' : 'CREATE',
        ResourceRecordSet,
      }),
    ),
  ]
}

/**
 * Calls `send` with a new Route 53 client, and converts errors to Holdfast errors. Clients are not reused, because the
 * credentials may be rotated between calls.
 */
async function withRoute53Client<T>(config: Route53Config, send: (client: Route53Client) => Promise<T>): Promise<T> {
  const { accessKeyId, secretAccessKey, region, endpoint } = config
  const credentials =
    accessKeyId && secretAccessKey
      ? { accessKeyId: await resolveSecret(accessKeyId), secretAccessKey: await resolveSecret(secretAccessKey) }
      : undefined
  const agent = getAwsProxyOptions(region, endpoint ?? 'https://route53.amazonaws.com')
  const client = new Route53Client({
    region,
    maxAttempts: 4,
    requestHandler: { connectionTimeout: 5_000, requestTimeout: 20_000, httpAgent: agent, httpsAgent: agent },
    endpoint,
    credentials,
    ...UNCACHED_AWS_FILES,
  })
  try {
    return await send(client)
  } catch (error) {
    throw translateRoute53Error(error, config)
  } finally {
    client.destroy()
  }
}

/**
 * Lists the A, AAAA and CNAME record sets of the configured DNS name, filtered by `setIdentifier` if that is
 * configured.
 */
async function listAddressSets(
  client: Route53Client,
  config: Route53Config,
  signal: AbortSignal,
): Promise<AddressSet[]> {
  const { zone, record, setIdentifier } = config
  const found: AddressSet[] = []
  const listOwnSets = ({ ResourceRecordSets: sets = [] }: ListResourceRecordSetsResponse) =>
    sets.filter((set) => unescapeName(set.Name ?? '') === normalizeDnsName(record))
  const pages = readAllPages<ListResourceRecordSetsResponse, Partial<ListResourceRecordSetsRequest>>({
    first: { StartRecordName: toAbsoluteName(record) },
    request: (from) =>
      client.send(new ListResourceRecordSetsCommand({ HostedZoneId: zone, ...from }), { abortSignal: signal }),
    // Results are sorted by name, so stop at the first other name.
    getNext: (page) =>
      page.IsTruncated && listOwnSets(page).length === (page.ResourceRecordSets?.length ?? 0)
        ? {
            StartRecordName: page.NextRecordName,
            StartRecordType: page.NextRecordType,
            StartRecordIdentifier: page.NextRecordIdentifier,
          }
        : undefined,
    createError: (reason) => new Error(reason),
  })
  for await (const page of pages)
    found.push(
      ...listOwnSets(page).filter(
        (set): set is AddressSet => set.Name !== undefined && ADDRESS_RECORD_TYPES.includes(set.Type ?? ''),
      ),
    )
  const mismatched = found.find((set) => (set.SetIdentifier === undefined) !== (setIdentifier === undefined))
  if (mismatched) {
    const problem = setIdentifier
      ? `is a single record set, without an identifier "${setIdentifier}"`
      : `has several record sets (${found.map((set) => set.SetIdentifier).join(', ')})`
    throw errors.configInvalid(`${record} ${problem}`, {
      object: record,
      next: setIdentifier ? 'remove setIdentifier' : 'set setIdentifier to the record set to change',
    })
  }
  return found.filter((set) => set.SetIdentifier === setIdentifier)
}

/** Submits an atomic change batch, and waits until every name server of Route 53 has it. */
async function submitAndAwaitInsync(
  client: Route53Client,
  { zone, record }: Route53Config,
  Changes: Change[],
  options: DnsWaitOptions,
) {
  const { signal, timeoutMs = CONFIRM_TIMEOUT_MS } = options
  const command = new ChangeResourceRecordSetsCommand({ HostedZoneId: zone, ChangeBatch: { Changes } })
  const Id = (await client.send(command, { abortSignal: signal })).ChangeInfo?.Id ?? ''
  const isInsync = async () =>
    (await client.send(new GetChangeCommand({ Id }), { abortSignal: signal })).ChangeInfo?.Status === 'INSYNC'
  if (
    await becomesTrue(isInsync, { timeoutMs, everyMs: 1_000, label: `change ${Id} of ${record} to be INSYNC`, signal })
  )
    return
  throw errors.trafficUnconfirmed(`the change of ${record} is still PENDING after ${timeoutMs / 1000} s`, {
    object: record,
    next: `aws route53 get-change --id ${Id}`,
  })
}

const ACCESS_DENIED_ERRORS =
  /^(AccessDenied|AccessDeniedException|InvalidClientTokenId|UnrecognizedClientException|SignatureDoesNotMatch|ExpiredToken|ExpiredTokenException|InvalidSignatureException|CredentialsProviderError|NotAuthorized)/

function translateRoute53Error(error: unknown, { record, zone }: Route53Config): HoldfastError {
  if (error instanceof HoldfastError) return error
  const name = error instanceof Error ? error.name : ''
  const message = `${name}: ${messageOf(error)}`
  const options = { object: record, cause: error }
  if (name === 'AbortError') return errors.cancelled(`the change of ${record} was cancelled`, options)
  if (ACCESS_DENIED_ERRORS.test(name))
    return errors.trafficDenied(`Route 53 denies access to ${record} in zone ${zone} (${message})`, {
      ...options,
      next: 'allow route53:ListResourceRecordSets, ChangeResourceRecordSets, GetChange and GetHostedZone',
    })
  if (name === 'NoSuchHostedZone')
    return errors.configInvalid(`there is no hosted zone ${zone} (${message})`, {
      ...options,
      next: 'aws route53 list-hosted-zones',
    })
  if (name === 'InvalidChangeBatch')
    return errors.trafficConflict(`Route 53 refuses the change of ${record}; nothing was changed (${message})`, options)
  if (name === 'InvalidInput' || name === 'InvalidDomainName')
    return errors.configInvalid(`Route 53 rejects the change of ${record} (${message})`, options)
  return errors.trafficUnconfirmed(`a call to Route 53 for ${record} failed (${message})`, {
    ...options,
    next: 'check that the worker can reach the Route 53 API',
  })
}
