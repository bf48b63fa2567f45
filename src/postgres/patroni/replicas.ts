/**
 * Makes a replica of a Patroni cluster follow its leader. Patroni's own status cannot confirm that: a diverged replica
 * shows no lag.
 */
import { readFile } from 'node:fs/promises'
import { setTimeout as delay } from 'node:timers/promises'
import { errors, ignoreErrorCodes, messageOf } from '../../core/errors.ts'
import { callPatroni, type PatroniNode, readMember } from './api.ts'
import { processesIn } from '../../util/process/find-processes.ts'

/** How long a replica may replay nothing before it is copied again. */
const PATIENCE_MS = 30_000
/** How long a replica may make no progress before the wait fails. */
const STALL_MS = 180_000

interface FollowRequest {
  /** Queries the replica's own server to confirm that it receives the leader's writes. May throw. */
  isFollowing(): Promise<boolean>
  /** True if the replica is known to have another history, so that it is copied at once. */
  hasDiverged: boolean
  onProgress(phase: string): void
}

/**
 * Waits until a replica follows its leader, and lets Patroni reinitialize it if it cannot. That deletes the replica's
 * data. A retry does not interrupt a copy in progress. Must run on the replica's host.
 *
 * @returns True if the replica was copied.
 * @throws STANDBY_UNHEALTHY if it makes no progress for three minutes.
 */
export async function awaitReplica(
  node: PatroniNode & { dataDir: string },
  { isFollowing, hasDiverged, onProgress }: FollowRequest,
): Promise<boolean> {
  let isCopied = false
  let position = 0
  let segment = ''
  let progressAt = performance.now()
  while (!(await isFollowing().catch(() => false))) {
    const { state, xlog } = await readMember(node).catch((error: unknown) => ({
      state: messageOf(error),
      xlog: undefined,
    }))
    onProgress(`${node.host}: ${state}`)

    // A copy and a start can take hours, during which Patroni reports no position.
    const [replayed, read] = [xlog?.replayed_location ?? 0, await readRecoverySegment(node.dataDir)]
    const isCopying = state === 'creating replica'
    if (isCopying || replayed > position || read > segment) progressAt = performance.now()
    position = isCopying ? 0 : Math.max(position, replayed)
    segment = isCopying ? '' : read > segment ? read : segment
    isCopied ||= isCopying

    const idleMs = performance.now() - progressAt
    if (idleMs > STALL_MS)
      throw errors.standbyUnhealthy(`The replica ${node.host} does not follow its leader. Its Patroni says: ${state}`, {
        object: node.host,
        retryable: false,
        next: 'read the log of its Patroni',
      })

    if (!isCopied && (hasDiverged || idleMs > PATIENCE_MS)) isCopied = await requestCopy(node)
    await delay(500, undefined, { signal: node.signal })
  }
  return isCopied
}

/**
 * Returns false if the request must be repeated, because Patroni is still starting or the cluster has no leader yet.
 */
async function requestCopy(node: PatroniNode): Promise<boolean> {
  const request = callPatroni(node, 'POST', '/reinitialize', { json: { force: true }, timeoutMs: 60_000 })
  return (await request.catch(ignoreErrorCodes('SOURCE_UNREACHABLE')))?.ok ?? false
}

/** Returns the WAL segment in the title of the server's startup process, or an empty string. */
async function readRecoverySegment(dataDir: string): Promise<string> {
  const titles = await Promise.all(
    (await processesIn(dataDir)).map(({ pid }) => readFile(`/proc/${pid}/cmdline`, 'utf8').catch(() => '')),
  )
  return /startup\s+recovering ([0-9A-F]{24})/.exec(titles.join())?.[1] ?? ''
}
