/** Implements the long-running commands `worker`, `serve`, `mcp` and `dev`, and `token`, which manages access to the server. */
import type { OptionValues } from 'commander'
import { loadConfig } from '../../config/load.ts'
import { ROLES } from '../../contract/queues-and-roles.ts'
import { errors } from '../../core/errors.ts'
import { parseDurationSeconds } from '../../core/format.ts'
import { createToken, readTokens, revokeToken } from '../../server/token-roles.ts'
import { DEFAULT_WEB_PORT } from '../../server/urls.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { byOption, type CommandContext, oneOf, parsePort, withServices } from '../context.ts'
import { formatColumns } from '../output.ts'

const READ_ONLY_NOTICE = 'Read only. To start backups and restores there: holdfast token create --name <you> --role admin'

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

const getTokensFile = async ({ options }: CommandContext): Promise<string> => (await loadConfig(options.config)).access.tokensFile

/** Registers `token create`, `token list` and `token revoke`. */
export function addTokenCommands(program: CliCommand): void {
  const tokens = program.command('token').description('manage access to the web UI and the API')
  tokens
    .command('create')
    .description('create a token and print it; it cannot be shown again')
    .requiredOption('--name <name>', 'owner of the token, who is recorded with every action')
    .requiredOption('--role <role>', `one of ${ROLES.join(', ')}; each includes those before it`, oneOf(ROLES))
    .option('--expires <duration>', 'lifetime, such as 90d (default: unlimited)')
    .option('--agent', 'token for an agent: a person must confirm deletions and overwrites')
    .handle(async (context, { name, role, expires, agent }) => {
      const expiresAt = expires === undefined ? undefined : new Date(Date.now() + 1000 * parseDurationSeconds(expires)).toISOString()
      const token = await createToken(await getTokensFile(context), { name: validateTokenName(name), role, expiresAt, agent })
      context.output.result({ name, role, token, expiresAt }, [token])
    })
  tokens
    .command('list')
    .description('list the names and roles of all tokens')
    .handle(async (context) => {
      const tokens = (await readTokens(await getTokensFile(context))).map(({ sha256: _, ...shown }) => shown)
      const rows = tokens.map(({ name, role, createdAt, expiresAt = 'never' }) => [name, role, createdAt, expiresAt])
      context.output.result(
        { tokens },
        rows.length === 0 ? ['no tokens'] : formatColumns([['name', 'role', 'created', 'expires'], ...rows]),
      )
    })
  tokens
    .command('revoke <name>')
    .description('revoke a token immediately')
    .handle(async (context, { name }) => {
      await revokeToken(await getTokensFile(context), name)
      context.output.result({ revoked: name }, [`revoked the token of ${name}`])
    })
}

/** Returns the token name if it is one short line, and throws otherwise. The name appears in logs, records and notifications. */
function validateTokenName(name: string): string {
  if (/^[\p{L}\p{N}][\p{L}\p{N} ._@-]{0,63}$/u.test(name)) return name
  throw errors.inputInvalid(`"${name}" is not a valid token name`, {
    object: name,
    next: 'use up to 64 letters, digits, spaces and . _ @ -',
  })
}
