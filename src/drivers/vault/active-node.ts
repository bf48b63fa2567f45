/**
 * Chooses the active node of a Vault cluster, and sends snapshots only to it. A standby may accept a snapshot without
 * restoring it.
 */
import { errors } from '../../core/errors.ts'
import { until } from '../../util/concurrency/wait.ts'
import { FORCE_SNAPSHOT_PATH, type LeaderStatus, openVault, type VaultClient, type VaultJob } from './client.ts'

/** Returns the active node of the source's cluster: the configured node, or the node that its `sys/leader` names. */
export async function findActiveNode(job: VaultJob): Promise<VaultClient> {
  const configured = await openVault(job)
  // Read the cluster id first, because that request produces the clearest error for a sealed node.
  const cluster = await readClusterId(configured)
  const leader = await configured.readLeaderStatus()
  if (isActive(leader)) return configured
  const url = leader.leader_address?.replace(/\/+$/, '') ?? ''
  // Never follow an advertised address from HTTPS to HTTP, which would send the token unencrypted.
  const isUsable = url.startsWith('https://') || (url.startsWith('http://') && configured.url.startsWith('http://'))
  const active = isUsable ? await openVault(job, { ...job.config, url }) : configured
  await requireActive(active)
  if ((await readClusterId(active)) === cluster) return active
  throw errors.sourceUnfit(
    `Cannot restore to ${url}: ${configured.url} names it as its active node, but it belongs to another cluster`,
    {
      object: url,
      next: 'set url to the address of the active node, as seen from this worker',
    },
  )
}

/**
 * Returns the cluster id.
 *
 * @throws SOURCE_UNFIT if the server is sealed or not initialised, because it reports no id then.
 */
export async function readClusterId(vault: VaultClient): Promise<string> {
  const { sealed, initialized, cluster_id } = await vault.readSealStatus()
  if (cluster_id !== undefined) return cluster_id
  throw errors.sourceUnfit(
    `Cannot identify the cluster of ${vault.url}: it is ${sealed && initialized ? 'sealed' : 'not initialised'}`,
    {
      object: vault.url,
      next: initialized ? 'unseal the server' : 'initialise and unseal the server',
    },
  )
}

const isActive = ({ ha_enabled, is_self }: LeaderStatus): boolean => is_self === true || ha_enabled === false

/**
 * Returns the node's `sys/leader` response. Throws SOURCE_UNREACHABLE, which is retryable, if the node is a standby.
 */
async function requireActive(vault: VaultClient): Promise<LeaderStatus> {
  const leader = await vault.readLeaderStatus()
  if (isActive(leader)) return leader
  const active = leader.leader_address
    ? `the active node is ${leader.leader_address}`
    : 'the cluster has no active node'
  throw errors.sourceUnreachable(`Cannot restore to ${vault.url}: it is a standby, and ${active}`, {
    object: vault.url,
    next: 'wait until the cluster has an active node, set url to its address, and start the restore again',
  })
}

/**
 * Uploads a snapshot, and resolves once the Raft index has advanced or the server has sealed itself because it needs
 * other keys.
 */
export async function sendSnapshot(vault: VaultClient, path: string, file: string): Promise<void> {
  const { raft_applied_index: before = 0 } = await requireActive(vault)
  await vault.uploadSnapshot(path, file)
  // Every restore advances the index. Until then the server is unsealed and still has its old data.
  const hasAdvanced = async () => ((await vault.readLeaderStatus()).raft_applied_index ?? 0) > before
  await waitForRestore(vault, async () => (await vault.readSealStatus()).sealed || hasAdvanced())
}

/**
 * Uploads a snapshot of another cluster, and resolves once the server has sealed itself because it lacks that cluster's
 * keys.
 */
export async function sendForeignSnapshot(
  vault: VaultClient,
  file: string,
  onAccepted: () => Promise<void>,
): Promise<void> {
  await requireActive(vault)
  await vault.uploadSnapshot(FORCE_SNAPSHOT_PATH, file)
  await onAccepted()
  await waitForRestore(vault, async () => (await vault.readSealStatus()).sealed)
}

/**
 * Polls `isRestored` until Vault has applied an uploaded snapshot. Errors are ignored, because Vault responds to the
 * upload before it restores, and may then reject all requests for several seconds.
 */
const waitForRestore = ({ url, timeouts, signal }: VaultClient, isRestored: () => Promise<boolean>) =>
  until(() => isRestored().catch(() => false), {
    timeoutMs: timeouts.snapshot,
    label: `${url} to restore the snapshot`,
    signal,
  })
