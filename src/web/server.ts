/** Assembles the stateless Fastify server for the web UI, the API, MCP and the metrics. */
import cookie from '@fastify/cookie'
import formbody from '@fastify/formbody'
import rateLimit from '@fastify/rate-limit'
import fastify, { type FastifyInstance, type FastifyReply, type FastifyRequest } from 'fastify'
import { addApi, type WebContext } from './api.ts'
import { addAssets } from './assets.ts'
import { addFormRoutes, addPageRoutes } from './pages/routes.ts'
import { problemPage, toHttpProblem } from './errors.ts'
import { sendHtml } from './pages/layout.ts'
import { addAuthentication } from './authentication.ts'
import { addSignInRoutes } from './sign-in.ts'
import { READS } from './effects.ts'

const SECURITY_HEADERS = {
  'content-security-policy':
    "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'",
  'x-content-type-options': 'nosniff',
  'referrer-policy': 'same-origin',
  'cache-control': 'no-store',
}
const MAX_BODY_BYTES = 64 * 1024
const RATE_LIMIT = { max: 600, timeWindow: '1 minute' }

/** Prometheus times out after ten seconds by default, while a call to a Temporal that is down can take a minute. */
const MAX_SCRAPE_WAIT_MS = 5_000

/**
 * Creates the server without starting it. MCP and the metrics are loaded on first use, which saves memory in most
 * installations.
 */
export async function createWebServer(context: WebContext): Promise<FastifyInstance> {
  const server = fastify({
    forceCloseConnections: true,
    bodyLimit: MAX_BODY_BYTES,
    frameworkErrors: (error, request, reply) => sendError(error, request, reply.headers(SECURITY_HEADERS)),
    routerOptions: { maxParamLength: 500 },
  })
  server.addHook('onRequest', async (_, reply) => void reply.headers(SECURITY_HEADERS))
  server.setErrorHandler(sendError)
  await server.register(cookie)
  await server.register(formbody)
  await server.register(rateLimit, RATE_LIMIT)
  addAuthentication(server, context.config)
  addSignInRoutes(server, context.config)
  addAssets(server)
  await server.register(async (scope) => addApi(scope, context))
  addPageRoutes(server, context)
  addFormRoutes(server, context)
  addMcpRoute(server, context)
  server.get('/metrics', READS, async (_, reply) => {
    const { renderMetrics } = await import('./metrics.ts')
    const { contentType, text } = await renderMetrics(await context.state.read(MAX_SCRAPE_WAIT_MS))
    return reply.type(contentType).send(text)
  })
  server.get('/healthz', { config: { effect: 'public' } }, async (_, reply) => {
    const problems = context.listProblems?.() ?? []
    return problems.length === 0 ? { ok: true } : reply.code(503).send({ ok: false, problems })
  })
  return server
}

/** Responds with an HTML page to browsers, and with a problem document to API clients. */
function sendError(error: unknown, { headers, method, url, person }: FastifyRequest, reply: FastifyReply) {
  const problem = toHttpProblem(error)
  reply.code(problem.status)
  if (!url.startsWith('/api/') && headers.accept?.includes('text/html'))
    return sendHtml(reply, problemPage(problem, person, method === 'POST' ? headers.referer : undefined))
  return reply.type('application/problem+json').send(JSON.stringify(problem))
}

/** Serves MCP over HTTP at /mcp. Every caller is treated as an agent, with the role of its token. */
function addMcpRoute(server: FastifyInstance, { config, services, client, state }: WebContext): void {
  server.all('/mcp', { config: { effect: 'dispatches' } }, async ({ raw, body, person, protocol, host }, reply) => {
    const agent = { ...person, agent: true } as const
    const context = {
      config,
      services,
      client,
      overview: () => state.read(),
      person: agent,
      pageUrl: `${protocol}://${host}`,
    }
    const { createHttpHandler } = await import('./mcp/server.ts')
    reply.hijack()
    await createHttpHandler(context)(raw, reply.raw, body)
  })
}
