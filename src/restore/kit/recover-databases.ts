/**
 * Adapts the recovered configuration for the databases of server sources, which have no entry of their own in
 * `sources`.
 */
import type { ConfigPath } from '../../config/locate-problems.ts'
import type { Config } from '../../config/schema.ts'
import { expandServerSources } from '../../config/discovery/server-sources.ts'
import type { Warning } from '../../core/warnings.ts'
import { loadInventories } from '../../config/discovery/load-inventories.ts'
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

/**
 * Reads the inventories, and moves `awaitingRecovery` from each server source to its databases, which are recovered one
 * by one. A database whose drop was accepted is not recovered. A server source without a readable inventory keeps
 * waiting, and gets a warning.
 */
export async function prepareDatabases(
  recovered: RecoveredConfig,
  asOf?: string,
): Promise<{ config: Config; warnings: Warning[] }> {
  const config = await loadInventories(await recovered.load(), { asOf })
  const warnings: Warning[] = []
  for (const [
    name,
    { settings, inventory, problem = 'no repository has a trusted list of them' },
  ] of config.serverSources ?? []) {
    if (!settings.awaitingRecovery) continue
    if (!inventory) {
      warnings.push({ id: 'repository-unreadable', message: `cannot recover the databases of ${name}: ${problem}` })
      continue
    }
    for (const [source, { server, dropAccepted }] of config.discovered ?? [])
      if (server === name && !dropAccepted)
        await recovered.set([...getSettingsPath(config, source), 'awaitingRecovery'], true)
    await recovered.set(['sources', name, 'awaitingRecovery'], undefined)
  }
  return { config: await loadWithDatabases(recovered, config), warnings }
}

/** Removes `awaitingRecovery` from a source, so that its schedules run again. */
export async function resumeSchedules(recovered: RecoveredConfig, config: Config, source: string): Promise<void> {
  const path = getSettingsPath(config, source)
  await recovered.set([...path, 'awaitingRecovery'], undefined)
  if (String(recovered.get(path)) === '{}') await recovered.set(path, undefined)
}
