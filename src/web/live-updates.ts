/** Sends server-sent events that tell open pages to reload when the overview changes. */
import { hash } from 'node:crypto'
import { finished } from 'node:stream'
import type { FastifyInstance, FastifyReply } from 'fastify'
import type { Config } from '../config/schema.ts'
import type { Overview } from '../monitoring/status/health.ts'
import type { RefreshingCache } from '../util/concurrency/cache.ts'
import { authenticateRequest } from './authentication.ts'
import { READS } from './effects.ts'

const KEEP_ALIVE_MS = 25_000

/**
 * Takes control of the response from Fastify and starts an event stream. The request is authenticated again before each
 * event and each keep-alive comment, so the stream ends when its token is revoked or its session ends.
 *
 * @returns A function that sends one event, in the order of the calls. It never rejects, and does nothing after the
 *   stream has closed.
 */
export function startEventStream(
  reply: FastifyReply,
  access: Config['access'],
): (event: string, data: string) => Promise<void> {
  const { raw, request } = reply.hijack()
  raw.setHeader('content-type', 'text/event-stream')
  raw.writeHead(200, reply.getHeaders() as Record<string, string>)
  let lastWrite = Promise.resolve()
  const write = (text: string) => {
    lastWrite = lastWrite.then(async () => {
      const person = await authenticateRequest(request, access).catch(() => undefined)
      if (!person) raw.destroy()
      else if (!raw.writableEnded) raw.write(`${text}\n\n`)
    })
    return lastWrite
  }
  const keepAlive = setInterval(() => write(': alive'), KEEP_ALIVE_MS)
  // Unlike a `close` listener, this also fires if the client has already disconnected.
  finished(raw, () => clearInterval(keepAlive))
  return (event, data) => write(`event: ${event}\ndata: ${data}`)
}

/** Registers the `/events` route, which sends an event to open pages whenever the status overview changes. */
export function addEventsRoute(
  server: FastifyInstance,
  state: RefreshingCache<Overview>,
  access: Config['access'],
): void {
  server.get<{ Querystring: { seen?: string } }>('/events', READS, ({ query }, reply) => {
    const send = startEventStream(reply, access)
    reply.raw.write(': watching\n\n')
    // `seen` is the version that the page rendered, so changes made before this connection are reported too.
    let shown = query.seen
    const unwatch = state.watch((overview) => {
      const now = hashOverview(overview)
      if (shown !== undefined && shown !== now) void send('change', overview.at)
      shown = now
    })
    finished(reply.raw, () => unwatch())
  })
}

/** Returns the URL of the event stream for a page that shows this overview. */
export const getEventsUrl = (overview: Overview): string => `/events?seen=${hashOverview(overview)}`

/**
 * Returns a hash of the status overview, for detecting changes. Ignores values that change only because time passes,
 * such as ages.
 */
function hashOverview(overview: Overview): string {
  const cached = versions.get(overview)
  if (cached) return cached
  // The end of a window moves with each commit.
  const sources = overview.sources.map(({ history, ...source }) => ({
    ...source,
    history: history && { ...history, windows: history.windows.map(({ from, endReason }) => [from, endReason]) },
  }))
  const json = JSON.stringify({ ...overview, sources, at: undefined }, (key, value) =>
    TIME_DEPENDENT_KEYS.has(key) ? undefined : value,
  )
  const version = hash('sha256', json).slice(0, 16)
  versions.set(overview, version)
  return version
}
const versions = new WeakMap<Overview, string>()
const TIME_DEPENDENT_KEYS = new Set([
  'ageHours',
  'lossSeconds',
  'defaultLossSeconds',
  'observedAt',
  'lastPrimaryAt',
  'silentMs',
  'walLsn',
  'replayAgeSeconds',
])
