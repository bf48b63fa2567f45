/**
 * Decides whether the server at an address is the server that runs in a local data directory. Paths, ports and system
 * identifiers cannot decide that, because a primary and its standby may have the same ones.
 */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { until } from '../../util/concurrency/wait.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { processesIn } from '../../util/process/find-processes.ts'
import { type Client, queryRow, queryValue, withClient } from '../connection/client.ts'

/** Short, because the server may have been lost with its region. */
const PROBE_TIMEOUT_MS = 3_000
/**
 * The longest time between writing the PID file and recording the start time. The server allocates its shared memory in
 * between.
 */
const MAX_STARTUP_SECONDS = 60

/**
 * Returns the lines of postmaster.pid that do not change while a server runs: PID, data directory, start time in epoch
 * seconds, port, socket directory, first listen address and shared memory segment. Empty if the file is missing.
 *
 * @see https://www.postgresql.org/docs/current/storage-file-layout.html
 */
export const readPidFileLines = (dataDir: string): Promise<string[]> =>
  readFile(join(dataDir, 'postmaster.pid'), 'utf8').then(toStableLines, ifMissing<string[]>([]))

const toStableLines = (text: string): string[] => text.split('\n').slice(0, 7)

/** Returns true if the session's server runs in `dataDir` on this machine. Needs no privileges. */
export async function isServerIn(client: Client, dataDir: string): Promise<boolean> {
  const local = await readPidFileLines(dataDir)
  if (local.length === 0) return false
  const remote = await queryValue(client, `select pg_catalog.pg_read_file('postmaster.pid')`).catch(() => undefined)
  if (remote !== undefined) return toStableLines(remote).join() === local.join()

  // The role may not read files, so compare the start time, and look for the session's process.
  const { pid, startedAt } = await queryRow<{ pid: number; startedAt: number }>(
    client,
    `select pg_catalog.pg_backend_pid() as pid, extract(epoch from pg_catalog.pg_postmaster_start_time())::float8 as "startedAt"`,
  )
  const delay = startedAt - Number(local[2])
  if (!(delay >= 0 && delay < MAX_STARTUP_SECONDS)) return false
  const pids = (await processesIn(dataDir)).map((found) => found.pid)
  // The processes of a server in another container are hidden, or have other PIDs.
  return pids.includes(pid) || !pids.includes(Number(local[0]))
}

/**
 * Connects to a server, and reports whether it runs in `dataDir` on this machine. Never throws.
 *
 * @returns Undefined if the server refuses the session, or does not answer within three seconds.
 */
export function identifyServer(connection: string, dataDir: string): Promise<{ isLocal: boolean } | undefined> {
  const ended = new AbortController()
  const probe = () =>
    withClient(connection, { signal: ended.signal }, async (client) => ({ isLocal: await isServerIn(client, dataDir) }))
  return until(probe, { timeoutMs: PROBE_TIMEOUT_MS, label: 'the server to answer' })
    .catch(() => undefined)
    .finally(() => ended.abort())
}
