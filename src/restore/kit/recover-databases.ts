/**
 * Adapts the recovered configuration for the databases of server sources, which have no entry of their own in
 * `sources`.
 */
import type { ConfigPath } from '../../config/locate-problems.ts'
import type { Config } from '../../config/schema.ts'
import { expandServerSources } from '../../config/discovery/server-sources.ts'
import type { Warning } from '../../core/warnings.ts'
import { loadInventories } from '../../config/discovery/load-inventories.ts'
import type { DatabaseInventory } from '../../repository/catalog/database-inventory.ts'
import { type RecoveryState, readRecoveryState } from './recovery-state.ts'
import type { RecoveredConfig } from './unpack.ts'

/** Returns the path of the settings that apply to only this source. */
export function getSettingsPath({ discovered }: Config, source: string): ConfigPath {
  const found = discovered?.get(source)
  return found ? ['sources', found.server, 'allDatabases', 'settings', found.database] : ['sources', source]
}

/** Loads the recovered configuration with the inventories that `known` has. */
export async function loadWithDatabases(recovered: RecoveredConfig, known: Config): Promise<Config> {
  const config = await recovered.load()
  const servers = Array.from(
    config.serverSources ?? [],
    ([name, { settings }]) => [name, { ...known.serverSources?.get(name), settings }] as const,
  )
  return config.serverSources ? expandServerSources(config, new Map(servers)) : config
}

/** Returns the configuration with a source for each database that a replay has found. Stores no inventory. */
export function addDatabases(config: Config, found: RecoveryState['found']): Config {
  const servers = new Map(config.serverSources)
  for (const [name, { settings, inventory }] of servers) {
    const added = found[name]
    if (!added) continue
    const listed = (inventory?.databases ?? []).filter(
      ({ database, dropAccepted }) => !dropAccepted || !added.some((entry) => entry.database === database),
    )
    const databases = [
      ...listed,
      ...added.filter((entry) => !listed.some(({ database }) => database === entry.database)),
    ]
    servers.set(name, { settings, inventory: { ...inventory, databases } as DatabaseInventory })
  }
  return config.serverSources ? expandServerSources(config, servers) : config
}

/**
 * Moves `awaitingRecovery` from each server source that has an inventory to its databases, which are recovered one by
 * one. A database whose drop was accepted is not recovered.
 */
export async function awaitDatabases(recovered: RecoveredConfig, config: Config): Promise<void> {
  for (const [name, { settings, inventory }] of config.serverSources ?? []) {
    if (!settings.awaitingRecovery || !inventory) continue
    for (const [source, { server, dropAccepted }] of config.discovered ?? [])
      if (server === name && !dropAccepted)
        await recovered.set([...getSettingsPath(config, source), 'awaitingRecovery'], true)
    await recovered.set(['sources', name, 'awaitingRecovery'], undefined)
  }
}

/** Returns the configuration with the databases of the inventories, and the databases that earlier runs have found. */
export async function prepareDatabases(recovered: RecoveredConfig, asOf?: string): Promise<Config> {
  const { found } = await readRecoveryState(recovered)
  const config = addDatabases(await loadInventories(await recovered.load(), { asOf }), found)
  await awaitDatabases(recovered, config)
  return loadWithDatabases(recovered, config)
}

/** Returns a warning for each server source that keeps waiting, because its databases are unknown. */
export const warnOfUnknownDatabases = ({ serverSources }: Config): Warning[] =>
  [...(serverSources ?? [])].flatMap(
    ([name, { settings, inventory, problem = 'no repository has a trusted list of them' }]) =>
      settings.awaitingRecovery && !inventory
        ? { id: 'repository-unreadable', message: `cannot recover the databases of ${name}: ${problem}` }
        : [],
  )

/** Removes `awaitingRecovery` from a source, so that its schedules run again. */
export async function resumeSchedules(recovered: RecoveredConfig, config: Config, source: string): Promise<void> {
  const path = getSettingsPath(config, source)
  await recovered.set([...path, 'awaitingRecovery'], undefined)
  if (String(recovered.get(path)) === '{}') await recovered.set(path, undefined)
}
