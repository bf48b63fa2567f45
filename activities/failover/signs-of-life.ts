/** Probes the old primary of an unplanned failover, and describes the results for the approver. */
import type { FailoverGroupConfig } from '../../src/config/schema.ts'
import type { PortState, SiteFacts } from '../../src/contract/failover.ts'
import { probeServer } from '../../src/failover/fence/connection-probes.ts'
import { resolveNode } from './resolve-site.ts'

/** Probes the database ports of the named sites in parallel. */
export async function probePorts(
  group: FailoverGroupConfig,
  names: string[],
  signal: AbortSignal,
): Promise<Record<string, PortState>> {
  const probes = names.map(
    async (name) => [name, await probeServer(await resolveNode(group, name, undefined, signal))] as const,
  )
  return Object.fromEntries(await Promise.all(probes))
}

/** Returns one line for each probe of the old primary `from`. `port` is the result of the control worker. */
export function describeSignsOfLife(
  from: string,
  to: string,
  facts: Record<string, SiteFacts>,
  port: PortState | undefined,
): string[] {
  const { reachable, role, running } = facts[from] ?? {}
  const peer = facts[to]?.peer
  const server = role === 'primary' ? 'accepts writes' : running ? 'runs, but does not answer' : 'is stopped'
  const receiver = peer?.lastMessageAt ? `connected, last message at ${peer.lastMessageAt}` : 'not connected'
  return [
    `worker of ${from}: ${reachable ? `answers; the server ${server}` : 'no answer'}`,
    `port of ${from}, from the control worker: ${port ?? 'not probed'}`,
    `port of ${from}, from ${to}: ${peer?.port ?? 'not probed'}`,
    `WAL receiver of ${to}: ${peer ? `${receiver}; last replayed commit: ${peer.lastCommitAt ?? 'unknown'}` : 'not probed'}`,
  ]
}
