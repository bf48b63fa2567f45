/**
 * Sends a snapshot to the active node of a cluster, and confirms that it was applied. The server responds before it restores, and is then
 * unavailable for several seconds.
 */
import { parseDurationSeconds } from '../../core/format.ts'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { becomesTrue, until } from '../../process/wait.ts'
import { readClusterId, readLeaderStatus, readSealStatus, type VaultLeaderStatus } from './inventory.ts'
import { sourceEndpoint, type VaultClient, type VaultSourceContext, withVault } from './client.ts'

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

const isActive = ({ ha_enabled, is_self }: VaultLeaderStatus): boolean => is_self === true || ha_enabled === false

/**
 * Returns the node's `sys/leader` response.
 *
 * @throws SOURCE_UNREACHABLE (retryable) if the node is a standby.
 */
async function requireActive(vault: VaultClient): Promise<VaultLeaderStatus> {
  const leader = await readLeaderStatus(vault)
  if (isActive(leader)) return leader
  const active = leader.leader_address ? `the active node is ${leader.leader_address}` : 'the cluster has no active node'
  throw errors.sourceUnreachable(`Cannot restore to ${vault.url}: it is a standby, and ${active}`, {
    object: vault.url,
    next: 'wait until the cluster has an active node, set url to its address, and start the restore again',
  })
}

/** Runs `use` with the active node of the source's cluster: the configured node, or the node that its `sys/leader` names. */
export function withActiveNode<T>(
  vaultContext: VaultSourceContext,
  signal: AbortSignal | undefined,
  use: (active: VaultClient) => Promise<T>,
): Promise<T> {
  return withVault(vaultContext, sourceEndpoint(vaultContext), signal, async (configured) => {
    // Read the cluster id first, because that request produces the clearest error for a sealed node.
    const cluster = await readClusterId(configured)
    const leader = await readLeaderStatus(configured)
    if (isActive(leader)) return use(configured)
    const url = leader.leader_address?.replace(/\/+$/, '') ?? ''
    // Never follow an advertised address from HTTPS to HTTP, which would send the token unencrypted.
    const usable = url.startsWith('https://') || (url.startsWith('http://') && configured.url.startsWith('http://'))
    return withVault(vaultContext, { ...sourceEndpoint(vaultContext), url: usable ? url : configured.url }, signal, async (active) => {
      await requireActive(active)
      if ((await readClusterId(active)) === cluster) return use(active)
      throw errors.sourceUnfit(
        `Cannot restore to ${url}: ${configured.url} names it as its active node, but it belongs to another cluster`,
        { object: url, next: 'set url to the address of the active node, as this worker reaches it' },
      )
    })
  })
}

/**
 * Runs `restore` and confirms that the server applied the snapshot. The HTTP status is sent before the restore, and any write advances the
 * Raft index, so neither confirms it. Instead, a marker is written to the token's cubbyhole first. No snapshot contains the marker, so a
 * restore removes it.
 *
 * @returns True once the marker is gone. False if the token has no cubbyhole (a batch token, or a token without the `default` policy).
 * @throws VERIFY_FAILED if the marker remains or cannot be read.
 */
export async function restoreWithMarker(
  { config }: VaultSourceContext,
  vault: VaultClient,
  restore: () => Promise<void>,
): Promise<boolean> {
  const path = `cubbyhole/holdfast-restore-${crypto.randomUUID()}`
  const { status } = await vault.ask('PUT', path, { body: { purpose: 'removed by a restore' }, accept: [400, 403, 404] })
  // A 403 after the restore means that the token is newer than the snapshot.
  const readStatus = async () => (await vault.ask('GET', path, { accept: [403, 404] })).status
  if (status >= 300 || (await readStatus()) !== 200) return restore().then(() => false)
  try {
    await restore()
    // The server may refuse requests while it restores.
    const isGone = async () => (await readStatus().catch(() => 200)) !== 200
    const isOver = async () => (await isGone()) || (await readSealStatus(vault).catch(() => undefined))?.sealed === true
    const timeoutMs = parseDurationSeconds(config.timeouts.snapshot) * 1000
    await becomesTrue(isOver, {
      timeoutMs,
      everyMs: 200,
      what: `${vault.url} to restore the snapshot`,
      ...(vault.signal && { signal: vault.signal }),
    })
    if (await isGone()) return true
    throw unconfirmedRestoreError(vault.url, `${path}, which was written before the restore, still exists or cannot be read`)
  } catch (error) {
    await vault.ask('DELETE', path).catch(() => {})
    throw error
  }
}

/** Not retryable: if the restore did happen, another attempt would discard the writes since then. */
export function unconfirmedRestoreError(url: string, reason: string): HoldfastError {
  return errors.verifyFailed(`Cannot confirm that ${url} restored the snapshot: ${reason}`, {
    object: url,
    retryable: false,
    next: 'read the log of the server, unseal it if it is sealed, and check its contents before you start the restore again',
  })
}
