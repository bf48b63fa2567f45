/** Sends server-sent events that tell open pages to reload when the overview changes. */
import { hash } from 'node:crypto'
import type { FastifyInstance, FastifyReply } from 'fastify'
import type { Overview } from '../status/health.ts'
import type { RefreshingCache } from '../status/cache.ts'

const KEEP_ALIVE_MS = 25_000

/** Takes control of the response from Fastify and sends the headers of an event stream. The caller writes the events to `reply.raw`. */
export function startEventStream(reply: FastifyReply): void {
  reply.hijack()
  reply.raw.writeHead(200, { ...(reply.getHeaders() as Record<string, string>), 'content-type': 'text/event-stream' })
}

/** Registers the `/events` route, which sends an event to open pages whenever the status overview changes. */
export function addEventsRoute(server: FastifyInstance, state: RefreshingCache<Overview>): void {
  server.get<{ Querystring: { seen?: string } }>('/events', ({ raw, query }, reply) => {
    startEventStream(reply)
    reply.raw.write(': watching\n\n')
    // `seen` is the version that the page rendered, so changes made before this connection are reported too.
    let shown = query.seen
    const unwatch = state.watch((overview) => {
      const now = hashOverview(overview)
      if (shown !== undefined && shown !== now) reply.raw.write(`event: change\ndata: ${overview.at}\n\n`)
      shown = now
    })
    const alive = setInterval(() => reply.raw.write(': alive\n\n'), KEEP_ALIVE_MS)
    raw.on('close', () => {
      unwatch()
      clearInterval(alive)
    })
  })
}

/** Returns the URL of the event stream for a page that shows this overview. */
export const getEventsUrl = (overview: Overview): string => `/events?seen=${hashOverview(overview)}`

/** Returns a hash of the status overview, for detecting changes. Ignores values that change only because time passes, such as ages. */
function hashOverview(overview: Overview): string {
  const cached = versions.get(overview)
  if (cached) return cached
  const json = JSON.stringify({ ...overview, at: undefined }, (key, value) => (TIME_DEPENDENT_KEYS.has(key) ? undefined : value))
  const version = hash('sha256', json).slice(0, 16)
  versions.set(overview, version)
  return version
}
const versions = new WeakMap<Overview, string>()
const TIME_DEPENDENT_KEYS = new Set(['ageHours', 'lossSeconds'])
