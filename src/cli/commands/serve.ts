/** Implements `serve` and `mcp`, which start the servers, and `token`, which manages access to them. */
import type { Command } from 'commander'
import { EXIT, HoldfastError } from '../../core/errors.ts'
import { DEFAULT_WEB_PORT } from '../../web/port.ts'
import { parsePort, withServices } from '../context.ts'
import type { ActionWrapper } from '../program.ts'

const DEFAULT_PORT = String(DEFAULT_WEB_PORT)

interface ServeCommandOptions {
  host?: string
  port: string
  tlsCert?: string
  tlsKey?: string
}

/** Registers `serve`, which serves the web UI, the API and the metrics. */
export function addServeCommand(program: Command, action: ActionWrapper): void {
  program
    .command('serve')
    .description('serve the page, the API and the metrics until stopped')
    .option('--port <port>', 'listen on this port', DEFAULT_PORT)
    .option('--host <address>', 'listen on this address; by default only on this machine')
    .option('--tls-cert <file>', 'use this TLS certificate with its chain, in PEM format')
    .option('--tls-key <file>', 'use this private key, in PEM format')
    .action(
      action(async (context, { host, port: text, tlsCert: cert, tlsKey: key }: ServeCommandOptions) => {
        const port = parsePort(text, { least: 0, next: `holdfast serve --port ${DEFAULT_PORT}` })
        if ((cert === undefined) !== (key === undefined))
          throw new HoldfastError('INPUT_INVALID', '--tls-cert and --tls-key must be used together', {
            next: 'give both, or leave both out',
          })
        // Imported lazily, so that other commands do not load Fastify.
        const { servePage } = await import('../../web/serve.ts')
        await withServices(context, (services, config) =>
          servePage(
            { services, config, port, ...(host !== undefined && { host }), ...(cert && key && { tls: { cert, key } }) },
            ({ url, canAct }) =>
              context.output.result({ url, canAct }, [`${url}   Ctrl-C stops it`, ...(canAct ? [] : [READ_ONLY_NOTICE])]),
          ),
        )
        return EXIT.ok
      }),
    )
}

export const READ_ONLY_NOTICE = 'Read only. To start backups and restores there: holdfast token create --name <you> --role admin'
