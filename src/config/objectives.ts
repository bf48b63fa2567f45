/** Looks up the recovery objectives that apply to a restore or a failover. */
import { parseDurationSeconds } from '../core/format.ts'
import type { RecoveryObjectives } from '../core/measurement.ts'
import { getConfigEntry } from './lookup.ts'
import type { Config } from './schema.ts'

/**
 * Returns the objectives of a scenario. An objective that the scenario does not set comes from `own`.
 *
 * @param own - The `objectives` of the source or failover group.
 * @throws NOT_FOUND if the configuration has no such scenario.
 */
export function resolveObjectives(
  { scenarios }: Pick<Config, 'scenarios'>,
  own: { rto?: string; rpo?: string } | undefined,
  scenario?: string,
): RecoveryObjectives {
  const { rto = own?.rto, rpo = own?.rpo } =
    scenario === undefined ? {} : getConfigEntry('scenario', scenarios, scenario)
  const toSeconds = (duration?: string) => (duration === undefined ? undefined : parseDurationSeconds(duration))
  return { scenario, rtoSeconds: toSeconds(rto), rpoSeconds: toSeconds(rpo) }
}
