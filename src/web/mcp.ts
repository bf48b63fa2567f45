/** The same for agents that come over HTTP, each with a token of its own. */
import { toNodeHandler } from '@modelcontextprotocol/node'
import { createMcpHandler } from '@modelcontextprotocol/server'
import type { FastifyInstance } from 'fastify'
import { createMcpServer } from '../mcp/server.ts'
import type { WebContext } from './server.ts'

/** Serves MCP over HTTP at /mcp. Every caller is treated as an agent, with the role of its token. */
export function addMcpRoute(server: FastifyInstance, { config, services, client, state }: WebContext): void {
  server.all('/mcp', async ({ raw, body, person, protocol, host }, reply) => {
    const agent = { ...person, agent: true } as const
    const parts = { config, services, client, overview: () => state.read(), person: agent, pageUrl: `${protocol}://${host}` }
    reply.hijack()
    // Create a server per request, so that agents share no state.
    await toNodeHandler(createMcpHandler(() => createMcpServer(parts)))(raw, reply.raw, body)
  })
}
