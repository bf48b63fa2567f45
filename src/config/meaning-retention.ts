/** What the shape of retention cannot say: rules where no points are made, and two places that say different things of one kind. */
import { kindOfSchedule } from '../core/ids.ts'
import type { ConfigPath } from './problem.ts'
import { formatConfigPath } from './problem.ts'
import { SCHEDULE_RULES } from './schema/retention.ts'

type ScheduleFields = Record<string, unknown>

/** Reports retention rules on a schedule that creates no backups, or whose kind also has rules in `retention.kinds`. */
export function checkScheduleRules(
  schedules: readonly [string, ScheduleFields][],
  kinds: ScheduleFields,
  at: (...rest: ConfigPath) => ConfigPath,
  report: (path: ConfigPath, message: string) => void,
): void {
  for (const [name, schedule] of schedules) {
    const kind = kindOfSchedule(name)
    for (const rule of SCHEDULE_RULES.filter((key) => Object.hasOwn(schedule, key))) {
      const place = at('schedules', name, rule)
      if (kind === undefined)
        report(
          place,
          `this schedule does not create backups${name === 'walSwitch' ? '. To say how long WAL is kept, set pitrWindow of the source' : ''}`,
        )
      else if (Object.hasOwn(kinds, kind))
        report(place, `${formatConfigPath(at('retention', 'kinds', kind))} has rules for the same backups: keep only one of the two`)
    }
  }
}
