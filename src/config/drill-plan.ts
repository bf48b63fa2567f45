/** Identifies the configuration that a drill tests, so that a later change of that configuration is noticed. */
import { createHash } from 'node:crypto'
import type { Config, DrillConfig } from './schema.ts'

/** Returns the name of the source, set, failover group or scenario that a drill tests. */
export function getDrillTarget(drill: DrillConfig): string {
  if (drill.scope === 'restore') return drill.source ?? drill.set ?? ''
  return drill.scope === 'tabletop' ? drill.scenario : drill.group
}

/** Returns a hash (12 hexadecimal digits) of the settings that determine the recovery which a drill tests. */
export function hashDrillPlan(config: Config, drill: DrillConfig): string {
  const target = getDrillTarget(drill)
  const tested = drill.scope === 'restore' ? (drill.set ? config.sets : config.sources)[target] : config.failoverGroups[target]
  const scenario = drill.scenario && config.scenarios[drill.scenario]
  return createHash('sha256').update(JSON.stringify({ tested, scenario })).digest('hex').slice(0, 12)
}
