/** Implements `serve` and `mcp`, which start the servers, and `token`, which manages access to them. */
import type { Command } from 'commander'
import { createToken, readTokens, revokeToken } from '../../server/auth/tokens.ts'
import { loadConfig } from '../../config/load.ts'
import { ROLES, type Role } from '../../contract/constants.ts'
import { parseDurationSeconds } from '../../core/format.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { DEFAULT_WEB_PORT } from '../../server/urls.ts'
import { byOption, type CommandContext, oneOf, parsePort, withServices } from '../context.ts'
import { formatColumns } from '../output.ts'
import type { ActionWrapper } from '../build-program.ts'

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
          throw errors.inputInvalid('--tls-cert and --tls-key must be used together', { next: 'give both, or leave both out' })
        // Imported lazily, so that other commands do not load Fastify.
        const { servePage } = await import('../../server/serve.ts')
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

/** Registers `mcp`, which serves a local AI agent on stdin and stdout. */
export function addMcpCommand(program: Command, action: ActionWrapper): void {
  program
    .command('mcp')
    .description('serve an AI agent with MCP, on stdin and stdout')
    .addOption(byOption('whom the agent acts for'))
    .option('--page <url>', 'set the address of holdfast serve, where a person confirms requests')
    .action(
      action(async (context, { by, page: pageUrl }: { by: string; page?: string }) => {
        const { serveStdin } = await import('../../server/mcp/stdio.ts')
        await withServices(context, (services, config) => serveStdin({ services, config, name: by, pageUrl }))
        return EXIT.ok
      }),
    )
}

const getTokensFile = async ({ options }: CommandContext): Promise<string> => (await loadConfig(options.config)).access.tokensFile

/** Registers `token create`, `token list` and `token revoke`. */
export function addTokenCommands(program: Command, action: ActionWrapper): void {
  const token = program.command('token').description('manage who may use the page and the API')
  token
    .command('create')
    .description('create a token and print it; it cannot be shown again')
    .requiredOption('--name <name>', 'name its owner, who is recorded with everything that the token does')
    .requiredOption('--role <role>', `choose ${ROLES.join(', ')}; each includes those before it`, oneOf(ROLES))
    .option('--expires <duration>', 'let it expire, like 90d; by default it does not')
    .option('--agent', 'create it for an agent: a person must confirm what deletes or overwrites')
    .action(
      action(async (context, { name, role, expires, agent }: { name: string; role: Role; expires?: string; agent?: true }) => {
        const expiresAt = expires === undefined ? undefined : new Date(Date.now() + 1000 * parseDurationSeconds(expires)).toISOString()
        const created = await createToken(await getTokensFile(context), {
          name: validateTokenName(name),
          role,
          ...(expiresAt !== undefined && { expiresAt }),
          ...(agent && { agent }),
        })
        context.output.result({ name, role, token: created, expiresAt }, [created])
      }),
    )
  token
    .command('list')
    .description('list names and roles')
    .action(
      action(async (context) => {
        const tokens = (await readTokens(await getTokensFile(context))).map(({ sha256: _, ...shown }) => shown)
        const rows = tokens.map(({ name, role, createdAt, expiresAt = 'never' }) => [name, role, createdAt, expiresAt])
        context.output.result(
          { tokens },
          rows.length === 0 ? ['no tokens'] : formatColumns([['name', 'role', 'created', 'expires'], ...rows]),
        )
      }),
    )
  token
    .command('revoke <name>')
    .description('revoke a token at once')
    .action(
      action(async (context, name: string) => {
        await revokeToken(await getTokensFile(context), name)
        context.output.result({ revoked: name }, [`revoked the token of ${name}`])
      }),
    )
}

/** The name appears in logs, records and notifications, so it must be one short line. */
function validateTokenName(name: string): string {
  if (/^[\p{L}\p{N}][\p{L}\p{N} ._@-]{0,63}$/u.test(name)) return name
  throw errors.inputInvalid(`"${name}" cannot be the name of a token`, {
    object: name,
    next: 'use up to 64 letters, digits, spaces and . _ @ -',
  })
}
