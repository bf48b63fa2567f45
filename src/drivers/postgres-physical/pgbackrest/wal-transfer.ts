/** Pushes and fetches single WAL files across all pgBackRest repositories of a cluster. */
import { basename } from 'node:path'
import { HoldfastError, messageOf } from '../../../core/errors.ts'
import { quoteCommandWord } from '../recovery-settings.ts'
import type { PgbackrestClient } from './client.ts'

/** Options of `pushToAll` and `fetchFromAny`. */
interface WalTransferOptions {
  /** The directory that contains `global/pg_control`. Defaults to `pg1-path` of each configuration. */
  pgPath?: string
  signal?: AbortSignal
}

/**
 * pgBackRest's exit codes for WAL of another cluster (44), and for an archived file with the same name but other
 * content (45).
 */
const CONFLICT_EXITS = [44, 45]

const isConflict = (error: unknown) =>
  error instanceof HoldfastError && CONFLICT_EXITS.includes(Number(error.details.exitCode))

// Asynchronous mode is off, because the repositories of a stanza would share one spool directory and read each other's
// acknowledgements.
const buildOptions = (pgPath: string | undefined) => ['--no-archive-async', ...(pgPath ? [`--pg1-path=${pgPath}`] : [])]

/**
 * Pushes a file to all repositories in parallel. A failed repository must not make WAL pile up on the primary, so one
 * copy is enough.
 *
 * @param path - An absolute path.
 * @returns One warning for each repository that did not store the file.
 * @throws The first error if no repository stored the file. Also throws on a conflict, because two servers may be
 *   writing the same timeline.
 */
export async function pushToAll(
  clients: PgbackrestClient[],
  path: string,
  { pgPath, signal }: WalTransferOptions = {},
): Promise<string[]> {
  const results = await Promise.allSettled(
    clients.map(({ call }) => call('archive-push', [...buildOptions(pgPath), path], { signal })),
  )
  const failures = results.flatMap((result, at) =>
    result.status === 'rejected' ? { error: result.reason, client: clients[at] } : [],
  )
  const fatal = failures.length === clients.length ? failures[0] : failures.find(({ error }) => isConflict(error))
  if (fatal) throw fatal.error
  return failures.map(
    ({ error, client }) => `${basename(path)} was not archived with ${client?.configFile}: ${messageOf(error)}`,
  )
}

/**
 * Fetches a file from the first repository that has it, and skips repositories that fail.
 *
 * @param to - An absolute path.
 * @returns `failures` has the errors of the skipped repositories. If it is not empty, a file that was not found may
 *   still exist.
 */
export async function fetchFromAny(
  clients: PgbackrestClient[],
  name: string,
  to: string,
  { pgPath, signal }: WalTransferOptions = {},
) {
  const failures: unknown[] = []
  for (const { call } of clients) {
    try {
      const { exitCode } = await call('archive-get', [...buildOptions(pgPath), name, to], { accept: [0, 1], signal })
      if (exitCode === 0) return { isFound: true, failures }
    } catch (error) {
      if (signal?.aborted) throw error
      failures.push(error)
    }
  }
  return { isFound: false, failures }
}

/**
 * Calls `use` with a `restore_command` that asks the repositories that answer now, in order. The command runs only
 * pgBackRest, because the PostgreSQL user may be unable to run this installation of Holdfast.
 *
 * @throws STORE_UNREACHABLE if one of those repositories goes silent meanwhile.
 */
export async function withRestoreCommand(
  clients: PgbackrestClient[],
  { pgPath, signal }: WalTransferOptions,
  use: (restoreCommand: string, signal?: AbortSignal) => Promise<unknown>,
): Promise<unknown> {
  const probes = await Promise.allSettled(clients.map(({ info }) => info()))
  const answering = clients.filter((_, at) => probes[at]?.status === 'fulfilled')
  const commands = answering.map(({ baseOptions }) => {
    const words = ['pgbackrest', ...baseOptions, ...buildOptions(pgPath), '--log-level-console=off', 'archive-get']
    return `${words.map(quoteCommandWord).join(' ')} %f "%p"`
  })
  const supervise = ([first, ...rest]: PgbackrestClient[], outer?: AbortSignal): Promise<unknown> =>
    first ? first.supervise(outer, (inner) => supervise(rest, inner)) : use(commands.join(' || ') || 'false', outer)
  return supervise(answering, signal)
}
