/** Implements the HTTP API. The route schemas also generate its OpenAPI description. */
import swagger from '@fastify/swagger'
import swaggerUi from '@fastify/swagger-ui'
import type { FastifyInstance } from 'fastify'
import { jsonSchemaTransform, serializerCompiler, validatorCompiler } from 'fastify-type-provider-zod'
import { VERSION } from '../../core/version.ts'
import type { WebContext } from '../server.ts'
import { addBackupRoutes } from './backups.ts'
import { addRunRoutes } from './runs.ts'
import { addStartRoutes } from './start.ts'

/** Registers all API routes, the OpenAPI document and the interactive documentation at /api/docs. */
export async function addApi(server: FastifyInstance, parts: WebContext): Promise<void> {
  server.setValidatorCompiler(validatorCompiler)
  server.setSerializerCompiler(serializerCompiler)
  await server.register(swagger, {
    openapi: {
      openapi: '3.1.0',
      info: { title: 'Holdfast', version: VERSION, description: 'Errors are `application/problem+json` with a code and the next step.' },
      components: { securitySchemes: { token: { type: 'http', scheme: 'bearer' } } },
      security: [{ token: [] }],
    },
    transform: jsonSchemaTransform,
  })
  addBackupRoutes(server, parts)
  addStartRoutes(server, parts)
  addRunRoutes(server, parts)
  server.get('/api/v1/openapi.json', { schema: { hide: true } }, async () => server.swagger())
  await server.register(swaggerUi, { routePrefix: '/api/docs', staticCSP: true })
}
