/** Inspects the command-line arguments before any library is loaded. */

/**
 * Returns the positional arguments, starting with the command and its subcommand. Skips options and the value of
 * `--config`.
 */
export const findCommandWords = (args: readonly string[]): string[] =>
  args.filter((word, at) => !word.startsWith('-') && !['-c', '--config'].includes(args[at - 1] ?? ''))

/**
 * Returns the offset to add to the exit code of a failed command: 200 for `wal fetch`, otherwise 0.
 *
 * PostgreSQL interprets exit codes 1 to 125 of `restore_command` as "file not found" and ends recovery there. An error
 * must not be mistaken for the end of the WAL.
 */
export function getExitCodeOffset(args: readonly string[]): number {
  const [command, subcommand] = findCommandWords(args)
  return command === 'wal' && subcommand === 'fetch' ? 200 : 0
}
