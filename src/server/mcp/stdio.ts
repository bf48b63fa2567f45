/** Serves MCP on stdin and stdout until the client closes stdin. */
import { once } from 'node:events'
import { serveStdio } from '@modelcontextprotocol/server/stdio'
import { createOverviewCollector } from '../../status/collect.ts'
import { createConnection } from '../../temporal/connection.ts'
import type { McpContext } from './tool-helpers.ts'
import { createMcpServer } from './server.ts'

type StdioServerOptions = Pick<McpContext, 'config' | 'services' | 'pageUrl'> & { name: string }

/**
 * Serves the agent with the operator role and without a token, because the local user already has full access. Destructive operations still
 * need confirmation by a person.
 */
export async function serveStdin({ services, config, name, pageUrl }: StdioServerOptions): Promise<void> {
  const connection = createConnection(config.temporal)
  const client = connection.connected
  const overview = createOverviewCollector({ config, services, client })
  const person = { name: `agent of ${name}`, role: 'operator', by: 'local', agent: true } as const
  const served = serveStdio(() => createMcpServer({ config, services, client, overview, person, pageUrl }))
  await once(process.stdin, 'close')
  await served.close()
  await connection.close()
}
