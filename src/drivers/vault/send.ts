/** A snapshot sent to a server, which answers before it has restored it and then answers nobody for seconds. */
import { seconds } from '../../core/duration.ts'
import { until } from '../../process/wait.ts'
import { requireActive } from './active.ts'
import { leaderOf, sealStatus } from './facts.ts'
import type { Vault, Work } from './server.ts'

/** Resolves once the server has the contents of the snapshot, or is sealed since they need other keys than its own. */
export async function sendSnapshot(work: Work, vault: Vault, path: string, file: string): Promise<void> {
  const { raft_applied_index: before = 0 } = await requireActive(vault)
  await vault.upload(path, file)
  // Every restore moves the index on. Before it, the server is open and has what it had.
  const isRestored = async () => (await sealStatus(vault)).sealed || ((await leaderOf(vault)).raft_applied_index ?? 0) > before
  await untilRestored(work, vault, isRestored)
}

/** The same for a snapshot of another cluster, whose keys the server does not have: it seals itself at the end. */
export async function sendForeign(work: Work, vault: Vault, path: string, file: string, onAccepted: () => Promise<void>): Promise<void> {
  await requireActive(vault)
  await vault.upload(path, file)
  await onAccepted()
  await untilRestored(work, vault, async () => (await sealStatus(vault)).sealed)
}

function untilRestored({ config }: Work, vault: Vault, check: () => Promise<boolean>): Promise<boolean> {
  // It may refuse everything meanwhile.
  return until(() => check().catch(() => false), {
    timeoutMs: seconds(config.timeouts.snapshot) * 1000,
    what: `${vault.url} to restore the snapshot`,
    ...(vault.signal && { signal: vault.signal }),
  })
}
