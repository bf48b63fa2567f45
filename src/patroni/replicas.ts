/** Makes a replica of a Patroni cluster follow its leader. Patroni's own status is no proof of that: a diverged replica shows no lag. */
import { setTimeout as delay } from 'node:timers/promises'
import { errors, messageOf } from '../core/errors.ts'
import { callPatroni, type PatroniNode, readMember } from './api.ts'

/** How long a replica may replay nothing before it is copied again. */
const PATIENCE_MS = 30_000
/** How long a replica may make no progress before the wait fails. */
const STALL_MS = 180_000

interface FollowRequest {
  /** Asks the replica's own server for proof that it receives the leader's writes. May throw. */
  isFollowing(): Promise<boolean>
  /** True if the replica is known to have another history, so that it is copied at once. */
  hasDiverged: boolean
  onProgress(phase: string): void
}

/**
 * Waits until a replica follows its leader, and lets Patroni reinitialize it if it cannot. That deletes the replica's data. A retry does not
 * interrupt a copy in progress.
 *
 * @returns True if the replica was copied.
 * @throws STANDBY_UNHEALTHY if it makes no progress for three minutes.
 */
export async function awaitReplica(node: PatroniNode, { isFollowing, hasDiverged, onProgress }: FollowRequest): Promise<boolean> {
  let isCopied = false
  let hasFailedToStart = false
  let position: number | undefined
  let progressAt = performance.now()
  while (!(await isFollowing().catch(() => false))) {
    const { state, xlog } = await readMember(node).catch((error: unknown) => ({ state: messageOf(error), xlog: undefined }))
    onProgress(`${node.host}: ${state}`)

    // A copy and a crash recovery can take hours, and have no position.
    const replayed = xlog?.replayed_location ?? position
    hasFailedToStart ||= state === 'start failed'
    isCopied ||= state === 'creating replica'
    if (state === 'creating replica' || (state === 'starting' && !hasFailedToStart) || replayed !== position) progressAt = performance.now()
    position = replayed

    const idleMs = performance.now() - progressAt
    if (idleMs > STALL_MS)
      throw errors.standbyUnhealthy(`The replica ${node.host} does not follow its leader. Its Patroni says: ${state}`, {
        object: node.host,
        retryable: false,
        next: 'read the log of its Patroni',
      })

    // Patroni refuses the request while the cluster has no leader, so it is repeated.
    if (!isCopied && (hasDiverged || idleMs > PATIENCE_MS)) {
      isCopied = (await callPatroni(node, 'POST', '/reinitialize', { json: { force: true }, timeoutMs: 60_000 })).ok
      hasFailedToStart &&= !isCopied
    }
    await delay(500, undefined, { signal: node.signal })
  }
  return isCopied
}
