import {
  type Change,
  ChangeResourceRecordSetsCommand,
  GetChangeCommand,
  GetHostedZoneCommand,
  ListResourceRecordSetsCommand,
  Route53Client,
} from '@aws-sdk/client-route-53'
import type { Route53Config } from '../../config/schema.ts'
import { resolveSecret } from '../../config/secrets.ts'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import { toAbsoluteName, formatNameServer, normalizeDnsName } from './names.ts'
import { type AddressSet, isAddressSet, unescapeName } from './record-sets.ts'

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

export function createRoute53Api(config: Route53Config): Route53Api {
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
    throw new HoldfastError('CONFIG_INVALID', `${record} ${what}`, {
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
    throw new HoldfastError('TRAFFIC_UNCONFIRMED', `the change of ${record} is still PENDING after ${timeoutMs / 1000} s`, {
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
  if (name === 'AbortError') return new HoldfastError('CANCELLED', `the change of ${record} was cancelled`, options)
  if (ACCESS_DENIED_ERRORS.test(name))
    return new HoldfastError('TRAFFIC_DENIED', `Route 53 denies access to ${record} in zone ${zone} (${message})`, {
      ...options,
      next: 'allow route53:ListResourceRecordSets, ChangeResourceRecordSets, GetChange and GetHostedZone',
    })
  if (name === 'NoSuchHostedZone')
    return new HoldfastError('CONFIG_INVALID', `there is no hosted zone ${zone} (${message})`, {
      ...options,
      next: 'aws route53 list-hosted-zones',
    })
  if (name === 'InvalidChangeBatch')
    return new HoldfastError('TRAFFIC_CONFLICT', `Route 53 refuses the change of ${record}; nothing was changed (${message})`, options)
  if (name === 'InvalidInput' || name === 'InvalidDomainName')
    return new HoldfastError('CONFIG_INVALID', `Route 53 rejects the change of ${record} (${message})`, options)
  return new HoldfastError('TRAFFIC_UNCONFIRMED', `a call to Route 53 for ${record} failed (${message})`, {
    ...options,
    next: 'check that the worker can reach the Route 53 API',
  })
}
