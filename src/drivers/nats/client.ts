/**
 * Client for the JetStream API: connections, requests, response types and server versions.
 *
 * It sends raw API requests, because the `nats` package has no snapshot support and adds its own fields to
 * configurations.
 */
import { readFile } from 'node:fs/promises'
import { setTimeout as delay } from 'node:timers/promises'
import {
  connect,
  type ConnectionOptions,
  credsAuthenticator,
  ErrorCode,
  type Msg,
  type NatsConnection,
  NatsError,
  nkeyAuthenticator,
} from 'nats'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { explainNetworkError, toErrorOptions } from '../../util/network/network-errors.ts'
import { run } from '../../util/process/run.ts'
import type { Job } from '../../driver-kit/job.ts'
import type { NatsSourceConfig } from './config.ts'

export type NatsJob = Job<NatsSourceConfig>

/** An open connection to the JetStream API. */
export interface JetStream {
  nc: NatsConnection
  /** The server's display name for messages. */
  name: string
  version: string
  /** The name of the server's cluster. Undefined for a standalone server. */
  cluster?: string
  /** Sends an API request and returns the raw response. */
  requestText(subject: string, body?: object): Promise<string>
  /** Sends an API request and returns the parsed response. Error messages include the subject of the request. */
  request<T>(subject: string, body?: object): Promise<T>
}

/** Connects to the source's NATS servers, passes the connection to the callback `use`, and closes it afterwards. */
export async function withLiveServer<T>(job: NatsJob, use: (js: JetStream) => Promise<T>): Promise<T> {
  const { servers, jsDomain } = job.config
  const options = { servers, ...(await resolveCredentials(job)), ...(await resolveTlsOptions(job.config)) }
  return withJetStream({ name: servers.join(', '), domain: jsDomain, options }, job.signal, use)
}

/** Runs `use` on a dedicated connection, which is closed afterwards or as soon as `signal` aborts. */
export async function withJetStream<T>(
  { name, domain, options }: { name: string; domain?: string; options: ConnectionOptions },
  signal: AbortSignal | undefined,
  use: (js: JetStream) => Promise<T>,
): Promise<T> {
  const nc = await connect({ name: 'holdfast', timeout: 10_000, reconnect: false, ...options }).catch(
    (error: unknown) => {
      throw connectionError(error, name)
    },
  )
  const prefix = domain ? `$JS.${domain}.API` : '$JS.API'
  const requestText = async (subject: string, body?: object) => {
    const reply = await nc
      .request(`${prefix}.${subject}`, body && JSON.stringify(body), { timeout: 30_000 })
      .catch((error: unknown) => {
        throw connectionError(error, name, subject)
      })
    return reply.string()
  }
  const request = async <R>(subject: string, body?: object) =>
    parseApiResponse<R>(await requestText(subject, body), subject)
  const close = () => void nc.close()
  signal?.addEventListener('abort', close, { once: true })
  try {
    signal?.throwIfAborted()
    return await use({ nc, name, version: nc.info?.version ?? '', cluster: nc.info?.cluster, requestText, request })
  } catch (error) {
    if (signal?.aborted)
      throw errors.cancelled(`the operation on ${name} was cancelled`, { object: name, cause: error })
    throw error instanceof NatsError ? connectionError(error, name) : error
  } finally {
    signal?.removeEventListener('abort', close)
    await nc.close()
  }
}

/**
 * Returns true if the server rejected a request because its subject has no subscriber. Such a request was not
 * delivered.
 */
export const hasNoResponders = (error: unknown): boolean =>
  error instanceof NatsError && error.code === ErrorCode.NoResponders

const SUBSCRIPTION_ATTEMPTS = 100
const SUBSCRIPTION_INTERVAL_MS = 50

/**
 * Sends the first request to a subject that an API request has just created, and retries for about five seconds while
 * the subject has no subscriber. In a cluster, API responses and subscriptions travel on different connections, so the
 * response can arrive first.
 */
export async function requestNewSubject(
  js: JetStream,
  subject: string,
  data: string | Uint8Array,
  timeoutMs: number,
): Promise<Msg> {
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await js.nc.request(subject, data, { timeout: timeoutMs })
    } catch (error) {
      if (!hasNoResponders(error) || attempt === SUBSCRIPTION_ATTEMPTS) throw error
    }
    await delay(SUBSCRIPTION_INTERVAL_MS)
  }
}

/**
 * Parses an API response.
 * @throws NOT_FOUND if the stream is missing, SOURCE_UNREACHABLE for status 503, and SOURCE_UNFIT for other API errors.
 */
export function parseApiResponse<T>(text: string, apiSubject: string): T {
  const response = JSON.parse(text) as T & { error?: { code: number; err_code: number; description: string } }
  if (!response.error) return response
  const { code, err_code: errCode, description } = response.error
  const object = apiSubject.split('.').at(-1) ?? apiSubject
  const message = `${apiSubject}: ${description} (${errCode})`
  const options = {
    object,
    details: { errCode },
    next: `check the server's log for ${object}`,
    retryable: code === 503,
  }
  if (errCode === API_ERRORS.streamNotFound) throw errors.notFound(message, options)
  throw code === 503 ? errors.sourceUnreachable(message, options) : errors.sourceUnfit(message, options)
}

/** JetStream `err_code` values that the driver handles. */
export const API_ERRORS = {
  noMemory: 10028,
  noMessage: 10037,
  noStorage: 10047,
  streamNotFound: 10059,
  streamOffline: 10118,
  maxAckPending: 10121,
  maxBatch: 10125,
  exists: 10130,
} as const

export const isApiError = (error: unknown, errCode: number): boolean =>
  error instanceof HoldfastError && error.details['errCode'] === errCode

/** Returns a `catch` handler that turns this API error into undefined, and rethrows all other errors. */
export const ifApiError = (errCode: number) => (error: unknown) => {
  if (!isApiError(error, errCode)) throw error
  return undefined
}

const AUTH_ERRORS: string[] = [
  ErrorCode.AuthorizationViolation,
  ErrorCode.BadAuthentication,
  ErrorCode.BadCreds,
  ErrorCode.AuthenticationExpired,
]

function connectionError(cause: unknown, object: string, subject = 'JetStream requests'): HoldfastError {
  const code = cause instanceof NatsError ? cause.code : ''
  if (AUTH_ERRORS.includes(code)) {
    const next = 'correct the token, user, password, nkeySeed or credentials setting of the source'
    return errors.sourceUnfit(`${object} rejects the credentials: ${messageOf(cause)}`, { object, cause, next })
  }
  if (code === ErrorCode.PermissionsViolation) {
    const next = 'let the user publish to $JS.API.> and $JS.SNAPSHOT.>, and subscribe to _INBOX.>'
    return errors.sourceUnfit(`${object} denies access: ${messageOf(cause)}`, { object, cause, next })
  }
  if (hasNoResponders(cause)) {
    const next =
      'check that JetStream is enabled for the account, that jsDomain is right, and that the cluster has a leader'
    return errors.sourceUnreachable(`${object} does not respond to ${subject}`, { object, cause, next })
  }
  const networkError = (cause instanceof NatsError && cause.chainedError) || cause
  const advice = explainNetworkError((networkError as NodeJS.ErrnoException).code, 'tls.caFile')
  return errors.sourceUnreachable(`Cannot connect to ${object}: ${messageOf(cause)}`, {
    object,
    cause,
    ...toErrorOptions(advice),
  })
}

export const streamInfo = (js: JetStream, stream: string, body?: object): Promise<StreamInfo> =>
  js.request(`STREAM.INFO.${stream}`, body)

/** Returns the stream's info, or undefined if the stream does not exist. */
export const findStream = (js: JetStream, stream: string): Promise<StreamInfo | undefined> =>
  streamInfo(js, stream).catch(ifApiError(API_ERRORS.streamNotFound))

/** A message as the API returns it. `hdrs` and `data` are base64. */
export interface StoredMessage {
  subject: string
  seq: number
  time: string
  hdrs?: string
  data?: string
}

/** Returns the message that `query` selects, or undefined if there is none. */
export async function findMessage(js: JetStream, stream: string, query: object): Promise<StoredMessage | undefined> {
  const request = js.request<{ message: StoredMessage }>(`STREAM.MSG.GET.${stream}`, query)
  return (await request.catch(ifApiError(API_ERRORS.noMessage)))?.message
}

/** Yields each subject that matches `filter` with its number of messages, reading all pages. */
export function listSubjects(js: JetStream, stream: string, filter: string): AsyncGenerator<[string, number]> {
  return listByOffset(`the subjects of ${stream}`, async (offset) => {
    const { state, total } = await js.request<StreamInfo & { total: number }>(`STREAM.INFO.${stream}`, {
      subjects_filter: filter,
      offset,
    })
    return { items: Object.entries(state.subjects ?? {}), total }
  })
}

/**
 * Yields the names of all consumers of a stream. Unlike `listConsumers`, this needs no answer from the consumers, which
 * may be offline.
 */
export function listConsumerNames(js: JetStream, stream: string): AsyncGenerator<string> {
  return listByOffset(`the consumers of ${stream}`, async (offset) => {
    const { consumers, total } = await js.request<{ consumers: string[] | null; total: number }>(
      `CONSUMER.NAMES.${stream}`,
      { offset },
    )
    return { items: consumers ?? [], total }
  })
}

async function* listByOffset<T>(
  subject: string,
  request: (offset: number) => Promise<{ items: T[]; total: number }>,
): AsyncGenerator<T> {
  for (let offset = 0; ; ) {
    const { items, total = 0 } = await request(offset)
    yield* items
    offset += items.length
    if (offset >= total) return
    if (items.length === 0) throw incompleteListingError(subject, offset, total)
  }
}

const incompleteListingError = (subject: string, count: number, total: number) =>
  errors.sourceUnreachable(`Cannot list ${subject}: NATS counts ${total}, but returned only ${count}`, {
    next: 'check that all servers of the cluster are running, and try again',
  })

/**
 * Replaces the creation time of an offline stream, so that a confirmation becomes invalid if a stream goes offline or
 * comes back.
 */
export const OFFLINE = 'offline'
export const isOffline = ({ created }: StreamInfo): boolean => created === OFFLINE

/**
 * Lists all streams of the account. An offline stream appears empty, and of its configuration only the name may be
 * known.
 */
export async function listStreams(js: JetStream): Promise<StreamInfo[]> {
  const { available, offline } = await listAllPages<StreamInfo>(js, 'STREAM.LIST', 'streams')
  const state = { messages: 0, bytes: 0, first_seq: 0, last_seq: 0, first_ts: '' }
  const unknown = { storage: 'file', retention: 'limits', max_age: 0, max_bytes: 0, num_replicas: 1 } as const
  return [
    ...available,
    ...[...offline].map(([name, info]) => ({ config: info?.config ?? { ...unknown, name }, state, created: OFFLINE })),
  ]
}

/** Lists the available and the offline consumers of a stream. */
export const listAllConsumers = (js: JetStream, stream: string): Promise<Listing<ConsumerInfo>> =>
  listAllPages(js, `CONSUMER.LIST.${stream}`, 'consumers')

/** Lists the consumers of a stream that are available. */
export const listConsumers = async (js: JetStream, stream: string): Promise<ConsumerInfo[]> =>
  (await listAllConsumers(js, stream)).available

interface Listing<T> {
  available: T[]
  /**
   * The entries that no server answers for, by name. The cluster describes an entry only if it knows that all its
   * servers are down.
   */
  offline: Map<string, T | undefined>
}

/** How long to wait for a cluster to elect leaders, for example immediately after a restore. */
const LEADERLESS_MS = 15_000

/** Reads all pages of a stream or consumer list. Waits for entries that may only be electing a leader. */
async function listAllPages<T extends { name?: string; config: { name?: string; durable_name?: unknown } }>(
  js: JetStream,
  subject: string,
  field: 'streams' | 'consumers',
): Promise<Listing<T>> {
  type Page = { total: number; missing?: string[] | null } & Record<typeof field, T[] | null>
  const getName = ({ name, config }: T) => name || config.name || config.durable_name
  for (const deadline = performance.now() + LEADERLESS_MS; ; await delay(200)) {
    const { available, offline }: Listing<T> = { available: [], offline: new Map() }
    const count = () => available.length + offline.size
    let total = 1
    for (let offset = -1; offset < count() && count() < total; ) {
      offset = count()
      const page = await js.request<Page>(subject, { offset })
      const items = new Map(page[field]?.map((item) => [getName(item), item]))
      for (const name of page.missing ?? []) offline.set(name, items.get(name))
      for (const [name, item] of items) if (name && !offline.has(name as string)) available.push(item)
      total = page.total
    }
    const isOverdue = performance.now() > deadline
    if (count() < total && isOverdue) throw incompleteListingError(`the ${field}`, count(), total)
    if (count() >= total && (isOverdue || [...offline.values()].every(Boolean))) return { available, offline }
  }
}

/**
 * The `mirror` setting of a stream, or one entry of its `sources`. Only the fields that the driver reads are declared;
 * other fields pass through unchanged.
 */
export interface StreamSource {
  name: string
  opt_start_seq?: number
  opt_start_time?: string
  filter_subject?: string
  external?: { api: string; deliver?: string }
  subject_transforms?: { src: string; dest: string }[] | null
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
  num_subjects?: number
  num_deleted?: number
  consumer_count?: number
  deleted?: number[] | null
  subjects?: Record<string, number> | null
}

export interface StreamInfo {
  config: StreamConfig
  state: StreamState
  created: string
  cluster?: { name?: string; replicas?: unknown[] | null }
  /** The state of each source stream. `seq` is the sequence number of the last message copied from that source. */
  sources?: (StreamSource & { seq?: number })[] | null
}

export interface ConsumerConfig {
  name?: string
  durable_name?: string
  deliver_policy: string
  inactive_threshold?: number
  metadata?: Record<string, string>
  [field: string]: unknown
}

export interface ConsumerInfo {
  name: string
  config: ConsumerConfig
  delivered: { stream_seq: number }
  ack_floor: { stream_seq: number }
  num_ack_pending: number
}

/** Returns true if the consumer is durable and does not expire when it is inactive. */
export const isPermanentConsumer = ({ config }: ConsumerInfo): boolean =>
  Boolean(config.durable_name) && !config.inactive_threshold

/** Returns a copy of `config` without the given fields. */
export const omitFields = <T extends Record<string, unknown>>(config: T, fields: readonly string[]): T =>
  Object.fromEntries(Object.entries(config).filter(([field]) => !fields.includes(field))) as T

async function resolveCredentials({ config, secret }: NatsJob): Promise<ConnectionOptions> {
  const { token, user, password, nkeySeed, credentials } = config
  if (token !== undefined) return { token: await secret(token) }
  if (user !== undefined) return { user, pass: password === undefined ? '' : await secret(password) }
  const reference = nkeySeed ?? credentials
  if (reference === undefined) return {}
  const isSeed = nkeySeed !== undefined
  const authenticator = (isSeed ? nkeyAuthenticator : credsAuthenticator)(
    new TextEncoder().encode(await secret(reference)),
  )
  // Validate the key before connecting. The client's own error is discarded because it might contain the secret.
  try {
    authenticator('nonce')
    return { authenticator }
  } catch {
    const object = isSeed ? 'nkeySeed' : 'credentials'
    const next = isSeed ? 'give the seed of a user, which begins with SU' : 'give the whole contents of a .creds file'
    throw errors.configInvalid(`the ${object} setting of the source has an invalid format`, { object, next })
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
 * Returns true if the NATS version `version` is older than `other`, ignoring the patch number. Snapshot formats and
 * configuration fields change between minor versions, and older servers cannot read newer snapshots.
 */
export function isOlder(version: string, other: string): boolean {
  const series = (text: string) => text.split('.', 2).join('.')
  return series(version).localeCompare(series(other), 'en', { numeric: true }) < 0
}
