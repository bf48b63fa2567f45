/** Recovery points and the state of the sources, as JSON. */
import type { FastifyInstance } from 'fastify'
import type { ZodTypeProvider } from 'fastify-type-provider-zod'
import { z } from 'zod'
import { POINT_KINDS } from '../../contract/vocabulary.ts'
import { getConfigEntry } from '../../config/named.ts'
import { newestFirst } from '../../core/points.ts'
import { openPoint, listRecoveryPoints } from '../../state/points.ts'
import type { WebContext } from '../server.ts'

const POINT_TAGS = ['Recovery points']
const booleanParameter = z.enum(['true', 'false']).transform((text) => text === 'true')
const pointFilterSchema = z.object({
  source: z.string().optional(),
  kind: z.enum(POINT_KINDS).optional(),
  tag: z.string().optional(),
  verified: booleanParameter.optional().describe('only those whose restore was verified, or only the others'),
  after: z.string().optional().describe('the cursor of the last page'),
  limit: z.coerce.number().int().min(1).max(1000).default(100),
})

export function addBackupRoutes(server: FastifyInstance, { state, services, config }: Omit<WebContext, 'client'>): void {
  const api = server.withTypeProvider<ZodTypeProvider>()

  api.get('/api/v1/status', { schema: { tags: POINT_TAGS, summary: 'Show the state of all sources and failover groups' } }, () =>
    state.read(),
  )

  const status = {
    tags: POINT_TAGS,
    summary: 'Show whether each source is backed up, and what runs',
    querystring: z.object({ source: z.string().optional() }),
  }
  api.get('/api/v1/admin/backup/status', { schema: status }, async ({ query: { source } }) => {
    if (source !== undefined) getConfigEntry('source', config.sources, source)
    const { at, health, reasons, sources, runs } = await state.read()
    const backups = runs.filter(({ type }) => type === 'backup')
    const known = sources.filter((one) => source === undefined || one.source === source)
    return {
      at,
      health,
      reasons,
      sources: known.map((one) => ({ ...one, lastRun: backups.find(({ about }) => about === one.source) ?? null })),
    }
  })

  const list = { tags: POINT_TAGS, summary: 'List recovery points, newest first', querystring: pointFilterSchema }
  api.get('/api/v1/admin/backups', { schema: list }, async ({ query }) => {
    const { source, kind, tag, verified, after, limit } = query
    if (source !== undefined) getConfigEntry('source', config.sources, source)
    const { points, problems } = await listRecoveryPoints(services, config, source)
    const matching = points
      .filter((point) => kind === undefined || point.kind === kind)
      .filter((point) => tag === undefined || point.tags.includes(tag))
      .filter((point) => verified === undefined || point.good === verified)
      .toSorted(newestFirst)
    const begin = after === undefined ? 0 : matching.findIndex((point) => toCursor(point) === after) + 1
    const backups = matching.slice(begin, begin + limit)
    const last = backups.at(-1)
    return { backups, total: matching.length, problems, ...(last && begin + limit < matching.length && { after: toCursor(last) }) }
  })

  const id = z.string().regex(/^[\w-]+$/)
  const point = z.object({ source: id, id })
  const show = { tags: POINT_TAGS, summary: 'Show everything known of one recovery point', params: point }
  api.get('/api/v1/admin/backups/:source/:id', { schema: show }, async ({ params: { source, id } }) => {
    const { catalog, manifest, digest, repository, others } = await openPoint(services, config, { source, id })
    const [proofs, holds] = await Promise.all([catalog.proofsOf(source, id), catalog.holdsOf(source, id)])
    return { manifest, digest, repository, copies: others, verifications: proofs, holds }
  })
}

const toCursor = ({ source, id }: { source: string; id: string }): string => `${source}/${id}`
