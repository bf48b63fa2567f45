/** Checks the setting `walSource` against the servers, and proposes it where it is missing. */
import { getSourceConfig } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { formatWalSourceAdvice, listWalSourceCandidates, proposeWalSource } from '../../config/wal-source.ts'
import { isDropped } from '../../config/discovery/server-sources.ts'
import { getTraits } from '../../drivers/registry.ts'
import { queryRow, withClient } from '../../postgres/connection/client.ts'
import { formatAddress } from '../../postgres/privileges/login-rights.ts'
import type { OpenedServices } from '../../history/opened-services.ts'
import type { DoctorRecorder } from './report.ts'
import type { SourceLocations } from './source-locations.ts'

/** The start time in microseconds tells a running server from its clones, which share its system identifier. */
const SERVER_SQL = `select extract(epoch from pg_postmaster_start_time())::text as "startedAt",
  pg_is_in_recovery() as "isStandby",
  case when has_function_privilege('pg_control_system()', 'execute')
    then (select c.system_identifier::text from pg_control_system() c) end as "systemId"`

type ServerIdentity = { startedAt: string; isStandby: boolean; systemId: string | null; address: string }

/** Records one check for each source that has a `walSource`, or should have one. */
export async function checkWalSources(
  config: Config,
  recorder: DoctorRecorder,
  services: OpenedServices,
  locations: SourceLocations,
): Promise<void> {
  // The preflight checks report a server that does not answer.
  const identities = new Map<string, Promise<ServerIdentity | undefined>>()
  const read = async (name: string) => {
    const connection = await services.liveConnection(name)
    const found = await withClient(connection, { signal: AbortSignal.timeout(10_000) }, (client) =>
      queryRow<ServerIdentity>(client, SERVER_SQL),
    )
    return { ...found, address: formatAddress(connection) }
  }
  const identify = (name: string) => {
    if (!identities.has(name) && locations[name] !== 'elsewhere')
      identities.set(
        name,
        read(name).catch(() => undefined),
      )
    return identities.get(name)
  }

  const proposed = new Set<string>()
  for (const name of Object.keys(config.sources).filter((source) => !isDropped(config, source))) {
    const { walSource } = getTraits(getSourceConfig(config, name))
    if (walSource !== undefined)
      recorder.record(name, 'walSource', compareServers(walSource, await identify(name), await identify(walSource)))

    for (const candidate of listWalSourceCandidates(config, name)) {
      const [own, other] = [await identify(name), await identify(candidate)]
      const isSame =
        own && other ? own.startedAt === other.startedAt : candidate === (await proposeWalSource(config, name))
      const advice = formatWalSourceAdvice(config, name, candidate)
      if (!isSame || proposed.has(advice)) continue
      proposed.add(advice)
      recorder.fail(
        name,
        'walSource',
        `${candidate} has the WAL of its server, but its restores use only dumps`,
        advice,
      )
    }
  }
}

function compareServers(walSource: string, own: ServerIdentity | undefined, other: ServerIdentity | undefined) {
  if (!own || !other) {
    const next = 'run holdfast doctor on a machine that reaches both'
    return { detail: `not checked, because this machine cannot ask both it and ${walSource}`, next, isAdvice: true }
  }
  if (own.startedAt === other.startedAt) return { detail: `${walSource} has the WAL of the same server` }
  if (own.isStandby && own.systemId !== null && own.systemId === other.systemId)
    return {
      detail: `its server is a standby of the same cluster as ${walSource}, or of a clone`,
      next: `check that it replicates from ${other.address}`,
      isAdvice: true,
    }
  const kind = own.systemId !== null && own.systemId === other.systemId ? 'a clone' : 'another cluster'
  return {
    detail: `${walSource} has the WAL of ${other.address}, and this database is on ${kind}, at ${own.address}`,
    next: 'correct walSource or remove it, because a restore to a time would take the data of the wrong server',
  }
}
