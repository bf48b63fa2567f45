/** Quotes shell arguments, and builds the `holdfast` commands that messages suggest. */
import { errors } from './errors.ts'

/** Wraps text in double quotes, and escapes the characters that a shell would still interpret inside them. */
export const doubleQuote = (text: string): string => `"${text.replace(/[\\"$`]/g, '\\$&')}"`

/** Returns the text as a single shell argument, in single quotes if necessary. */
export const quoteShellArg = (word: string): string =>
  /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`

/** Returns true if the text is a single `holdfast` command, so that it can be shown as code. */
export const isHoldfastCommand = (text: string): boolean => /^holdfast [^;]*$/.test(text)

/**
 * Returns the command that opens a restored instance: the driver's `connect`, or else psql with the connection string.
 */
export const formatConnectCommand = ({ connect, connection = '' }: { connect?: string; connection?: string }): string =>
  connect ?? `psql ${doubleQuote(connection)}`

const MAX_ACCEPTED_TABLES = 50

/**
 * Returns the advice for tables, given by their SQL names, whose rows differ from the backup after a load. Names at
 * most 50 tables.
 */
export function formatAcceptHint(tables: readonly string[]): string {
  const flags = tables.slice(0, MAX_ACCEPTED_TABLES).map((name) => `--accept-difference ${quoteShellArg(name)}`)
  const more = tables.length > flags.length ? `, and likewise for ${tables.length - flags.length} more tables,` : ''
  return `restore as an admin with ${flags.join(' ')}${more} to keep the rows as the server loads them`
}

/** Returns the command that copies tables from a restored instance into the live database. */
export const formatCopyBackCommand = (
  source: string,
  instance: string,
  tables: readonly string[],
  ...flags: string[]
): string =>
  [
    'holdfast instance copy-back',
    source,
    instance,
    ...tables.map((name) => `--table ${quoteShellArg(name)}`),
    ...flags,
  ].join(' ')

/** Returns the options that revert these columns. */
export const formatRevertOptions = (columns: readonly string[] = []): string[] =>
  columns.map((name) => `--revert ${quoteShellArg(name)}`)

/** Describes the roles that can restore a PostgreSQL database in place. */
export const RESTORE_ROLE = 'a superuser, or an owner of the database with CREATEDB'

/**
 * Returns the advice for a restore whose PostgreSQL role lacks privileges. `role` describes a sufficient role, like
 * `a superuser`.
 */
export const formatRestoreLoginHint = (role: string, source = '<source>'): string =>
  `set sources.${source}.restore.connection in holdfast.yaml (for a discovered database, in the source with allDatabases) to the login of ${role}, like "user=NAME password='\${file:/path}'". ` +
  `For one run, write user=NAME password=… to the file credentials/${source} next to holdfast.yaml, and pass the credentials '\${file:${source}}'`

/** Returns the command that previews the repair of tables. Without the `id` of a recovery point, it searches the WAL. */
export const formatTableRestoreCommand = (source: string, id: string | undefined, ...tables: string[]): string =>
  [`holdfast restore ${source}${id === undefined ? '' : ` ${id}`}`, ...tables.map(quoteShellArg)].join(' --table ')

/** Returns the command that puts old values of a table back. The user must fill in the column. */
export const formatRevertCommand = (source: string, table: string): string =>
  `holdfast restore ${source} --table ${quoteShellArg(table)} --revert COLUMN`

/** Returns the command that shows a table in all recovery points or, without a table, the largest changes. */
export const formatTableHistoryCommand = (source: string, table?: string): string =>
  `holdfast point history ${source}${table === undefined ? '' : ` ${quoteShellArg(table)}`}`

/**
 * Advises on a restore whose host has no worker.
 *
 * @param scope - `time` is the requested time (ISO 8601). A point-in-time recovery has no `target`, and may stop at
 *   something other than a time.
 */
export function formatOfflineAdvice(
  { target, time }: { target?: string; time?: string },
  source = '<source>',
  point = 'latest',
): string {
  const stop = time ? ` --time ${time}` : target ? '' : ' <the same target option>'
  const selection = point === 'latest' ? stop : ` ${quoteShellArg(point)}`
  return `If that host is lost, restore into a folder on any machine: holdfast restore ${source}${selection} --offline --into <folder>`
}

/** Parses the values of a repeatable option. Throws INPUT_INVALID unless each is `name=value`. */
export function parseNameValuePairs(pairs: string[], option: string, example: string): Record<string, string> {
  return Object.fromEntries(
    pairs.map((pair) => {
      const at = pair.indexOf('=')
      // A URL without a name may have a password, also before the first = of its query.
      const isUrl = /^\w+:\/\//.test(pair)
      if (at < 1 || isUrl)
        throw errors.inputInvalid(`${isUrl ? `The URL after ${option}` : `"${pair}"`} is not name=value`, {
          object: isUrl ? option : pair,
          next: `write it like ${option} ${example}`,
        })
      return [pair.slice(0, at), pair.slice(at + 1)]
    }),
  )
}

/**
 * Replaces the placeholders `<source>`, `<source> <id>` and `<group>` in advice.
 *
 * @param input - The input of an activity or a run. A placeholder stays unless the input has a string of its name.
 */
export function fillKnownNames(advice: string, input: unknown): string {
  // Without the source before it, `<id>` is not a recovery point.
  return advice.replaceAll(/<(?:source|group)>|(?<=<source> )<id>/g, (placeholder) => {
    const value = (input as Record<string, unknown> | undefined)?.[placeholder.slice(1, -1)]
    return typeof value === 'string' ? quoteShellArg(value) : placeholder
  })
}
