/** Inspects the command-line arguments before any library is loaded. */

/** Returns the command name: the first argument that is neither an option nor an option's value. */
export const findCommandName = (args: readonly string[]): string | undefined =>
  args.find((word, at) => !word.startsWith('-') && !['-c', '--config'].includes(args[at - 1] ?? ''))

/** The commands that wal-program.ts serves. A database calls some of them for every WAL segment and waits for them. */
export const WAL_COMMANDS: readonly string[] = ['wal-push', 'wal-fetch', 'wal-list', 'wal-prune']

/**
 * Returns the offset to add to the exit code of a failed command: 200 for `wal-fetch`, otherwise 0.
 *
 * PostgreSQL interprets exit codes 1 to 125 of `restore_command` as "file not found" and ends recovery there. An error must not be mistaken
 * for the end of the WAL.
 */
export function getExitCodeOffset(command: string | undefined): number {
  return command === 'wal-fetch' ? 200 : 0
}
