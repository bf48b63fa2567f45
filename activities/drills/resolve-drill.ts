/** Resolves the request for a drill against the configuration. */
import { z } from 'zod'
import { getDrillTarget, hashDrillPlan } from '../../src/config/drill-plan.ts'
import { getConfigEntry } from '../../src/config/lookup.ts'
import { type Config, type DrillConfig, drillSchema } from '../../src/config/schema.ts'
import type { ParsedInput } from '../../src/contract/inputs.ts'
import { errors } from '../../src/core/errors.ts'
import type { Services } from '../runtime/services.ts'
import { createRestoreDrillActivities } from './plan-restore-drill.ts'

/** Workflows import this type from here, because they may not import the configuration. */
export type { DrillConfig }

/** The name of a configured drill, or the scope, target and settings of a drill without an entry. */
export type DrillSelection = Omit<ParsedInput<'drill'>, 'requestedBy' | 'reason'>

/** Creates the activities of the workflow `drill`. */
export function createDrillActivities(services: Services) {
  const { config } = services
  return {
    ...createRestoreDrillActivities(services),

    /**
     * Returns the settings of a drill, and the hash of the configuration that it tests.
     *
     * @throws NOT_FOUND if the drill, its target or its scenario is not configured.
     * @throws INPUT_INVALID if a setting does not apply to the scope.
     */
    async resolveDrill({ drill: name, ...request }: DrillSelection): Promise<{ settings: DrillConfig; target: string; planHash: string }> {
      const settings = name === undefined ? buildSettings(config, request) : getConfigEntry('drill', config.drills, name)
      return { settings, target: getDrillTarget(settings), planHash: hashDrillPlan(config, settings) }
    },
  }
}

/** The activities of the workflow `drill`. */
export type DrillActivities = ReturnType<typeof createDrillActivities>

function buildSettings(config: Config, { target = '', ...options }: Omit<DrillSelection, 'drill'>): DrillConfig {
  const { scope, scenario } = options
  const { sources, sets, scenarios, failoverGroups } = config
  if (scenario !== undefined) getConfigEntry('scenario', scenarios, scenario)
  if (scope === 'restore') getConfigEntry('source or set', { ...sources, ...sets }, target)
  else if (scope === 'tabletop') getConfigEntry('scenario', scenarios, target)
  else getConfigEntry('failover group', failoverGroups, target)

  const restored = Object.hasOwn(sources, target) ? 'source' : 'set'
  const targetKey = scope === 'restore' ? restored : scope === 'tabletop' ? 'scenario' : 'group'
  const { data, error } = drillSchema.safeParse({ ...options, [targetKey]: target })
  if (data) return data
  throw errors.inputInvalid(`Cannot start a ${scope} drill of ${target}:\n${z.prettifyError(error)}`, {
    object: target,
    next: 'holdfast drill run --help',
  })
}
