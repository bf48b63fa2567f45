/** Implements `sign-in` and `token`, which grant access to the web UI and the API. */
import type { OptionValues } from 'commander'
import { loadConfig } from '../../config/load.ts'
import { ROLES } from '../../contract/queues-and-roles.ts'
import { errors } from '../../core/errors.ts'
import { formatColumns, parseDurationSeconds } from '../../core/format.ts'
import { createSignInLink, findPageUrl, SIGN_IN_LINK_TERMS } from '../../web/sessions.ts'
import { createToken, readTokens, revokeToken } from '../../web/tokens.ts'
import { byOption, type CommandContext, oneOf } from '../context.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

const getTokensFile = async ({ options }: CommandContext): Promise<string> =>
  (await loadConfig(options.config)).access.tokensFile

/** Registers `sign-in`, `token create`, `token list` and `token revoke`. */
export function addAccessCommands(program: CliCommand): void {
  program
    .command('sign-in')
    .description('print a one-time link that signs you in to the web UI as an admin')
    .addOption(byOption())
    .option('--page <url>', "address of the web UI (default: notifications.pageUrl, or the server's own)")
    .handle(printSignInLink)
  const tokens = program.command('token').description('manage access to the web UI and the API')
  tokens
    .command('create')
    .description('create a token and print it; it cannot be shown again')
    .requiredOption('--name <name>', 'owner of the token, who is recorded with every action')
    .requiredOption('--role <role>', `one of ${ROLES.join(', ')}; each includes those before it`, oneOf(ROLES))
    .option('--expires <duration>', 'lifetime, such as 90d (default: unlimited)')
    .option('--agent', 'token for an agent: a person must confirm deletions and overwrites')
    .handle(printNewToken)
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

async function printSignInLink(
  { options, output }: CommandContext,
  { requestedBy, page }: OptionValues,
): Promise<void> {
  const config = await loadConfig(options.config)
  const link = await createSignInLink(config.access, {
    name: validateName(requestedBy),
    pageUrl: page ?? (await findPageUrl(config)),
  })
  output.result(link, [link.url])
  output.note(`Open this link to sign in as ${requestedBy}, with the role admin. It ${SIGN_IN_LINK_TERMS}.`)
}

/** Prints only the token on stdout, so that scripts can capture it. The instructions go to stderr. */
async function printNewToken(
  { options, output }: CommandContext,
  { name, role, expires, agent }: OptionValues,
): Promise<void> {
  const config = await loadConfig(options.config)
  const expiresAt =
    expires === undefined ? undefined : new Date(Date.now() + 1000 * parseDurationSeconds(expires)).toISOString()
  const pageUrl = await findPageUrl(config)
  const token = await createToken(config.access.tokensFile, { name: validateName(name), role, expiresAt, agent })
  output.result({ name, role, token, expiresAt, pageUrl }, [token])
  output.note(
    `Store this token now: it is shown only once. It ${expiresAt ? `expires at ${expiresAt}` : 'does not expire'}.`,
  )
  if (!agent) output.note(`Web UI: enter it at ${pageUrl}/sign-in`)
  output.note(
    `${agent ? 'MCP:' : 'API:   '} send "Authorization: Bearer <token>" to ${pageUrl}${agent ? '/mcp' : '/api/v1'}`,
  )
}

/**
 * Returns a user name if it is one short line, and throws otherwise. The name appears in logs, records and
 * notifications.
 */
function validateName(name: string): string {
  if (/^[\p{L}\p{N}][\p{L}\p{N} ._@-]{0,63}$/u.test(name)) return name
  throw errors.inputInvalid(`"${name}" is not a valid user name`, {
    object: name,
    next: 'use up to 64 letters, digits, spaces and . _ @ -',
  })
}
