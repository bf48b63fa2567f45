/**
 * Semantic validation of the configuration: references between sections, calendars, time zones and conflicting settings.
 *
 * It runs on the raw YAML value, so that its problems are reported together with schema errors. Values of the wrong type are skipped.
 */
import { hasMixedRecipientTypes } from '../core/age-recipients.ts'
import { parseCalendar } from '../core/calendar.ts'
import { parseDurationSeconds } from '../core/format.ts'
import { messageOf } from '../core/errors.ts'
import { kindOfSchedule } from '../core/ids.ts'
import { sortByDependencies } from '../core/sets.ts'
import { isArchiveClass } from '../core/storage-classes.ts'
import { parseDateRange, parseWeeklyWindow } from '../core/time-windows.ts'
import { type ConfigPath, didYouMean, formatConfigPath } from './problems.ts'
import { SCHEDULE_RULES } from './schema/retention.ts'
import { usesPgbackrest } from './schema/sources.ts'

type Report = (path: ConfigPath, message: string) => void
type Fields = Record<string, unknown>

/** Calls `report` for each semantic problem in the raw configuration. */
export function validateSemantics(config: unknown, report: Report): void {
  const { repositories, sources, archives, sets, applications, projections, failoverGroups, notifications, encryption, signing } =
    asFields(config)
  for (const [key, source] of asEntries(sources)) {
    const at = (...rest: ConfigPath): ConfigPath => ['sources', key, ...rest]
    checkReference(at('repository'), source.repository, 'repository', repositories, report)
    checkReference(at('group'), source.group, 'failover group', failoverGroups, report)
    checkReference(at('wal', 'archive'), asFields(source.wal).archive, 'archive', archives, report)
    for (const [index, one] of asList(asFields(source.wal).earlier).entries())
      checkReference(at('wal', 'earlier', index), one, 'archive', archives, report)
    checkCalendars(source, at, report)
    for (const [index, one] of asList(source.replicas).entries()) {
      const [to, schedule] = typeof one === 'string' ? [one] : [asFields(one).to, asFields(asFields(one).schedule)]
      checkReference(at('replicas', index), to, 'repository', repositories, report)
      checkCalendar(at('replicas', index, 'schedule', 'calendar'), schedule?.calendar, report)
      checkTimezone(at('replicas', index, 'schedule', 'timezone'), schedule?.timezone, report)
    }
    checkReplicaTargets(source, asList(source.replicas), at, report)
    for (const [index, one] of asList(source.applications).entries())
      checkReference(at('applications', index), one, 'application', applications, report)
    for (const [index, one] of asList(source.projections).entries())
      checkReference(at('projections', index), one, 'projection', projections, report)
    const windows = asFields(source.windows)
    checkEach(at('windows', 'open'), windows.open, parseWeeklyWindow, report)
    checkEach(at('windows', 'closed'), windows.closed, parseDateRange, report)
    checkTimezone(at('windows', 'timezone'), windows.timezone, report)
    const { kinds, repositories: rulesByRepository } = asFields(source.retention)
    checkScheduleRules(asEntries(source.schedules), asFields(kinds), at, report)
    for (const name of Object.keys(asFields(rulesByRepository)))
      checkReference(at('retention', 'repositories', name), name, 'repository', repositories, report)
  }
  for (const [key, repository] of asEntries(repositories)) {
    const { at, timezone } = asFields(repository.bandwidth)
    for (const [index, one] of asList(at).entries())
      checkEach(['repositories', key, 'bandwidth', 'at', index, 'window'], [asFields(one).window], parseWeeklyWindow, report)
    checkTimezone(['repositories', key, 'bandwidth', 'timezone'], timezone, report)
    const repositorySources = asEntries(sources).filter(([, source]) => source.repository === key)
    const pgbackrestSources = repositorySources.filter(([, source]) => usesPgbackrest(source)).map(([name]) => name)
    checkTransitions(repository, pgbackrestSources, (...rest) => ['repositories', key, ...rest], report)
  }
  for (const [key, archive] of asEntries(archives))
    checkReference(['archives', key, 'repository'], archive.repository, 'repository', repositories, report)
  for (const [key, set] of asEntries(sets)) checkSet(['sets', key], set, sources, report)
  for (const [key, group] of asEntries(failoverGroups)) {
    checkReference(['failoverGroups', key, 'primary'], group.primary, 'site', group.sites, report)
    for (const [index, fence] of asList(group.fence).entries())
      checkReference(['failoverGroups', key, 'fence', index, 'site'], asFields(fence).site, 'site', group.sites, report)
    checkReference(['failoverGroups', key, 'source'], group.source, 'source', sources, report)
  }
  const { channels, severities } = asFields(notifications)
  for (const [severity, one] of asEntries(severities))
    for (const [index, channel] of asList(one.channels).entries())
      checkReference(['notifications', 'severities', severity, 'channels', index], channel, 'channel', channels, report)
  checkCalendar(['encryption', 'check'], asFields(encryption).check, report)
  const { recipients, breakGlass } = asFields(encryption)
  if (hasMixedRecipientTypes([...asList(recipients), breakGlass].filter((one) => typeof one === 'string')))
    report(['encryption'], 'age cannot encrypt for post-quantum keys (age1pq1…) and other keys together: use one kind, also for breakGlass')
  checkSigning(asFields(signing), report)
}

/** Reports each string in the list that `parse` rejects. */
function checkEach(path: ConfigPath, words: unknown, parse: (text: string) => unknown, report: Report): void {
  for (const word of asList(words)) {
    if (typeof word !== 'string') continue
    try {
      parse(word)
    } catch (error) {
      report(path, messageOf(error))
    }
  }
}

function checkSet(path: ConfigPath, set: Fields, sources: unknown, report: Report): void {
  const members = asList(set.sources).map((one) => (typeof one === 'string' ? { name: one, after: [] } : asFields(one)))
  const named = Object.fromEntries(members.map((one) => [String(one.name), one]))
  for (const [index, { name, after }] of members.entries()) {
    checkReference([...path, 'sources', index], name, 'source', sources, report)
    for (const other of asList(after)) checkReference([...path, 'sources', index, 'after'], other, 'member', named, report)
  }
  for (const [index, check] of asList(set.checks).entries())
    for (const side of ['left', 'right'])
      checkReference([...path, 'checks', index, side, 'source'], asFields(asFields(check)[side]).source, 'member', named, report)
  const ordered = members.map(({ name, after }) => ({ name: String(name), after: asList(after).map(String) }))
  if (ordered.every(({ after }) => after.every((other) => Object.hasOwn(named, other)))) checkOrder(path, ordered, report)
  checkCalendar([...path, 'schedule', 'calendar'], asFields(set.schedule).calendar, report)
  checkTimezone([...path, 'schedule', 'timezone'], asFields(set.schedule).timezone, report)
}

function checkOrder(path: ConfigPath, members: { name: string; after: string[] }[], report: Report): void {
  try {
    sortByDependencies(members)
  } catch (error) {
    report([...path, 'sources'], messageOf(error))
  }
}

function checkCalendars(source: Fields, at: (...rest: ConfigPath) => ConfigPath, report: Report): void {
  for (const [name, schedule] of asEntries(source.schedules)) {
    checkCalendar(at('schedules', name, 'calendar'), schedule.calendar, report)
    checkTimezone(at('schedules', name, 'timezone'), schedule.timezone, report)
  }
  const verify = asFields(source.verify)
  for (const depth of ['read', 'restore']) checkCalendar(at('verify', depth), verify[depth], report)
}

function checkCalendar(path: ConfigPath, calendar: unknown, report: Report): void {
  if (typeof calendar !== 'string') return
  try {
    parseCalendar(calendar)
  } catch (error) {
    report(path, messageOf(error))
  }
}

function checkTimezone(path: ConfigPath, timezone: unknown, report: Report): void {
  if (typeof timezone !== 'string') return
  try {
    new Intl.DateTimeFormat('en', { timeZone: timezone })
  } catch {
    report(
      path,
      `"${timezone}" is not a time zone;${didYouMean(timezone, Intl.supportedValuesOf('timeZone')) || ' write for example UTC or Europe/Berlin'}`,
    )
  }
}

function checkSigning({ keyId, publicKeys }: Fields, report: Report): void {
  if (typeof keyId !== 'string' || typeof publicKeys !== 'object' || publicKeys === null || keyId in publicKeys) return
  report(['signing', 'publicKeys'], `there is no public key for keyId "${keyId}"`)
}

function checkReference(path: ConfigPath, name: unknown, what: string, all: unknown, report: Report): void {
  if (typeof name !== 'string' || Object.hasOwn(asFields(all), name)) return
  const known = Object.keys(asFields(all))
  report(
    path,
    `there is no ${what} "${name}";${didYouMean(name, known) || (known.length > 0 ? ` choose from ${known.join(', ')}` : ' there are none')}`,
  )
}

function asFields(value: unknown): Fields {
  return typeof value === 'object' && value !== null ? (value as Fields) : {}
}

function asEntries(value: unknown): [string, Fields][] {
  return Object.entries(asFields(value)).map(([key, entry]) => [key, asFields(entry)])
}

function asList(value: unknown): unknown[] {
  return Array.isArray(value) ? value : []
}

/** Reports duplicate replica repositories, and sources that cannot be replicated. `at` builds a key path below the source. */
function checkReplicaTargets(
  source: Fields,
  replicas: readonly unknown[],
  at: (...rest: ConfigPath) => ConfigPath,
  report: (path: ConfigPath, message: string) => void,
): void {
  const { repository } = source
  if (replicas.length > 0 && usesPgbackrest(source))
    report(
      at('replicas'),
      'postgres-physical keeps its backups in the repository of pgBackRest: leave replicas out, and configure a second repository there (repo2-path, or repo2-type=s3)',
    )
  const named = replicas.map((copy) => (typeof copy === 'string' ? copy : (copy as Fields | null)?.['to']))
  for (const [index, to] of named.entries()) {
    if (typeof to !== 'string') continue
    if (to === repository) report(at('replicas', index), `${to} is the repository of the source itself: choose another one`)
    else if (named.indexOf(to) < index) report(at('replicas', index), `${to} is listed twice: merge the two entries`)
  }
}

/** Reports retention rules on a schedule that creates no backups, or whose kind also has rules in `retention.kinds`. */
function checkScheduleRules(
  schedules: readonly [string, Fields][],
  kinds: Fields,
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

/** Reports storage class settings that would archive backups that must stay readable, or that S3 cannot carry out. */
function checkTransitions(
  { storageClass, transitions, retrieval }: Fields,
  pgbackrestSources: readonly string[],
  at: (...rest: ConfigPath) => ConfigPath,
  report: Report,
): void {
  if (typeof storageClass === 'string' && isArchiveClass(storageClass))
    report(
      at('storageClass'),
      `new backups must be readable at once, and ${storageClass} is an archive: use transitions to move old ones there`,
    )
  const rules = Array.isArray(transitions) ? (transitions as unknown[]).map((one) => (one ?? {}) as Fields) : []
  if (rules.length === 0) return
  for (const name of pgbackrestSources)
    report(at('transitions'), `${name} uses pgBackRest, whose backups must stay readable: give it a repository without transitions`)
  for (const [index, rule] of rules.entries()) {
    if (!isArchiveClass(rule['storageClass'] as string)) continue
    const later = rules.find(
      (other) => other !== rule && hasCommonKind(other, rule) && transitionAgeSeconds(other) >= transitionAgeSeconds(rule),
    )
    if (later)
      report(
        at('transitions', index),
        `backups cannot be moved from ${String(rule['storageClass'])}, an archive, to ${String(later['storageClass'])}: leave one of them out`,
      )
    if (rule['storageClass'] === 'DEEP_ARCHIVE' && (retrieval as Fields | undefined)?.['tier'] === 'Expedited')
      report(at('retrieval', 'tier'), 'for DEEP_ARCHIVE it must be Standard (12 h) or Bulk (48 h)')
  }
}

function transitionAgeSeconds({ after }: Fields): number {
  return typeof after === 'string' && /^\d+[smhd]$/.test(after) ? parseDurationSeconds(after) : Number.NaN
}

function hasCommonKind({ kinds: some }: Fields, { kinds: others }: Fields): boolean {
  if (!Array.isArray(some) || !Array.isArray(others)) return true
  return some.some((kind) => others.includes(kind))
}
