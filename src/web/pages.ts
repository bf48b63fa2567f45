/** Registers the routes of the web UI: its pages and its form handlers. */
import type { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify'
import { named } from '../config/named.ts'
import { HoldfastError, messageOf } from '../core/errors.ts'
import { newestFirst } from '../core/points.ts'
import { describeRun } from '../runs/describe.ts'
import type { Overview } from '../state/overview.ts'
import { omissionsOf, surveyPlaces } from '../state/points.ts'
import { groupPage } from './pages/group.ts'
import { overviewPage } from './pages/overview.ts'
import { type Restorable, restorePage } from './pages/restore.ts'
import { runPage } from './pages/run.ts'
import { sourcePage } from './pages/source.ts'
import type { WebParts } from './server.ts'
import { addEvents } from './events.ts'

/** Registers the routes that render pages. */
export function addPages(server: FastifyInstance, { state, config, services, client }: WebParts): void {
  const act = ({ person }: FastifyRequest, { at }: Pick<Overview, 'at'>) => ({ person, once: at })

  server.get('/', async (request, reply) => {
    const overview = await state.read()
    return asPage(reply, overviewPage(overview, act(request, overview)))
  })

  server.get<{ Params: { name: string } }>('/sources/:name', async (request, reply) => {
    const overview = await state.read()
    const source = overview.sources.find(({ source }) => source === request.params.name)
    if (!source) throw unknown('source', request.params.name)
    // The page must still open if the repository is unreachable. The health of the source reports that problem.
    const omissions =
      source.newest === undefined ? [] : await omissionsOf(services, config, { source: source.source, id: source.newest }).catch(() => [])
    return asPage(reply, sourcePage(overview, source, act(request, overview), omissions))
  })

  server.get<{ Params: { name: string } }>('/sources/:name/restore', async (request, reply) => {
    const { name: source } = request.params
    const { driver } = named('source', config.sources, source)
    const [{ points }, known] = await Promise.all([surveyPlaces(services, config, source), choicesOf(source)])
    const restorable = { source, driver, points: points.toSorted(newestFirst), ...known }
    return asPage(reply, restorePage(restorable, act(request, { at: new Date().toISOString() })))
  })

  server.get<{ Params: { name: string } }>('/groups/:name', async (request, reply) => {
    const overview = await state.read()
    const group = overview.groups.find(({ group }) => group === request.params.name)
    if (!group) throw unknown('failover group', request.params.name)
    return asPage(reply, groupPage(overview, group, act(request, overview)))
  })

  server.get<{ Params: { run: string } }>('/runs/:run', async (request, reply) => {
    const run = await describeRun(await client(), request.params.run)
    // Invalidate the cached overview, so that the next page reflects the result of this run.
    if (run.endedAt !== undefined) state.expire(Date.parse(run.endedAt))
    const { ui, namespace } = config.temporal
    const temporalUi = ui && `${ui}/namespaces/${namespace}/workflows/${encodeURIComponent(run.workflowId)}`
    return asPage(reply, runPage(run, act(request, { at: new Date().toISOString() }), temporalUi))
  })

  server.setNotFoundHandler(async ({ url }) => {
    throw unknown('page', url)
  })
  addEvents(server, state)

  async function choicesOf(source: string): Promise<Pick<Restorable, 'hasParts' | 'windows' | 'windowProblem'>> {
    const driver = await services.repositoryDriver(source)
    const hasParts = driver.capabilities?.choices?.includes('parts') ?? false
    try {
      return { hasParts, windows: await driver.window?.() }
    } catch (error) {
      return { hasParts, windowProblem: messageOf(error) }
    }
  }
}

const unknown = (what: string, name: string) =>
  new HoldfastError('NOT_FOUND', `There is no ${what} ${name}`, { object: name, next: 'choose one on the first page' })

const asPage = (reply: FastifyReply, text: string) => reply.type('text/html; charset=utf-8').send(text)
