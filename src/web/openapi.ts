/**
 * Generates the OpenAPI document from the schemas of the API routes, and adds the error responses that all operations
 * share.
 */
import swagger from '@fastify/swagger'
import swaggerUi from '@fastify/swagger-ui'
import type { FastifyInstance } from 'fastify'
import { jsonSchemaTransform, validatorCompiler } from 'fastify-type-provider-zod'
import { z } from 'zod'
import { VERSION } from '../core/version.ts'
import { PROBLEM_TITLES, problemSchema } from './errors.ts'
import { READS } from './effects.ts'

const DESCRIPTION =
  'Errors are `application/problem+json` with a code and the next step. Responses may have more fields than are listed here.'
/** The statuses that only a request with a body can cause. */
const BODY_STATUSES = ['413', '415']

/**
 * Documents the routes that are added to `server` after this call, and serves the document and its viewer at /api/docs.
 */
export async function addOpenApi(server: FastifyInstance): Promise<void> {
  server.setValidatorCompiler(validatorCompiler)
  // Tests check responses against their schemas. The server does not, so that a record of another version cannot make a
  // request fail.
  server.setSerializerCompiler(() => (response) => JSON.stringify(response))
  const content = { 'application/problem+json': { schema: { $ref: '#/components/schemas/Problem' } } }
  const responses = Object.entries(PROBLEM_TITLES).map(([status, description]) => [
    `Problem${status}`,
    { description, content },
  ])
  await server.register(swagger, {
    openapi: {
      openapi: '3.1.0',
      info: { title: 'Holdfast', version: VERSION, description: DESCRIPTION },
      components: {
        securitySchemes: { token: { type: 'http', scheme: 'bearer' } },
        schemas: { Problem: z.toJSONSchema(problemSchema, { io: 'input' }) as object },
        responses: Object.fromEntries(responses),
      },
      security: [{ token: [] }],
    },
    transform: jsonSchemaTransform,
    transformObject: (document) =>
      'openapiObject' in document ? completeResponses(document.openapiObject) : document.swaggerObject,
  })
  server.get('/api/v1/openapi.json', { ...READS, schema: { hide: true } }, async () => server.swagger())
  await server.register(async (scope) => {
    scope.addHook('onRoute', (route) => {
      route.config = { ...route.config, ...READS.config }
    })
    await scope.register(swaggerUi, { routePrefix: '/api/docs', staticCSP: true })
  })
}

/** Adds the error responses to each operation, and allows additional fields in its other responses. */
function completeResponses<Document extends { paths?: object }>(document: Document): Document {
  for (const path of Object.values(document.paths ?? {}))
    for (const [method, operation] of Object.entries<{ responses: object }>(path)) {
      const statuses = Object.keys(PROBLEM_TITLES).filter(
        (status) => method !== 'get' || !BODY_STATUSES.includes(status),
      )
      const problems = statuses.map((status) => [status, { $ref: `#/components/responses/Problem${status}` }])
      const open = JSON.stringify(operation.responses, (key, value) =>
        key === 'additionalProperties' && !value ? undefined : value,
      )
      operation.responses = { ...JSON.parse(open), ...Object.fromEntries(problems) }
    }
  return document
}

/** Describes a response that is not JSON, such as an event stream, for the `response` of a route's schema. */
export const describeStream = (contentType: string, description: string) => ({
  description,
  content: { [contentType]: { schema: z.string().meta({ contentMediaType: contentType }) } },
})
