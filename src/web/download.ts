/** Serves the download of a recovery point to admins, in the web UI and in the API. */
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify'
import type { ZodTypeProvider } from 'fastify-type-provider-zod'
import { html } from 'ghtml'
import { z } from 'zod'
import type { Config } from '../config/schema.ts'
import { formatBytes } from '../core/format.ts'
import { omittedNames } from '../core/points/omissions.ts'
import type { Manifest, PointSummary } from '../core/records/schemas.ts'
import { SQL_FORMATS, type SqlFormat } from '../core/points/sql-formats.ts'
import type { RepositoryOpener } from '../repository/catalog/audit-replication.ts'
import { describeStream } from './openapi.ts'
import { actionBar, figureList, linkButton, notice, pageHeading, panel, renderTime } from './pages/components.ts'
import { selectField } from './pages/forms.ts'
import { renderPage, sendHtml } from './pages/layout.ts'
import { nameSchema } from './pages/lists.ts'
import { canReadRows, type Principal } from './roles.ts'
import { sourcePagePath } from '../contract/urls.ts'
import { getFormat } from '../drivers/registry.ts'

type DownloadContext = { config: Config; services: RepositoryOpener }

const paramsSchema = z.object({ source: nameSchema, id: nameSchema })
const formatSchema = z
  .enum(SQL_FORMATS)
  .optional()
  .describe('send a PostgreSQL dump as an SQL script: everything, definitions or rows')
/** The form has an empty value for the archive, and no field if it offers no choice. */
const formSchema = z.object({ format: formatSchema.or(z.literal('')) }).nullish()
type PointRequest = FastifyRequest<{ Params: z.infer<typeof paramsSchema> }>

/**
 * Agents are refused earlier, because their tokens are valid only for MCP. A HEAD request must not start an audited
 * download.
 */
const ROUTE_OPTIONS = { config: { effect: 'administers' }, exposeHeadRoute: false } as const

/**
 * Returns true if the web UI should offer the download. A recovery point with a `label` has its data in pgBackRest's
 * repository.
 */
export const canDownload = (person: Principal, { label }: Pick<PointSummary, 'label'>): boolean =>
  canReadRows(person) && label === undefined

/**
 * Registers the API route, and the page with its form. `server` must be the scope of the API, which validates Zod
 * schemas.
 */
export function addDownloadRoutes(server: FastifyInstance, context: DownloadContext): void {
  const routes = server.withTypeProvider<ZodTypeProvider>()
  const send = async (request: PointRequest, reply: FastifyReply, format?: SqlFormat): Promise<void> => {
    const { sendDownload } = await loadDownloadModule()
    await sendDownload(await prepare(context, request, reply, format), (fileName) => {
      reply.type('application/zip').header('content-disposition', `attachment; filename="${fileName}"`).hijack()
      return reply.raw.writeHead(200, reply.getHeaders() as Record<string, string>)
    })
  }
  const schema = {
    tags: ['Recovery points'],
    summary: 'Download a recovery point, decrypted; for admins, and audited',
    params: paramsSchema,
    querystring: z.object({ format: formatSchema }),
    response: {
      200: describeStream(
        'application/zip',
        'A ZIP file. If the data is damaged, the connection is closed before its end',
      ),
    },
  }
  routes.get('/api/v1/admin/backups/:source/:id/download', { ...ROUTE_OPTIONS, schema }, (request, reply) =>
    send(request, reply, request.query.format),
  )

  // Only the form starts the download, so that a link on another site or a prefetch cannot.
  const page = { ...ROUTE_OPTIONS, schema: { hide: true, params: paramsSchema } }
  routes.post(
    '/sources/:source/points/:id/download',
    { ...page, schema: { ...page.schema, body: formSchema } },
    (request, reply) => send(request, reply, request.body?.format || undefined),
  )
  routes.get(
    '/sources/:source/points/:id/download',
    { ...page, config: { effect: 'offers-download' } },
    async (request, reply) => sendHtml(reply, downloadPage(await prepare(context, request, reply), request.person)),
  )
}

/** Imported lazily, so that an idle server does not load the ZIP library and the dump parser. */
const loadDownloadModule = () => import('../restore/download/send-point.ts')

async function prepare(
  { services, config }: DownloadContext,
  { params, person, ip }: PointRequest,
  { raw }: FastifyReply,
  format?: SqlFormat,
) {
  const disconnected = new AbortController()
  if (raw.destroyed) disconnected.abort()
  raw.once('close', () => disconnected.abort())
  const { prepareDownload } = await loadDownloadModule()
  return prepareDownload(services, config, {
    ...params,
    format,
    requestedBy: person.name,
    authentication: person.by,
    address: ip,
    signal: disconnected.signal,
  })
}

type DownloadSummary = Pick<
  Manifest,
  'source' | 'id' | 'createdAt' | 'sizeBytes' | 'omissions' | 'driver' | 'artifacts'
>

const FORMAT_CHOICES = [
  ['', 'Archive for pg_restore'],
  ['plain', 'SQL script'],
  ['schema', 'SQL script, schema only'],
  ['data', 'SQL script, data only'],
] as const

/** Renders the page that asks before a download starts. */
export function downloadPage(
  { manifest, repository }: { manifest: DownloadSummary; repository?: string },
  person: Principal,
): string {
  const { source, id, createdAt, sizeBytes, omissions = [] } = manifest
  const title = `Download ${id}`
  const figures = figureList([
    ['Taken', renderTime(createdAt, 'seconds')],
    ['Size of the data', formatBytes(sizeBytes)],
    ['Repository', html`${repository}`],
  ])
  const hasArchive = getFormat(manifest) === 'dump' && manifest.artifacts.every(({ role }) => role !== 'plain')
  const omitted = omissions.map(
    (omission) => html`<p>${omittedNames(omission)} <span class="quiet">(${omission.reason})</span></p>`,
  )
  const main = html`!${pageHeading(title, { parent: [source, sourcePagePath(source)] })}
!${notice('warn', 'The download is not encrypted', html`<p>Anyone who gets the file can read all data in this backup. The audit log records the download under your name.</p>`)}
!${omitted.length > 0 ? notice('neutral', 'Not in this backup', omitted) : ''}
!${panel(undefined, [
    figures,
    html`<p>You get one ZIP file. Its <code>RESTORE.txt</code> explains how to load the data without Holdfast. If the backup turns out to be damaged, the download fails, and the audit log has the cause.</p>`,
    html`<form method="post">!${hasArchive ? selectField('format', 'Format', FORMAT_CHOICES) : ''}!${actionBar([html`<button>Download ZIP file</button>`, linkButton('Back', sourcePagePath(source))])}</form>`,
  ])}`
  return renderPage({ title, section: 'sources', person }, main)
}
