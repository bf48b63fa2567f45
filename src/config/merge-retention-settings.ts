/** Combines the retention settings of a source and of its schedules into the effective rules. */
import { isDeepStrictEqual } from 'node:util'
import { findOpenGap } from '../core/retention/backup-gap.ts'
import { kindOfSchedule } from '../core/points/ids.ts'
import type { PointSummary } from '../core/records/schemas.ts'
import type { RetentionRules } from '../core/retention/retention-policy.ts'
import { longestInterval, parseCalendar } from '../core/time/schedule-calendar.ts'
import { parseShrinkThreshold } from '../core/retention/shrink.ts'
import { hasOriginalBackups, findWarmStandby } from './lookup.ts'
import type { Config, SourceConfig } from './schema.ts'
import { DEFAULT_KEEP_LAST } from '../driver-kit/retention-config.ts'
import { DRIVERS } from '../drivers/registry.ts'

type RetentionSettings = Pick<SourceConfig, 'driver' | 'retention' | 'schedules'>

/**
 * Returns the effective retention rules of a source in one repository. An entry in `retention.repositories` replaces
 * the general, per-kind and per-schedule rules.
 */
export function resolveRetentionRules(
  source: RetentionSettings & { pitrWindow?: string },
  repository: string,
): RetentionRules {
  const { retention, schedules, pitrWindow } = source
  const { repositories, kinds, ...general } = retention
  const rules = repositories[repository] ?? {
    ...general,
    kinds: { ...markDriverDefaults(kinds, source), ...collectScheduleRules(schedules) },
  }
  return { ...rules, ...(rules.keepLast === undefined && { keepLast: DEFAULT_KEEP_LAST, byDefault: true }), pitrWindow }
}

/**
 * Returns the rules that a prune applies to a source's recovery points in one repository, and the gap that suspends
 * deletion by age.
 */
export function resolvePruningRules(
  source: SourceConfig,
  repository: string,
  points: readonly PointSummary[],
  now: Date,
) {
  const keepDeclineReference =
    hasOriginalBackups(source, repository) && parseShrinkThreshold(source.shrinkThreshold) !== undefined
  const gap = findOpenGap(points, now.getTime(), findBackupInterval(source, repository))
  const hasWarmStandby = repository === source.repository && findWarmStandby(source) && true
  return {
    gap,
    rules: {
      ...resolveRetentionRules(source, repository),
      keepDeclineReference,
      hasWarmStandby,
      isAgeSuspended: gap !== undefined,
    },
  }
}

/**
 * Returns the seconds between the scheduled backups of a source, if any. Undefined for a replica repository, which may
 * receive only some.
 */
export function findBackupInterval(
  source: Pick<SourceConfig, 'repository' | 'schedules'>,
  repository = source.repository,
) {
  const intervals = Object.entries(source.schedules).flatMap(([name, { calendar }]) =>
    kindOfSchedule(name) ? longestInterval(parseCalendar(calendar)) : [],
  )
  return intervals.length > 0 && repository === source.repository ? Math.min(...intervals) : undefined
}

/**
 * Returns the longest time in seconds between two scheduled test restores of a source, or undefined if no schedule
 * restores it.
 */
export function findVerificationInterval({
  schedules,
  verify,
}: Pick<SourceConfig, 'schedules' | 'verify'>): number | undefined {
  const calendars = [schedules.verify?.calendar, verify.restore].filter((calendar) => calendar !== undefined)
  return calendars.length > 0
    ? Math.min(...calendars.map((calendar) => longestInterval(parseCalendar(calendar))))
    : undefined
}

/**
 * Returns, by source name, the retention rules that are in effect although the user did not configure them. Each rule
 * is a string such as `retention.keepLast: 7`. Sources without such rules are omitted.
 */
export function listDefaultRetentionRules({ sources }: Pick<Config, 'sources'>): Record<string, string[]> {
  const found = Object.entries(sources).map(([name, source]) => {
    const { kinds = {}, ...general } = resolveRetentionRules(source, source.repository)
    const byKind = Object.entries(kinds).map(([kind, rules]) => [`retention.kinds.${kind}`, rules] as const)
    const all = [['retention', general] as const, ...byKind]
    return [
      name,
      all.flatMap(([path, rules]) => (rules.byDefault ? [`${path}.keepLast: ${rules.keepLast}`] : [])),
    ] as const
  })
  return Object.fromEntries(found.filter(([, rules]) => rules.length > 0))
}

/**
 * Marks the retention rules in `kinds` with `byDefault: true` if the source's retention settings equal the defaults of
 * its driver. Reports use the flag to distinguish defaults from rules that the user configured.
 */
function markDriverDefaults(
  kinds: RetentionSettings['retention']['kinds'],
  { driver, retention }: RetentionSettings,
): RetentionRules['kinds'] {
  const schema = DRIVERS[driver].config
  if (!('shape' in schema) || !isDeepStrictEqual(retention, schema.shape.retention.parse(undefined))) return kinds
  return Object.fromEntries(Object.entries(kinds).map(([kind, rules]) => [kind, { ...rules, byDefault: true }]))
}

/**
 * Returns the retention rules that are set on a source's schedules, by kind of recovery point. Validation ensures that
 * no such kind is also in `retention.kinds`.
 */
function collectScheduleRules(schedules: RetentionSettings['schedules']): RetentionRules['kinds'] {
  const entries = Object.entries(schedules).flatMap(
    ([name, { keepWithin, keepLast, hourly, daily, weekly, monthly, yearly }]) => {
      const kind = kindOfSchedule(name)
      const rules = { keepWithin, keepLast, hourly, daily, weekly, monthly, yearly }
      return kind && Object.values(rules).some((rule) => rule !== undefined) ? [[kind, rules]] : []
    },
  )
  return Object.fromEntries(entries)
}
