/**
 * Sends a snapshot to the active node of a cluster, and confirms that it was applied. The server responds before it restores, and is then
 * unavailable for several seconds.
 */
import { seconds } from '../../core/duration.ts'
import { until } from '../../process/wait.ts'
import { requireActive } from './active.ts'
import { leaderOf, sealStatus } from './facts.ts'
import type { Vault, Work } from './server.ts'

/**
 * Uploads the snapshot, and resolves once the Raft index has advanced or the server has sealed itself because the snapshot needs other
 * keys.
 */
export async function sendSnapshot(work: Work, vault: Vault, path: string, file: string): Promise<void> {
  const { raft_applied_index: before = 0 } = await requireActive(vault)
  await vault.upload(path, file)
  // Every restore advances the index. Until then the server is unsealed and still has its old data.
  const isRestored = async () => (await sealStatus(vault)).sealed || ((await leaderOf(vault)).raft_applied_index ?? 0) > before
  await untilRestored(work, vault, isRestored)
}

/** Uploads a snapshot of another cluster, and resolves once the server has sealed itself because it lacks that cluster's keys. */
export async function sendForeign(work: Work, vault: Vault, path: string, file: string, onAccepted: () => Promise<void>): Promise<void> {
  await requireActive(vault)
  await vault.upload(path, file)
  await onAccepted()
  await untilRestored(work, vault, async () => (await sealStatus(vault)).sealed)
}

function untilRestored({ config }: Work, vault: Vault, check: () => Promise<boolean>): Promise<boolean> {
  // The server may reject all requests while it restores.
  return until(() => check().catch(() => false), {
    timeoutMs: seconds(config.timeouts.snapshot) * 1000,
    what: `${vault.url} to restore the snapshot`,
    ...(vault.signal && { signal: vault.signal }),
  })
}
