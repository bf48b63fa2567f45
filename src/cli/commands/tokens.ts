/** token: who may use the page, the API and Holdfast as an agent. */
import type { Command } from 'commander'
import { createToken, readTokens, revokeToken } from '../../access/tokens.ts'
import { loadConfig } from '../../config/load.ts'
import { ROLES, type Role } from '../../contract/vocabulary.ts'
import { parseDurationSeconds } from '../../core/duration.ts'
import { HoldfastError } from '../../core/errors.ts'
import { type CommandContext, oneOf } from '../context.ts'
import { formatColumns } from '../output.ts'
import type { ActionWrapper } from '../program.ts'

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
  throw new HoldfastError('INPUT_INVALID', `"${name}" cannot be the name of a token`, {
    object: name,
    next: 'use up to 64 letters, digits, spaces and . _ @ -',
  })
}
