/** Finds the databases of a replayed server that no source has, because they are younger than the inventory. */
import { nameDatabases } from '../../config/discovery/discover-databases.ts'
import { buildDatabaseSource, isExcluded, listOrdinarySources } from '../../config/discovery/server-sources.ts'
import type { Config } from '../../config/schema.ts'
import type { ReplayPlan } from '../../contract/wal-recovery.ts'
import { formatList } from '../../core/format.ts'
import { firstTimeAfter } from '../../core/wal/pitr-plan.ts'
import { pitrBaseFromManifest } from '../../drivers/postgres-physical/pitr-bases.ts'
import { getTraits } from '../../drivers/registry.ts'
import { resolveConnection } from '../../postgres/connection/configured-connection.ts'
import { parseConnection, withDatabase } from '../../postgres/connection/conninfo.ts'
import { withRestoredSession } from '../../postgres/restore/restore-sessions.ts'
import { listDatabases } from '../../postgres/server/list-databases.ts'
import { findDataTime, type ReplayedServer, type ReplayJob } from '../wal/dump-from-wal.ts'
import { addDatabases } from './recover-databases.ts'
import type { RecoveryState } from './recovery-state.ts'

/** Returns the names of the server sources whose WAL `walSource` has. */
export const listServerSources = ({ serverSources }: Config, walSource: string): string[] =>
  [...(serverSources ?? [])].flatMap(([name, { settings }]) => (settings.walSource === walSource ? name : []))

/** Returns the databases of a server that have a source. An accepted drop ends a source. */
async function listKnownDatabases(config: Config, walSource: string): Promise<string[]> {
  const listed = listServerSources(config, walSource)
    .flatMap((name) => config.serverSources?.get(name)?.inventory?.databases ?? [])
    .flatMap(({ database, source, dropAccepted }) => (config.sources[source] && !dropAccepted ? database : []))
  for (const traits of Object.values(listOrdinarySources(config)).map(getTraits)) {
    if (traits.walSource !== walSource) continue
    const { user, dbname = user } = parseConnection(await resolveConnection(traits).catch(() => ''))
    if (dbname !== undefined) listed.push(dbname)
  }
  return listed
}

/**
 * Adds a source for each further database of a replayed server that discovery would select. Changes no file.
 *
 * @param planned - The names of the databases that this run recovers from the same server.
 * @returns The new entries by server source, the configuration with their sources, and a note that names the remaining
 *   databases.
 */
export async function findDatabases(job: ReplayJob, server: ReplayedServer, plan: ReplayPlan, planned: string[]) {
  const { services, signal } = job
  const walSource = plan.base.source
  const { existing, eligible } = await listDatabases(server.connection, {
    ...{ fallbacks: [], signal },
    openSession: (database, use) => withRestoredSession(withDatabase(server.connection, database), signal, use),
  })
  const known = new Set([...planned, ...(await listKnownDatabases(job.config, walSource))])

  let { config } = job
  const found: RecoveryState['found'] = {}
  for (const [name, { settings, inventory }] of job.config.serverSources ?? []) {
    if (settings.walSource !== walSource) continue
    const databases = eligible.filter(
      (database) =>
        !known.has(database) &&
        !isExcluded(settings, database) &&
        buildDatabaseSource(settings, database).walSource === walSource,
    )

    // A database that was dropped and created again keeps its source. A lost repository cannot object to a name.
    const names = new Map(inventory?.databases.map(({ database, source }) => [database, source]))
    const unnamed = databases.filter((database) => !names.has(database))
    const assigned = await nameDatabases(config, services, settings, unnamed, { ignoresErrors: true })
    found[name] = databases.map((database) => ({
      database,
      source: names.get(database) ?? (assigned.get(database) as string),
    }))
    for (const database of databases) known.add(database)
    config = addDatabases(config, found)
  }

  const isBuiltIn = (name: string) => ['template0', 'template1', 'postgres'].includes(name) && !eligible.includes(name)
  const others = existing.filter((name) => !known.has(name) && !isBuiltIn(name))
  const command = formatServerRestore(server, plan)
  const note = `These databases are not restored from the WAL, because no source with walSource dumps them: ${formatList(others)}. Once Holdfast runs, get them with: ${command}`
  return { config, found, command, notes: others.length > 0 ? [note] : [] }
}

/** Returns the command that restores a whole server to the state that a replay has reached. */
function formatServerRestore(server: ReplayedServer, plan: ReplayPlan): string {
  const time = findDataTime(server, plan)
  const isAfterBackup = time >= firstTimeAfter(pitrBaseFromManifest(server.base.manifest).stoppedAt)
  return `holdfast restore ${plan.base.source} ${isAfterBackup ? `--time ${time}` : plan.base.id}`
}
