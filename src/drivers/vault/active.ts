import { HoldfastError } from '../../core/errors.ts'
import { readClusterId, type VaultLeaderStatus, readLeaderStatus } from './facts.ts'
import { sourceEndpoint, type VaultClient, type VaultSourceContext, withVault } from './server.ts'

const isActive = ({ ha_enabled, is_self }: VaultLeaderStatus): boolean => is_self === true || ha_enabled === false

/**
 * Returns the node's `sys/leader` response.
 *
 * @throws SOURCE_UNREACHABLE (retryable) if the node is a standby.
 */
export async function requireActive(vault: VaultClient): Promise<VaultLeaderStatus> {
  const leader = await readLeaderStatus(vault)
  if (isActive(leader)) return leader
  const active = leader.leader_address ? `the active node is ${leader.leader_address}` : 'the cluster has no active node'
  throw new HoldfastError('SOURCE_UNREACHABLE', `Cannot restore to ${vault.url}: it is a standby, and ${active}`, {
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
      throw new HoldfastError(
        'SOURCE_UNFIT',
        `Cannot restore to ${url}: ${configured.url} names it as its active node, but it belongs to another cluster`,
        {
          object: url,
          next: 'set url to the address of the active node, as this worker reaches it',
        },
      )
    })
  })
}
