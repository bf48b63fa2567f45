/** Sends server-sent events that tell open pages to reload when the overview changes. */
import { createHash } from 'node:crypto'
import type { FastifyInstance } from 'fastify'
import type { Overview } from '../status/health.ts'
import type { RefreshingCache } from '../status/cache.ts'

const KEEP_ALIVE_MS = 25_000

export function addEventsRoute(server: FastifyInstance, state: RefreshingCache<Overview>): void {
  server.get<{ Querystring: { seen?: string } }>('/events', ({ raw, query }, reply) => {
    reply.hijack()
    reply.raw.writeHead(200, { ...(reply.getHeaders() as Record<string, string>), 'content-type': 'text/event-stream' })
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

/** Hashes the overview without the values that change merely because time passes. */
function hashOverview(overview: Overview): string {
  const { at: _, ...found } = overview
  const version =
    versions.get(overview) ??
    createHash('sha256')
      .update(JSON.stringify(found, (key, value) => (TIME_DEPENDENT_KEYS.has(key) ? undefined : value)))
      .digest('hex')
      .slice(0, 16)
  versions.set(overview, version)
  return version
}
const versions = new WeakMap<Overview, string>()
const TIME_DEPENDENT_KEYS = new Set(['ageHours', 'lossSeconds'])
