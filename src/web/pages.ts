/** Registers the routes of the web UI: its pages and its form handlers. */
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify'
import { getConfigEntry } from '../config/named.ts'
import { HoldfastError, messageOf } from '../core/errors.ts'
import { newestFirst } from '../core/points.ts'
import { describeRun } from '../runs/describe.ts'
import type { Overview } from '../state/overview.ts'
import { readOmissions, listRecoveryPoints } from '../state/points.ts'
import { groupPage } from './pages/group.ts'
import { overviewPage } from './pages/overview.ts'
import { type RestorePageData, restorePage } from './pages/restore.ts'
import { runPage } from './pages/run.ts'
import { sourcePage } from './pages/source.ts'
import type { WebContext } from './server.ts'
import { addEventsRoute } from './events.ts'

/** Registers the routes that render pages. */
export function addPageRoutes(server: FastifyInstance, { state, config, services, client }: WebContext): void {
  const formContext = ({ person }: FastifyRequest, { at }: Pick<Overview, 'at'>) => ({ person, once: at })

  server.get('/', async (request, reply) => {
    const overview = await state.read()
    return sendHtml(reply, overviewPage(overview, formContext(request, overview)))
  })

  server.get<{ Params: { name: string } }>('/sources/:name', async (request, reply) => {
    const overview = await state.read()
    const source = overview.sources.find(({ source }) => source === request.params.name)
    if (!source) throw notFoundError('source', request.params.name)
    // The page must still open if the repository is unreachable. The health of the source reports that problem.
    const omissions =
      source.newest === undefined ? [] : await readOmissions(services, config, { source: source.source, id: source.newest }).catch(() => [])
    return sendHtml(reply, sourcePage(overview, source, formContext(request, overview), omissions))
  })

  server.get<{ Params: { name: string } }>('/sources/:name/restore', async (request, reply) => {
    const { name: source } = request.params
    const { driver } = getConfigEntry('source', config.sources, source)
    const [{ points }, known] = await Promise.all([listRecoveryPoints(services, config, source), getRestoreChoices(source)])
    const restorable = { source, driver, points: points.toSorted(newestFirst), ...known }
    return sendHtml(reply, restorePage(restorable, formContext(request, { at: new Date().toISOString() })))
  })

  server.get<{ Params: { name: string } }>('/groups/:name', async (request, reply) => {
    const overview = await state.read()
    const group = overview.groups.find(({ group }) => group === request.params.name)
    if (!group) throw notFoundError('failover group', request.params.name)
    return sendHtml(reply, groupPage(overview, group, formContext(request, overview)))
  })

  server.get<{ Params: { run: string } }>('/runs/:run', async (request, reply) => {
    const run = await describeRun(await client(), request.params.run)
    // Invalidate the cached overview, so that the next page reflects the result of this run.
    if (run.endedAt !== undefined) state.expire(Date.parse(run.endedAt))
    const { ui, namespace } = config.temporal
    const temporalUi = ui && `${ui}/namespaces/${namespace}/workflows/${encodeURIComponent(run.workflowId)}`
    return sendHtml(reply, runPage(run, formContext(request, { at: new Date().toISOString() }), temporalUi))
  })

  server.setNotFoundHandler(async ({ url }) => {
    throw notFoundError('page', url)
  })
  addEventsRoute(server, state)

  async function getRestoreChoices(source: string): Promise<Pick<RestorePageData, 'hasParts' | 'windows' | 'windowProblem'>> {
    const driver = await services.repositoryDriver(source)
    const hasParts = driver.capabilities?.choices?.includes('parts') ?? false
    try {
      return { hasParts, windows: await driver.window?.() }
    } catch (error) {
      return { hasParts, windowProblem: messageOf(error) }
    }
  }
}

const notFoundError = (what: string, name: string) =>
  new HoldfastError('NOT_FOUND', `There is no ${what} ${name}`, { object: name, next: 'choose one on the first page' })

const sendHtml = (reply: FastifyReply, text: string) => reply.type('text/html; charset=utf-8').send(text)
