/** Checks that Patroni keeps the replication slot of each source whose WAL is streamed. */
import { getSourceConfig } from '../../config/lookup.ts'
import { getClusterAccess, listGroupServers } from '../../config/nodes.ts'
import type { Config } from '../../config/schema.ts'
import { findGroupOfSource } from '../../config/sites.ts'
import type { OpenedServices } from '../../history/opened-services.ts'
import { withClient } from '../../postgres/connection/client.ts'
import { type PatroniNode, readClusterConfig } from '../../postgres/patroni/api.ts'
import { advisePermanentSlot, readSavedClusterConfig } from '../../postgres/patroni/permanent-slot.ts'
import { hasPatroniSession } from '../../postgres/replication/cluster-managers.ts'
import { findWalStream } from '../../temporal/wal-streams.ts'
import type { DoctorRecorder } from './report.ts'
import type { SourceLocations } from './source-locations.ts'

const CHECK_NAME = 'permanent slot'
const TIMEOUT_MS = 10_000

/**
 * Records one check for each streamed source under Patroni. If Patroni's configuration cannot be read, the check is
 * only a hint.
 */
export async function checkPatroniSlots(
  config: Config,
  recorder: DoctorRecorder,
  services: OpenedServices,
  locations: SourceLocations,
): Promise<void> {
  for (const source of Object.keys(config.sources)) {
    const slot = findWalStream(config, source)?.slot
    if (slot === undefined || locations[source] === 'elsewhere') continue
    const clusters = await readClusterConfigs(config, services, source)
    if (clusters.length === 0) continue

    const { detail, next } = advisePermanentSlot(slot, findGroupOfSource(config, source) !== undefined)
    if (clusters.some((cluster) => cluster && !cluster.slots?.[slot])) recorder.fail(source, CHECK_NAME, detail, next)
    else if (clusters.every(Boolean)) recorder.pass(source, CHECK_NAME, `Patroni keeps the slot ${slot} on every node`)
    else {
      const unknown = `${detail}. This was not checked, because Holdfast cannot read Patroni's configuration`
      recorder.record(source, CHECK_NAME, { detail: unknown, next, isAdvice: true })
    }
  }
}

/** Returns the configuration of each Patroni cluster of a source, or undefined for a cluster that does not reveal it. */
async function readClusterConfigs(config: Config, services: OpenedServices, source: string) {
  const configured = listPatroniClusters(config, source)
  if (configured.length > 0)
    return Promise.all(configured.map((nodes) => Promise.any(nodes.map(readClusterConfig)).catch(() => undefined)))

  // A source needs no access to the REST API for streaming, so Patroni is also recognized through the server.
  const askServer = async () =>
    withClient(await services.liveConnection(source), { signal: AbortSignal.timeout(TIMEOUT_MS) }, async (client) =>
      (await hasPatroniSession(client)) ? [await readSavedClusterConfig(client)] : [],
    )
  // The preflight checks report a server that does not answer.
  return askServer().catch(() => [])
}

/** Returns the nodes of each cluster whose REST API is configured, in the source's failover group or in the source. */
function listPatroniClusters(config: Config, source: string): PatroniNode[][] {
  const [, group] = findGroupOfSource(config, source) ?? []
  if (group) {
    const nodes = listGroupServers(group).flatMap(({ patroni, ...node }) => (patroni ? { ...node, patroni } : []))
    return [...Map.groupBy(nodes, ({ site }) => site).values()]
  }
  const { nodes, patroni } = getClusterAccess(getSourceConfig(config, source))
  return patroni ? [nodes.map((node) => ({ ...node, patroni }))] : []
}
