/**
 * DNS provider for Amazon Route 53. It submits one change batch, waits for INSYNC and reads the record back.
 *
 * Route 53 has no conditional UPSERT, so an existing set is compared just before it is changed. Route 53 checks CREATE and DELETE itself.
 */
import { isIP } from 'node:net'
import {
  type Change,
  ChangeResourceRecordSetsCommand,
  GetChangeCommand,
  GetHostedZoneCommand,
  ListResourceRecordSetsCommand,
  type ResourceRecordSet,
  Route53Client,
} from '@aws-sdk/client-route-53'
import type { Route53Config } from '../../config/schema.ts'
import { resolveSecret } from '../../config/secrets.ts'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import { confirmOnNameServers } from './name-servers.ts'
import {
  describeRecordState,
  type DnsChangeReport,
  type DnsConfirmation,
  type DnsDestination,
  type DnsProvider,
  type DnsRecordSet,
  type DnsRecordState,
  formatNameServer,
  normalizeDnsName,
  oldAnswersUntil,
  recordConflictError,
  recordForAddress,
  runPrecheck,
  secondsSince,
  toAbsoluteName,
} from './records.ts'

const CONFIRM_TIMEOUT_MS = 180_000

interface WaitOptions {
  signal: AbortSignal
  timeoutMs?: number | undefined
}
interface RecordChangeRequest extends WaitOptions {
  wanted: AddressSet[]
  found: AddressSet[]
  expected?: DnsRecordState | undefined
}

export function createRoute53(config: Route53Config): DnsProvider {
  const record = normalizeDnsName(config.record)
  const name = `route53 ${record} in zone ${config.zone}`
  const api = createRoute53Api(config)
  const current: DnsProvider['current'] = async ({ signal }) => toRecordState(record, await api.list(signal))

  const change = async ({ wanted, found, expected, ...limits }: RecordChangeRequest): Promise<DnsChangeReport> => {
    const startedAt = performance.now()
    const previous = expected ?? toRecordState(record, found)
    const changed = !areSetsEqual(found, wanted)
    if (changed && expected && !areSetsEqual(found, toRoute53Sets(expected)))
      throw recordConflictError(name, expected, toRecordState(record, found))
    // The change ID of an interrupted attempt is lost. Submit the same change again to get an ID to wait for.
    const changes = changed || !areSetsEqual(toRoute53Sets(previous), wanted) ? buildChangeBatch(found, wanted) : []
    const insync = changes.length > 0 ? await submitAndAwaitInsync(api, changes, limits) : []
    const confirmation = await readBack(config, api, name, wanted, limits)
    const old = oldAnswersUntil(previous, !areSetsEqual(toRoute53Sets(previous), wanted))
    const confirmedBy = [...insync, ...confirmation.confirmedBy]
    return {
      changed,
      previous,
      now: toRecordState(record, wanted),
      confirmedBy,
      silent: confirmation.silent,
      seconds: secondsSince(startedAt),
      oldAnswersUntil: old,
    }
  }

  return {
    name,
    current,
    precheck: async ({ signal }) => [
      await runPrecheck('record can be read', async () => `${record} is ${describeRecordState(await current({ signal }))}`),
    ],
    move: async (to, { previous, ...limits }) => {
      const found = await api.list(limits.signal)
      return change({
        wanted: buildTargetSets(config, to, previous ? toRoute53Sets(previous) : found),
        found,
        expected: previous,
        ...limits,
      })
    },
    confirm: async (to, limits) => {
      const found = await api.list(limits.signal)
      return readBack(config, api, name, buildTargetSets(config, to, found), limits)
    },
    undo: async (previous, { expected, ...limits }) =>
      change({ wanted: toRoute53Sets(previous), found: await api.list(limits.signal), expected, ...limits }),
  }
}

async function submitAndAwaitInsync(
  api: Route53Api,
  changes: ReturnType<typeof buildChangeBatch>,
  { signal, timeoutMs = CONFIRM_TIMEOUT_MS }: WaitOptions,
): Promise<string[]> {
  const id = await api.change(changes, signal)
  await api.awaitInsync(id, { signal, timeoutMs })
  return ['route53 INSYNC']
}

async function readBack(
  config: Route53Config,
  api: Route53Api,
  name: string,
  wanted: AddressSet[],
  limits: WaitOptions,
): Promise<DnsConfirmation> {
  const found = await api.list(limits.signal)
  const record = normalizeDnsName(config.record)
  if (!areSetsEqual(found, wanted)) throw recordConflictError(name, toRecordState(record, wanted), toRecordState(record, found))
  const asked = await confirmOnPublicServers(config, api, toRecordState(record, wanted), limits)
  return { confirmedBy: ['route53 record set', ...asked.confirmedBy], silent: asked.silent }
}

/**
 * Confirms the record on the zone's public name servers. Skips aliases and sets with a routing policy, because their DNS answers can differ
 * from the set.
 */
async function confirmOnPublicServers(
  config: Route53Config,
  api: Route53Api,
  wanted: DnsRecordState,
  { signal, timeoutMs = CONFIRM_TIMEOUT_MS }: WaitOptions,
): Promise<DnsConfirmation> {
  const plain = config.recordType !== 'ALIAS' && config.setIdentifier === undefined && !wanted.sets.some(({ ttl }) => ttl === undefined)
  // A custom endpoint is an API without name servers.
  const servers = plain && !config.endpoint ? await api.publicServers(signal) : []
  return confirmOnNameServers(servers, wanted, { signal, timeoutMs, required: [] })
}

export type AddressSet = ResourceRecordSet & { Name: string; Type: 'A' | 'AAAA' | 'CNAME' }

function isAddressSet(set: ResourceRecordSet): set is AddressSet {
  return set.Name !== undefined && (set.Type === 'A' || set.Type === 'AAAA' || set.Type === 'CNAME')
}

/** Decodes the octal escapes that Route 53 uses for `*` and other special characters in names. */
function unescapeName(name: string): string {
  return normalizeDnsName(name.replace(/\\(\d{3})/g, (_, code: string) => String.fromCharCode(Number.parseInt(code, 8))))
}

function toRecordState(record: string, sets: AddressSet[]): DnsRecordState {
  return { record, sets: sets.map(toRecordSet) }
}

/** Returns the original Route 53 record sets that a state was built from. */
function toRoute53Sets({ sets }: DnsRecordState): AddressSet[] {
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
 * Builds the record sets that point the name to a site. Preserves routing attributes such as the identifier, weight, failover role and
 * health check. An existing IPv6 alias moves together with the IPv4 alias.
 */
function buildTargetSets(config: Route53Config, to: DnsDestination, previous: AddressSet[]): AddressSet[] {
  const value = config.values?.[to.site] ?? to.address
  const routing = getRoutingAttributes(config, previous[0])
  const Name = toAbsoluteName(config.record)
  if (config.recordType === 'ALIAS') {
    const zone = typeof config.aliasZone === 'string' ? config.aliasZone : config.aliasZone?.[to.site]
    if (!zone)
      throw errors.configInvalid(`the alias ${config.record} needs aliasZone, the hosted zone id of its target at site ${to.site}`, {
        object: config.record,
      })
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
    throw errors.configInvalid(`Cannot point ${config.record} to site ${to.site}: "${value}" is not ${right}`, { object: config.record })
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
    throw errors.configInvalid(`Cannot create the record set "${setIdentifier}" of ${record}: it needs a weight`, { object: record })
  }
  return { ...kept, ...(setIdentifier ? { SetIdentifier: setIdentifier } : {}), ...(weight === undefined ? {} : { Weight: weight }) }
}

/**
 * Builds the changes for one atomic batch. A set of the same type is updated with UPSERT, and a change of type is a DELETE and a CREATE.
 */
function buildChangeBatch(from: AddressSet[], to: AddressSet[]): Change[] {
  const matches = (a: AddressSet) => (b: AddressSet) => a.Type === b.Type && a.SetIdentifier === b.SetIdentifier
  const gone = from.filter((set) => !to.some(matches(set)))
  return [
    ...gone.map((ResourceRecordSet): Change => ({ Action: 'DELETE', ResourceRecordSet })),
    // Use CREATE for a new set, because it fails if the set was created concurrently.
    ...to.map((ResourceRecordSet): Change => ({ Action: from.some(matches(ResourceRecordSet)) ? 'UPSERT' : 'CREATE', ResourceRecordSet })),
  ]
}

const POLL_MS = 1_000

export interface Route53Api {
  /** Lists the A, AAAA and CNAME sets of the record, filtered by `setIdentifier` if configured. */
  list(signal: AbortSignal): Promise<AddressSet[]>
  /** Submits an atomic change batch and returns its ID. */
  change(changes: Change[], signal: AbortSignal): Promise<string>
  /** Resolves once every name server of Route 53 has the change. */
  awaitInsync(id: string, options: { signal: AbortSignal; timeoutMs: number }): Promise<void>
  /** Returns the zone's public name servers, or an empty list for a private zone. */
  publicServers(signal: AbortSignal): Promise<string[]>
}

function createRoute53Api(config: Route53Config): Route53Api {
  const call = <T>(send: (client: Route53Client) => Promise<T>) => withRoute53Client(config, send)
  return {
    list: (signal) => call((client) => listAddressSets(client, config, signal)),
    change: (Changes, signal) =>
      call(async (client) => {
        const reply = await client.send(new ChangeResourceRecordSetsCommand({ HostedZoneId: config.zone, ChangeBatch: { Changes } }), {
          abortSignal: signal,
        })
        return reply.ChangeInfo?.Id ?? ''
      }),
    awaitInsync: (id, options) => call((client) => awaitInsync(client, config, id, options)),
    publicServers: (signal) =>
      call(async (client) => {
        const { HostedZone, DelegationSet } = await client.send(new GetHostedZoneCommand({ Id: config.zone }), { abortSignal: signal })
        return HostedZone?.Config?.PrivateZone
          ? []
          : (DelegationSet?.NameServers ?? []).map((name) => formatNameServer(normalizeDnsName(name), 53))
      }),
  }
}

/** Creates a new client for each call, because the credentials may be rotated between calls. */
async function withRoute53Client<T>(config: Route53Config, send: (client: Route53Client) => Promise<T>): Promise<T> {
  const { accessKeyId, secretAccessKey, region, endpoint } = config
  const credentials =
    accessKeyId && secretAccessKey
      ? { accessKeyId: await resolveSecret(accessKeyId), secretAccessKey: await resolveSecret(secretAccessKey) }
      : undefined
  const client = new Route53Client({
    region,
    maxAttempts: 4,
    requestHandler: { connectionTimeout: 5_000, requestTimeout: 20_000 },
    ...(endpoint ? { endpoint } : {}),
    ...(credentials ? { credentials } : {}),
  })
  try {
    return await send(client)
  } catch (error) {
    throw translateRoute53Error(error, config)
  } finally {
    client.destroy()
  }
}

async function listAddressSets(
  client: Route53Client,
  { zone, record, setIdentifier }: Route53Config,
  signal: AbortSignal,
): Promise<AddressSet[]> {
  const found: AddressSet[] = []
  let from: { StartRecordName?: string; StartRecordType?: AddressSet['Type']; StartRecordIdentifier?: string } = {
    StartRecordName: toAbsoluteName(record),
  }
  for (;;) {
    const page = await client.send(new ListResourceRecordSetsCommand({ HostedZoneId: zone, ...from }), { abortSignal: signal })
    const sets = page.ResourceRecordSets ?? []
    const own = sets.filter((set) => unescapeName(set.Name ?? '') === normalizeDnsName(record))
    found.push(...own.filter(isAddressSet))
    // Results are sorted by name, so stop at the first other name.
    if (own.length < sets.length || !page.IsTruncated) break
    from = {
      StartRecordName: page.NextRecordName,
      StartRecordType: page.NextRecordType as AddressSet['Type'],
      StartRecordIdentifier: page.NextRecordIdentifier,
    }
  }
  const mismatched = found.find((set) => (set.SetIdentifier === undefined) !== (setIdentifier === undefined))
  if (mismatched) {
    const what = setIdentifier
      ? `is a single record set, without an identifier "${setIdentifier}"`
      : `has several record sets (${found.map((set) => set.SetIdentifier).join(', ')})`
    throw errors.configInvalid(`${record} ${what}`, {
      object: record,
      next: setIdentifier ? 'remove setIdentifier' : 'set setIdentifier to the one to change',
    })
  }
  return found.filter((set) => set.SetIdentifier === setIdentifier)
}

async function awaitInsync(
  client: Route53Client,
  { record }: Route53Config,
  Id: string,
  { signal, timeoutMs }: { signal: AbortSignal; timeoutMs: number },
): Promise<void> {
  const isInsync = async () => (await client.send(new GetChangeCommand({ Id }), { abortSignal: signal })).ChangeInfo?.Status === 'INSYNC'
  try {
    await until(isInsync, { timeoutMs, everyMs: POLL_MS, what: `change ${Id} of ${record} to be INSYNC`, signal })
  } catch (error) {
    if (!(error instanceof HoldfastError) || error.code !== 'PROCESS_TIMEOUT') throw error
    throw errors.trafficUnconfirmed(`the change of ${record} is still PENDING after ${timeoutMs / 1000} s`, {
      object: record,
      next: `aws route53 get-change --id ${Id}`,
    })
  }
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
    return errors.configInvalid(`there is no hosted zone ${zone} (${message})`, { ...options, next: 'aws route53 list-hosted-zones' })
  if (name === 'InvalidChangeBatch')
    return errors.trafficConflict(`Route 53 refuses the change of ${record}; nothing was changed (${message})`, options)
  if (name === 'InvalidInput' || name === 'InvalidDomainName')
    return errors.configInvalid(`Route 53 rejects the change of ${record} (${message})`, options)
  return errors.trafficUnconfirmed(`a call to Route 53 for ${record} failed (${message})`, {
    ...options,
    next: 'check that the worker can reach the Route 53 API',
  })
}
