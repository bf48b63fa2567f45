/**
 * Formats values of the configuration for the shell commands of a runbook. The output never contains a secret, only the
 * way to read it.
 */
import { doubleQuote, quoteShellArg } from '../../core/shell.ts'
import { hasCommandReference } from '../../util/settings/secrets.ts'

const REFERENCE = /\$\{(env|file):([^}]+)\}/g
/** Matches a password or a query parameter in a URL or connection string, from which references were removed. */
const LITERAL_CREDENTIAL = /:\/\/[^/@]*(?:[^/@:]|:[^/@]+)@|[?&][^=&]*=[^&]|password\s*=/

/** Formats a program and its arguments. */
export const formatCommand = (words: string[]): string => words.map(quoteShellArg).join(' ')

/** Returns a shell word for an environment variable. The command fails if the variable is not set. */
const formatVariable = (name: string): string => `"\${${name.toUpperCase().replace(/\W/g, '_')}:?}"`

/**
 * Returns a shell word for text that may have secret references. If the text has literal credentials or a command,
 * reads `variable` instead.
 */
export function formatTemplate(text: string, variable: string): string {
  if (hasCommandReference(text) || LITERAL_CREDENTIAL.test(text.replace(REFERENCE, ''))) return formatVariable(variable)
  const escaped = text.split(/(\$\{(?:env|file):[^}]+\})/).map((part, index) => {
    if (index % 2 === 0) return doubleQuote(part).slice(1, -1)
    return part.replace(REFERENCE, (_, kind: string, name: string) =>
      kind === 'env' ? `\${${name}:?}` : `$(cat ${quoteShellArg(name)})`,
    )
  })
  return `"${escaped.join('')}"`
}

/** Returns a shell word for a secret. A secret without a reference is read from `variable`. */
export const formatSecret = (secret: string, variable: string): string =>
  secret.search(REFERENCE) < 0 ? formatVariable(variable) : formatTemplate(secret, variable)

/**
 * Returns a psql command that prints only values and fails on an error.
 *
 * @param connection - A libpq connection string. Its password is passed in the environment, unless a reference has the
 *   whole string.
 * @param name - The prefix of the variables that replace literal credentials.
 */
export function formatPsql(connection: string, name: string, sql: string): string {
  const [setting = '', quoted, plain] =
    /(?:^|\s+)password\s*=\s*(?:'((?:[^'\\]|\\.)*)'|((?:\$\{[^}]*\}|\\.|[^ \t-\r])+))/s.exec(connection) ?? []
  const password = quoted ?? plain
  const environment = password ? `PGPASSWORD=${formatSecret(password, `${name}_password`)} ` : ''
  return `${environment}psql -XAtq ${formatTemplate(connection.replace(setting, ''), `${name}_connection`)} -c ${sql}`
}
