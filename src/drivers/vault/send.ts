/**
 * Sends a snapshot to the active node of a cluster, and confirms that it was applied. The server responds before it restores, and is then
 * unavailable for several seconds.
 */
import { parseDurationSeconds } from '../../core/duration.ts'
import { until } from '../../process/wait.ts'
import { requireActive } from './active.ts'
import { readLeaderStatus, readSealStatus } from './facts.ts'
import type { VaultClient, VaultSourceContext } from './server.ts'

/**
 * Uploads the snapshot, and resolves once the Raft index has advanced or the server has sealed itself because the snapshot needs other
 * keys.
 */
export async function sendSnapshot(vaultContext: VaultSourceContext, vault: VaultClient, path: string, file: string): Promise<void> {
  const { raft_applied_index: before = 0 } = await requireActive(vault)
  await vault.upload(path, file)
  // Every restore advances the index. Until then the server is unsealed and still has its old data.
  const isRestored = async () => (await readSealStatus(vault)).sealed || ((await readLeaderStatus(vault)).raft_applied_index ?? 0) > before
  await waitForRestore(vaultContext, vault, isRestored)
}

/** Uploads a snapshot of another cluster, and resolves once the server has sealed itself because it lacks that cluster's keys. */
export async function sendForeignSnapshot(
  vaultContext: VaultSourceContext,
  vault: VaultClient,
  path: string,
  file: string,
  onAccepted: () => Promise<void>,
): Promise<void> {
  await requireActive(vault)
  await vault.upload(path, file)
  await onAccepted()
  await waitForRestore(vaultContext, vault, async () => (await readSealStatus(vault)).sealed)
}

function waitForRestore({ config }: VaultSourceContext, vault: VaultClient, check: () => Promise<boolean>): Promise<boolean> {
  // The server may reject all requests while it restores.
  return until(() => check().catch(() => false), {
    timeoutMs: parseDurationSeconds(config.timeouts.snapshot) * 1000,
    what: `${vault.url} to restore the snapshot`,
    ...(vault.signal && { signal: vault.signal }),
  })
}
