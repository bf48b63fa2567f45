/** Implements the long-running commands `worker`, `serve`, `mcp` and `dev`. */
import type { OptionValues } from 'commander'
import { errors } from '../../core/errors.ts'
import { DEFAULT_WEB_PORT } from '../../server/urls.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { byOption, type CommandContext, parsePort, withServices } from '../context.ts'

const READ_ONLY_NOTICE = 'Read only. To start backups and restores there: holdfast sign-in'

/** Registers `worker`, `serve`, `mcp` and `dev`. */
export function addServerCommands(program: CliCommand): void {
  program
    .command('worker')
    .description('run a worker until it is stopped')
    .option('--roles <list>', 'comma-separated roles: control, data, host:<name>', 'control,data')
    .handle(({ wiring, options, output }, { roles }) =>
      wiring.serve({
        configFile: options.config,
        roles,
        onReady: (worker) => output.result(worker, [`Worker ${worker.roles} is connected to ${worker.address}. Ctrl-C stops it`]),
      }),
    )
  program
    .command('serve')
    .description('serve the web UI, the API and the metrics until stopped')
    .option('--port <port>', 'port to listen on', String(DEFAULT_WEB_PORT))
    .option('--host <address>', 'address to listen on (default: loopback only)')
    .option('--tls-cert <file>', 'TLS certificate with its chain, in PEM format')
    .option('--tls-key <file>', 'private key of the certificate, in PEM format')
    .handle(runServer)
  program
    .command('mcp')
    .description('serve an AI agent with MCP, on stdin and stdout')
    .addOption(byOption('person whom the agent acts for'))
    .option('--page <url>', 'address of holdfast serve, where a person confirms requests')
    .handle(async (context, { requestedBy: name, page: pageUrl }) => {
      const { serveStdin } = await import('../../server/mcp/server.ts')
      await withServices(context, (services, config) => serveStdin({ services, config, name, pageUrl }))
    })
  program
    .command('dev')
    .description('run Temporal, a worker and the web UI together, to try Holdfast')
    .option('--db-file <file>', "file for Temporal's state (default: in memory)")
    .option('--ui-port <port>', "port of the Temporal UI (default: Temporal's port + 1000)")
    .handle(runDev)
}

async function runServer(context: CommandContext, { host, port: portText, tlsCert: cert, tlsKey: key }: OptionValues): Promise<void> {
  const port = parsePort(portText, { least: 0, next: `holdfast serve --port ${DEFAULT_WEB_PORT}` })
  if ((cert === undefined) !== (key === undefined))
    throw errors.inputInvalid('--tls-cert and --tls-key must be used together', { next: 'give both, or leave both out' })
  // Imported lazily, so that other commands do not load Fastify.
  const { servePage } = await import('../../server/listen.ts')
  await withServices(context, (services, config) =>
    servePage({ services, config, port, host, tls: cert && key ? { cert, key } : undefined }, ({ url, canAct }) =>
      context.output.result({ url, canAct }, [`${url}   Ctrl-C stops it`, canAct ? undefined : READ_ONLY_NOTICE]),
    ),
  )
}

function runDev({ wiring, options, output }: CommandContext, { dbFile, uiPort }: OptionValues): Promise<void> {
  return wiring.dev({
    configFile: options.config,
    dbFile,
    uiPort: uiPort === undefined ? undefined : parsePort(uiPort, { next: 'holdfast dev --ui-port 8233' }),
    onReady: (info) =>
      output.result(info, [
        `Page:        ${info.pageUrl}`,
        `Temporal UI: ${info.uiUrl}`,
        info.canAct ? undefined : READ_ONLY_NOTICE,
        `The worker is ready (${info.roles}). Ctrl-C stops everything`,
      ]),
  })
}
