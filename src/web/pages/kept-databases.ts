/**
 * The page of the old databases that restores in place have kept. It asks the source's server, so it does not refresh
 * itself.
 */
import type { FastifyInstance } from 'fastify'
import { html } from 'ghtml'
import { formatBytes } from '../../core/format.ts'
import { type KeptDatabase, listKeptDatabases } from '../../monitoring/status/kept-databases.ts'
import type { WebContext } from '../api.ts'
import { sourcePagePath } from '../../contract/urls.ts'
import { actionBar, emptyState, pageHeading, panel, renderTable, renderTime } from './components.ts'
import { type FormContext, startForm } from './forms.ts'
import { renderPage, sendHtml } from './layout.ts'

/** Registers `/sources/NAME/kept-databases`. */
export function addKeptDatabasesPage(server: FastifyInstance, { config, services }: WebContext): void {
  server.get<{ Params: { source: string } }>(
    '/sources/:source/kept-databases',
    { config: { effect: 'probes' } },
    async ({ params: { source }, person }, reply) => {
      const databases = await listKeptDatabases(services, config, source, () => services.liveConnection(source))
      return sendHtml(reply, keptDatabasesPage(source, databases, { person, once: new Date().toISOString() }))
    },
  )
}

/** Renders the complete page. */
export function keptDatabasesPage(source: string, databases: readonly KeptDatabase[], context: FormContext): string {
  const title = 'Kept databases'
  const rows = databases.map(({ name, bytes, keptAt }) => [
    html`<b>${name}</b>`,
    renderTime(keptAt),
    bytes === null ? 'unknown' : formatBytes(bytes),
    actionBar(startForm(context, 'dropKeptDatabase', 'Drop…', { source, database: name }, '', 'danger')),
  ])
  const description =
    'A restore in place keeps the database that it replaces. It uses space on the server until an admin drops it.'
  const list =
    rows.length === 0
      ? emptyState('No kept databases')
      : renderTable(title, ['Database', 'Replaced', 'Size', 'Actions'], rows)
  const main = pageHeading(title, { parent: [source, sourcePagePath(source)], description }) + panel(undefined, list)
  return renderPage({ title, section: 'sources', person: context.person }, main)
}
