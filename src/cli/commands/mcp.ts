/** mcp: Holdfast as a server for an agent that runs on this machine. */
import type { Command } from 'commander'
import { EXIT } from '../../core/errors.ts'
import { byOption, withServices } from '../context.ts'
import type { ActionWrapper } from '../program.ts'

/** Registers `mcp`, which serves a local AI agent on stdin and stdout. */
export function addMcpCommand(program: Command, action: ActionWrapper): void {
  program
    .command('mcp')
    .description('serve an AI agent with MCP, on stdin and stdout')
    .addOption(byOption('whom the agent acts for'))
    .option('--page <url>', 'set the address of holdfast serve, where a person confirms requests')
    .action(
      action(async (context, { by, page: pageUrl }: { by: string; page?: string }) => {
        const { serveStdin } = await import('../../mcp/stdio.ts')
        await withServices(context, (services, config) => serveStdin({ services, config, name: by, pageUrl }))
        return EXIT.ok
      }),
    )
}
