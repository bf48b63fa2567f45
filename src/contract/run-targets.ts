/** The live systems that a run has inspected, and how the configuration of a worker differs from them. */

/**
 * The settings that identify each target, by its place in the configuration, such as `failoverGroups.shop`, and by the
 * name of the setting, such as `sites.west.port`. A value that may come from a secret is a digest.
 */
export type RunTargets = Record<string, Record<string, string>>

/** Starts the key of the user's steps of a failover group or a warm standby. Each step is one setting of that target. */
export const STEPS_PREFIX = 'steps.'

/** A setting that differs. A value is undefined if that version of the configuration lacks the setting. */
export interface TargetChange {
  target: string
  setting: string
  before?: string
  after?: string
}

/** Lists the settings that differ. A target that `actual` lacks is not compared, because a machine may lack its secret. */
export function compareTargets(expected: RunTargets, actual: RunTargets): TargetChange[] {
  return Object.entries(actual).flatMap(([target, settings]) =>
    Object.keys({ ...expected[target], ...settings })
      .map((setting) => ({ target, setting, before: expected[target]?.[setting], after: settings[setting] }))
      .filter(({ before, after }) => before !== after),
  )
}

/** Returns a copy of `targets` with the new values of `changes`. */
export function applyChanges(targets: RunTargets, changes: TargetChange[]): RunTargets {
  const result = { ...targets }
  for (const { target, setting, after } of changes) {
    const { [setting]: _, ...others } = result[target] ?? {}
    result[target] = after === undefined ? others : { ...others, [setting]: after }
  }
  return result
}

/** Returns true if the change is in one of the user's steps, and not in a server. */
export const isStepChange = ({ target }: TargetChange): boolean => target.startsWith(STEPS_PREFIX)

/** Describes a change as a clause, such as `failoverGroups.shop.sites.west.port is 5433 instead of 5432`. */
export function describeChange(change: TargetChange): string {
  const { target, setting, before = 'unset', after = 'unset' } = change
  if (isStepChange(change)) return `the step ${setting} of ${target.slice(STEPS_PREFIX.length)} has other settings`
  if (target.startsWith('failoverGroups.')) return `${target}.${setting} is ${after} instead of ${before}`
  return `${target} is another server than when this run inspected it (it differs in the ${setting})`
}
