/**
 * Client for the JetStream API: connections, requests, response types and server versions.
 *
 * It sends raw API requests, because the `nats` package has no snapshot support and adds its own fields to configurations.
 */
import { connect, type ConnectionOptions, ErrorCode, type NatsConnection, NatsError } from 'nats'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import type { ConsumerInfo, Page, StreamInfo } from './answers.ts'

export interface JetStream {
  nc: NatsConnection
  /** Sends an API request and returns the raw response. */
  text(question: string, body?: object): Promise<string>
  /** Sends an API request and returns the parsed response. Errors name the request. */
  ask<T>(question: string, body?: object): Promise<T>
}

/** A server or cluster to connect to. Secrets are resolved only when `options` is called. */
export interface Place {
  /** Display name for messages. */
  servers: string
  domain?: string | undefined
  options(): Promise<ConnectionOptions>
}

const ANSWER_MS = 30_000

/** Runs `work` on a dedicated connection, which is closed afterwards or as soon as `signal` aborts. */
export async function withJetStream<T>(place: Place, signal: AbortSignal | undefined, work: (js: JetStream) => Promise<T>): Promise<T> {
  const options = await place.options()
  const nc = await connect({ name: 'holdfast', timeout: 10_000, reconnect: false, ...options }).catch((error: unknown) => {
    throw connectionError(error, place)
  })
  const close = () => void nc.close()
  signal?.addEventListener('abort', close, { once: true })
  try {
    if (signal?.aborted) throw new Error('aborted')
    return await work(jetStreamOn(nc, place))
  } catch (error) {
    if (signal?.aborted)
      throw new HoldfastError('CANCELLED', `the work on ${place.servers} was cancelled`, { object: place.servers, cause: error })
    throw error instanceof NatsError ? connectionError(error, place) : error
  } finally {
    signal?.removeEventListener('abort', close)
    await nc.close()
  }
}

function jetStreamOn(nc: NatsConnection, place: Place): JetStream {
  const prefix = place.domain ? `$JS.${place.domain}.API` : '$JS.API'
  const text = async (question: string, body?: object): Promise<string> => {
    const asked = nc.request(`${prefix}.${question}`, body && JSON.stringify(body), { timeout: ANSWER_MS })
    const reply = await asked.catch((error: unknown) => {
      throw connectionError(error, place, question)
    })
    return reply.string()
  }
  return { nc, text, ask: async <T>(question: string, body?: object) => answerOf<T>(await text(question, body), question) }
}

/**
 * Parses an API response.
 * @throws NOT_FOUND if the stream is missing, SOURCE_UNREACHABLE for status 503, and SOURCE_UNFIT for other API errors.
 */
export function answerOf<T>(text: string, question: string): T {
  const answer = JSON.parse(text) as T & { error?: { code: number; err_code: number; description: string } }
  if (!answer.error) return answer
  const { code, err_code: errCode, description } = answer.error
  const object = question.split('.').at(-1) ?? question
  throw new HoldfastError(
    errCode === API.streamNotFound ? 'NOT_FOUND' : code === 503 ? 'SOURCE_UNREACHABLE' : 'SOURCE_UNFIT',
    `${question}: ${description} (${errCode})`,
    { object, details: { errCode }, next: `look at the server's log for ${object}`, retryable: code === 503 },
  )
}

/** Returns the name of the server's cluster, or undefined for a standalone server. */
export const clusterOf = ({ nc }: JetStream): string | undefined => (nc.info as { cluster?: string } | undefined)?.cluster
export const isClustered = (js: JetStream): boolean => clusterOf(js) !== undefined

/** JetStream `err_code` values that the driver handles. */
export const API = { noMessage: 10037, streamNotFound: 10059, exists: 10130 } as const

export const isApiError = (error: unknown, errCode: number): boolean =>
  error instanceof HoldfastError && error.details['errCode'] === errCode

function connectionError(error: unknown, { servers }: Place, question?: string): HoldfastError {
  const code = error instanceof NatsError ? error.code : ''
  const about = { object: servers, cause: error }
  if (
    [ErrorCode.AuthorizationViolation, ErrorCode.BadAuthentication, ErrorCode.BadCreds, ErrorCode.AuthenticationExpired].some(
      (one) => one === code,
    )
  )
    return new HoldfastError('SOURCE_UNFIT', `${servers} rejects the credentials: ${messageOf(error)}`, {
      ...about,
      next: 'correct token, user and password, nkeySeed or credentials of the source',
    })
  if (code === ErrorCode.PermissionsViolation)
    return new HoldfastError('SOURCE_UNFIT', `${servers} denies access: ${messageOf(error)}`, {
      ...about,
      next: 'let the user publish to $JS.API.> and $JS.SNAPSHOT.>, and subscribe to _INBOX.>',
    })
  if (code === ErrorCode.NoResponders)
    return new HoldfastError('SOURCE_UNREACHABLE', `${servers} does not answer ${question ?? 'JetStream requests'}`, {
      ...about,
      next: 'check that JetStream is enabled for the account, that jsDomain is right, and that the cluster has a leader',
    })
  return new HoldfastError('SOURCE_UNREACHABLE', `Cannot connect to ${servers}: ${messageOf(error)}`, about)
}

export const streamInfo = (js: JetStream, stream: string, body?: object): Promise<StreamInfo> => js.ask(`STREAM.INFO.${stream}`, body)

/** Returns the stream's info, or undefined if the stream does not exist. */
export async function findStream(js: JetStream, stream: string): Promise<StreamInfo | undefined> {
  return streamInfo(js, stream).catch((error: unknown) => {
    if (isApiError(error, API.streamNotFound)) return undefined
    throw error
  })
}

/** Lists all streams of the account. */
export const listStreams = (js: JetStream): Promise<StreamInfo[]> =>
  listed(js, 'STREAM.LIST', (page: Page & { streams?: StreamInfo[] | null }) => page.streams)

export const listConsumers = (js: JetStream, stream: string): Promise<ConsumerInfo[]> =>
  listed(js, `CONSUMER.LIST.${stream}`, (page: Page & { consumers?: ConsumerInfo[] | null }) => page.consumers)

/** How long to wait for a cluster to elect leaders, for example immediately after a restore. */
const LEADERLESS_MS = 15_000

/** Reads all pages of a list. Retries while the cluster reports unresponsive entries, which would otherwise appear to be deleted. */
async function listed<T, P extends Page>(js: JetStream, question: string, itemsOf: (page: P) => T[] | null | undefined): Promise<T[]> {
  let missing: string[] = []
  const whole = async (): Promise<T[] | undefined> => {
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
  return until(whole, { timeoutMs: LEADERLESS_MS, everyMs: 200, what: question }).catch((error: unknown) => {
    if (missing.length === 0) throw error
    throw new HoldfastError('SOURCE_UNREACHABLE', `${question}: no answer for ${missing.join(', ')}`, {
      object: missing[0] ?? question,
      next: 'wait until the cluster has elected leaders for them',
      cause: error,
    })
  })
}
