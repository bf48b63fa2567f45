/** Compares the responses of the HTTP API with its OpenAPI document, whichever test causes them. */
import { subscribe, unsubscribe } from 'node:diagnostics_channel'
import type { FastifyInstance, FastifyRequest } from 'fastify'
import { z } from 'zod'
import { problemSchema } from '../../src/web/errors.ts'

export interface ApiWatch {
  /** The registered API routes in the notation of OpenAPI, such as `get /api/v1/runs/{run}`. */
  routes: Set<string>
  /** The responses that have an undocumented status, or a body that differs from its schema. */
  violations: string[]
  stop(): void
}

const isOperation = (method: string, url = '') =>
  method !== 'HEAD' && url.startsWith('/api/v1/') && url !== '/api/v1/openapi.json'
const toOpenApiPath = (url = '') => url.replace(/:(\w+)/g, '{$1}')

/** Watches all Fastify servers that this process creates from now on. */
export function watchApi(): ApiWatch {
  const watch: ApiWatch = {
    routes: new Set(),
    violations: [],
    stop: () => void unsubscribe('fastify.initialization', addHooks),
  }
  function addHooks(message: unknown): void {
    const { fastify } = message as { fastify: FastifyInstance }
    fastify.addHook('onRoute', ({ method, url }) => {
      for (const name of [method].flat())
        if (isOperation(name, url)) watch.routes.add(`${name.toLowerCase()} ${toOpenApiPath(url)}`)
    })
    fastify.addHook('onSend', async (request, { statusCode }, body) => {
      const violation =
        isOperation(request.method, request.routeOptions.url) && findViolation(request, statusCode, body)
      if (violation) watch.violations.push(`${request.method} ${request.url} answered ${statusCode}: ${violation}`)
    })
  }
  subscribe('fastify.initialization', addHooks)
  return watch
}

function findViolation(
  { server, method, routeOptions }: FastifyRequest,
  status: number,
  body: unknown,
): string | undefined {
  const operations = server.swagger?.().paths?.[toOpenApiPath(routeOptions.url)] as
    | Record<string, { responses: object }>
    | undefined
  if (!(status in (operations?.[method.toLowerCase()]?.responses ?? {}))) return 'this status is not documented'
  const schema =
    status >= 400 ? problemSchema : (routeOptions.schema?.response as Record<number, unknown> | undefined)?.[status]
  const error = schema instanceof z.ZodType ? schema.safeParse(JSON.parse(String(body))).error : undefined
  return error && z.prettifyError(error)
}
