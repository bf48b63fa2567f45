/**
 * Client for the JetStream API: connections, requests, response types and server versions.
 *
 * It sends raw API requests, because the `nats` package has no snapshot support and adds its own fields to configurations.
 */
import { readFile } from 'node:fs/promises'
import {
  type Authenticator,
  connect,
  type ConnectionOptions,
  credsAuthenticator,
  ErrorCode,
  type NatsConnection,
  NatsError,
  nkeyAuthenticator,
} from 'nats'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import type { DriverDependencies } from '../legacy.ts'
import type { NatsSourceConfig } from './config.ts'

export interface JetStream {
  nc: NatsConnection
  /** Sends an API request and returns the raw response. */
  text(question: string, body?: object): Promise<string>
  /** Sends an API request and returns the parsed response. Errors name the request. */
  ask<T>(question: string, body?: object): Promise<T>
}

/** A server or cluster to connect to. Secrets are resolved only when `options` is called. */
export interface NatsEndpoint {
  /** Display name for messages. */
  servers: string
  domain?: string | undefined
  options(): Promise<ConnectionOptions>
}

const REQUEST_TIMEOUT_MS = 30_000

/** Runs `work` on a dedicated connection, which is closed afterwards or as soon as `signal` aborts. */
export async function withJetStream<T>(
  endpoint: NatsEndpoint,
  signal: AbortSignal | undefined,
  work: (js: JetStream) => Promise<T>,
): Promise<T> {
  const options = await endpoint.options()
  const nc = await connect({ name: 'holdfast', timeout: 10_000, reconnect: false, ...options }).catch((error: unknown) => {
    throw connectionError(error, endpoint)
  })
  const close = () => void nc.close()
  signal?.addEventListener('abort', close, { once: true })
  try {
    if (signal?.aborted) throw new Error('aborted')
    return await work(createJetStream(nc, endpoint))
  } catch (error) {
    if (signal?.aborted) throw errors.cancelled(`the work on ${endpoint.servers} was cancelled`, { object: endpoint.servers, cause: error })
    throw error instanceof NatsError ? connectionError(error, endpoint) : error
  } finally {
    signal?.removeEventListener('abort', close)
    await nc.close()
  }
}

function createJetStream(nc: NatsConnection, endpoint: NatsEndpoint): JetStream {
  const prefix = endpoint.domain ? `$JS.${endpoint.domain}.API` : '$JS.API'
  const text = async (apiSubject: string, body?: object): Promise<string> => {
    const request = nc.request(`${prefix}.${apiSubject}`, body && JSON.stringify(body), { timeout: REQUEST_TIMEOUT_MS })
    const reply = await request.catch((error: unknown) => {
      throw connectionError(error, endpoint, apiSubject)
    })
    return reply.string()
  }
  return { nc, text, ask: async <T>(question: string, body?: object) => parseApiResponse<T>(await text(question, body), question) }
}

/**
 * Parses an API response.
 * @throws NOT_FOUND if the stream is missing, SOURCE_UNREACHABLE for status 503, and SOURCE_UNFIT for other API errors.
 */
export function parseApiResponse<T>(text: string, apiSubject: string): T {
  const answer = JSON.parse(text) as T & { error?: { code: number; err_code: number; description: string } }
  if (!answer.error) return answer
  const { code, err_code: errCode, description } = answer.error
  const object = apiSubject.split('.').at(-1) ?? apiSubject
  throw new HoldfastError(
    errCode === API_ERRORS.streamNotFound ? 'NOT_FOUND' : code === 503 ? 'SOURCE_UNREACHABLE' : 'SOURCE_UNFIT',
    `${apiSubject}: ${description} (${errCode})`,
    { object, details: { errCode }, next: `look at the server's log for ${object}`, retryable: code === 503 },
  )
}

/** Returns the name of the server's cluster, or undefined for a standalone server. */
export const getClusterName = ({ nc }: JetStream): string | undefined => (nc.info as { cluster?: string } | undefined)?.cluster
export const isClustered = (js: JetStream): boolean => getClusterName(js) !== undefined

/** JetStream `err_code` values that the driver handles. */
export const API_ERRORS = { noMessage: 10037, streamNotFound: 10059, exists: 10130 } as const

export const isApiError = (error: unknown, errCode: number): boolean =>
  error instanceof HoldfastError && error.details['errCode'] === errCode

function connectionError(error: unknown, { servers }: NatsEndpoint, question?: string): HoldfastError {
  const code = error instanceof NatsError ? error.code : ''
  const about = { object: servers, cause: error }
  if (
    [ErrorCode.AuthorizationViolation, ErrorCode.BadAuthentication, ErrorCode.BadCreds, ErrorCode.AuthenticationExpired].some(
      (one) => one === code,
    )
  )
    return errors.sourceUnfit(`${servers} rejects the credentials: ${messageOf(error)}`, {
      ...about,
      next: 'correct token, user and password, nkeySeed or credentials of the source',
    })
  if (code === ErrorCode.PermissionsViolation)
    return errors.sourceUnfit(`${servers} denies access: ${messageOf(error)}`, {
      ...about,
      next: 'let the user publish to $JS.API.> and $JS.SNAPSHOT.>, and subscribe to _INBOX.>',
    })
  if (code === ErrorCode.NoResponders)
    return errors.sourceUnreachable(`${servers} does not answer ${question ?? 'JetStream requests'}`, {
      ...about,
      next: 'check that JetStream is enabled for the account, that jsDomain is right, and that the cluster has a leader',
    })
  return errors.sourceUnreachable(`Cannot connect to ${servers}: ${messageOf(error)}`, about)
}

export const streamInfo = (js: JetStream, stream: string, body?: object): Promise<StreamInfo> => js.ask(`STREAM.INFO.${stream}`, body)

/** Returns the stream's info, or undefined if the stream does not exist. */
export async function findStream(js: JetStream, stream: string): Promise<StreamInfo | undefined> {
  return streamInfo(js, stream).catch((error: unknown) => {
    if (isApiError(error, API_ERRORS.streamNotFound)) return undefined
    throw error
  })
}

/** Lists all streams of the account. */
export const listStreams = (js: JetStream): Promise<StreamInfo[]> =>
  listAllPages(js, 'STREAM.LIST', (page: JetStreamPage & { streams?: StreamInfo[] | null }) => page.streams)

export const listConsumers = (js: JetStream, stream: string): Promise<ConsumerInfo[]> =>
  listAllPages(js, `CONSUMER.LIST.${stream}`, (page: JetStreamPage & { consumers?: ConsumerInfo[] | null }) => page.consumers)

/** How long to wait for a cluster to elect leaders, for example immediately after a restore. */
const LEADERLESS_MS = 15_000

/** Reads all pages of a list. Retries while the cluster reports unresponsive entries, which would otherwise appear to be deleted. */
async function listAllPages<T, P extends JetStreamPage>(
  js: JetStream,
  question: string,
  itemsOf: (page: P) => T[] | null | undefined,
): Promise<T[]> {
  let missing: string[] = []
  const readAllPages = async (): Promise<T[] | undefined> => {
    const all: T[] = []
    for (;;) {
      const page = await js.ask<P>(question, { offset: all.length })
      missing = page.missing ?? []
      if (missing.length > 0) return undefined
      const items = itemsOf(page) ?? []
      all.push(...items)
      if (items.length === 0 || all.length >= page.total) return all
    }
  }
  return until(readAllPages, { timeoutMs: LEADERLESS_MS, everyMs: 200, what: question }).catch((error: unknown) => {
    if (missing.length === 0) throw error
    throw errors.sourceUnreachable(`${question}: no answer for ${missing.join(', ')}`, {
      object: missing[0] ?? question,
      next: 'wait until the cluster has elected leaders for them',
      cause: error,
    })
  })
}

/** A `mirror` or `sources` entry. The API types here declare only the fields that the driver reads; other fields pass through. */
export interface StreamSource {
  name: string
  opt_start_seq?: number
  opt_start_time?: string
  filter_subject?: string
  external?: { api: string; deliver?: string }
  [field: string]: unknown
}

export interface StreamConfig {
  name: string
  subjects?: string[]
  storage: 'file' | 'memory'
  retention: 'limits' | 'interest' | 'workqueue'
  max_age: number
  max_bytes: number
  num_replicas: number
  duplicate_window?: number
  allow_msg_ttl?: boolean
  mirror?: StreamSource
  sources?: StreamSource[]
  metadata?: Record<string, string>
  [field: string]: unknown
}

export interface StreamState {
  messages: number
  bytes: number
  first_seq: number
  last_seq: number
  first_ts: string
  last_ts: string
  num_subjects?: number
  num_deleted?: number
  deleted?: number[] | null
  subjects?: Record<string, number> | null
  consumer_count: number
}

export interface StreamInfo {
  config: StreamConfig
  state: StreamState
  created: string
  cluster?: { name?: string; replicas?: unknown[] | null }
  sources?: { name: string; seq?: number; filter_subject?: string; external?: unknown; subject_transforms?: unknown }[] | null
}

export interface JetStreamPage {
  total: number
  offset: number
  limit: number
  /** Names of streams or consumers that did not respond to the list request. */
  missing?: string[] | null
}

export interface ConsumerConfig {
  name?: string
  durable_name?: string
  deliver_policy: string
  inactive_threshold?: number
  metadata?: Record<string, string>
  [field: string]: unknown
}

interface SequencePair {
  consumer_seq: number
  stream_seq: number
}

export interface ConsumerInfo {
  name: string
  config: ConsumerConfig
  delivered: SequencePair
  ack_floor: SequencePair
  num_ack_pending: number
}

/** Returns the version of the server that hosts the stream. It is available only in the stream's metadata. */
export const getStreamServerVersion = ({ config }: StreamInfo): string | undefined => config.metadata?.['_nats.ver']

/** Returns true if the consumer is durable and does not expire when it is inactive. */
export const isPermanentConsumer = ({ config }: ConsumerInfo): boolean => Boolean(config.durable_name) && !config.inactive_threshold

/** Returns a copy of `config` without the given fields. */
export const omitFields = <T extends Record<string, unknown>>(config: T, fields: readonly string[]): T =>
  Object.fromEntries(Object.entries(config).filter(([field]) => !fields.includes(field))) as T

type Secrets = Pick<DriverDependencies, 'secret'>

export function createSourceEndpoint(config: NatsSourceConfig, wiring: Secrets): NatsEndpoint {
  return {
    servers: config.servers.join(', '),
    domain: config.jsDomain,
    options: async () => ({ servers: config.servers, ...(await resolveCredentials(config, wiring)), ...(await resolveTlsOptions(config)) }),
  }
}

async function resolveCredentials(config: NatsSourceConfig, { secret }: Secrets): Promise<ConnectionOptions> {
  const { token, user, password, nkeySeed, credentials } = config
  if (token !== undefined) return { token: await secret(token) }
  if (user !== undefined) return { user, pass: password === undefined ? '' : await secret(password) }
  const bytes = async (reference: string) => new TextEncoder().encode(await secret(reference))
  if (nkeySeed !== undefined) return { authenticator: createAuthenticator('nkeySeed', nkeyAuthenticator, await bytes(nkeySeed)) }
  if (credentials !== undefined) return { authenticator: createAuthenticator('credentials', credsAuthenticator, await bytes(credentials)) }
  return {}
}

/** Validates a key before connecting. The client's own error is discarded because it might contain the secret. */
function createAuthenticator(key: string, make: (bytes: Uint8Array) => Authenticator, bytes: Uint8Array): Authenticator {
  const authenticator = make(bytes)
  try {
    authenticator('nonce')
    return authenticator
  } catch {
    throw errors.configInvalid(`${key} of the source does not have the right form`, {
      object: key,
      next: key === 'nkeySeed' ? 'give the seed of a user, which begins with SU' : 'give the whole contents of a .creds file',
    })
  }
}

async function resolveTlsOptions({ tls, servers }: NatsSourceConfig): Promise<ConnectionOptions> {
  if (!tls) return servers.some((server) => server.startsWith('tls://')) ? { tls: {} } : {}
  for (const file of Object.values(tls)) {
    await readFile(file).catch((error: unknown) => {
      throw errors.configInvalid(`Cannot read ${file}: ${messageOf(error)}`, { object: file, cause: error })
    })
  }
  return { tls }
}

/** Returns the version that `program --version` prints, such as `2.15.2`. */
export async function programVersion(program: string, signal?: AbortSignal): Promise<string> {
  const { stdout } = await run({ program, args: ['--version'] }, { signal })
  const found = /v?(\d+\.\d+\.\d+)/.exec(stdout)?.[1]
  if (found) return found
  throw errors.versionUnfit(`Cannot read the version of ${program}: it printed ${stdout.trim()}`, { object: program })
}

/**
 * Compares major and minor versions only. Snapshot formats and configuration fields change between those, and older servers cannot read
 * newer snapshots.
 */
export function isOlder(version: string, than: string): boolean {
  const [left, right] = [version, than].map((text) => text.split('.').map((part) => Number.parseInt(part, 10)))
  const [major, minor] = [0, 1].map((index) => (left?.[index] ?? 0) - (right?.[index] ?? 0)) as [number, number]
  return major < 0 || (major === 0 && minor < 0)
}

/** First version whose snapshots exclude later messages and support memory streams. */
export const EXACT_SNAPSHOTS_VERSION = '2.15'
/** First version in which a sourcing stream detects that its origin was recreated. */
export const ORIGIN_DETECTION_VERSION = '2.15'
/** Oldest supported version. It introduced stream metadata, which holds the restore marker. */
export const MIN_SERVER_VERSION = '2.10'
