/**
 * Semantic validation of the configuration: references between sections, calendars, time zones and conflicting
 * settings.
 *
 * The checks run on the raw YAML value, so that problems are reported together with schema errors. Values of the wrong
 * type are skipped.
 */
import { parseCalendar, shortestInterval } from '../core/time/schedule-calendar.ts'
import { parseDurationSeconds } from '../core/format.ts'
import { messageOf } from '../core/errors.ts'
import { kindOfSchedule } from '../core/points/ids.ts'
import { sortByDependencies } from '../core/points/sets.ts'
import { isArchiveClass } from '../core/retention/storage-classes.ts'
import { parseDateRange, parseWeeklyWindow } from '../core/time/time-windows.ts'
import { NO_SITE } from '../contract/drills.ts'
import { didYouMean } from '../core/spelling.ts'
import type { ConfigPath } from './locate-problems.ts'
import { canAnnounceDrills } from './sections/drills.ts'
import { SCHEDULE_RULES } from '../driver-kit/retention-config.ts'
import { usesPgbackrest } from './sections/sources.ts'

type Report = (path: ConfigPath, message: string) => void
type Fields = Record<string, unknown>

/** Calls `report` for each semantic problem in the raw configuration. */
export function validateSemantics(config: unknown, report: Report): void {
  const sections = asFields(config)
  const { repositories, sources, archives, sets, failoverGroups, notifications, encryption, signing } = sections
  for (const [key, source] of asEntries(sources))
    checkSource(key, source, sections, prefixPaths(report, 'sources', key))
  for (const [key, repository] of asEntries(repositories)) {
    const reportRepository = prefixPaths(report, 'repositories', key)
    const { at, timezone } = asFields(repository.bandwidth)
    for (const [index, limit] of asList(at).entries())
      checkSyntax(['bandwidth', 'at', index, 'window'], asFields(limit).window, parseWeeklyWindow, reportRepository)
    checkTimezone(['bandwidth', 'timezone'], timezone, reportRepository)
    const pgbackrestSources = asEntries(sources).flatMap(([name, source]) =>
      usesPgbackrest(source) &&
      [source.repository, ...asList(source.replicas).map((replica) => asFields(replica).to)].includes(key)
        ? name
        : [],
    )
    checkTransitions(repository, pgbackrestSources, reportRepository)
  }
  for (const [key, archive] of asEntries(archives))
    checkReference(['archives', key, 'repository'], archive.repository, 'repository', repositories, report)
  for (const [key, projection] of asEntries(sections.projections))
    checkProjection(projection, sources, prefixPaths(report, 'projections', key))
  for (const [key, set] of asEntries(sets)) checkSet(['sets', key], set, sources, report)
  for (const [key, group] of asEntries(failoverGroups)) {
    checkReference(['failoverGroups', key, 'primary'], group.primary, 'site', group.sites, report)
    for (const [index, fence] of asList(group.fence).entries())
      checkReference(['failoverGroups', key, 'fence', index, 'site'], asFields(fence).site, 'site', group.sites, report)
    checkReference(['failoverGroups', key, 'source'], group.source, 'source', omitServerSources(sources), report)
    checkPlanSteps(group, sections, prefixPaths(report, 'failoverGroups', key, 'steps'))
  }
  for (const [key, scenario] of asEntries(sections.scenarios))
    checkScenario(scenario, sections, prefixPaths(report, 'scenarios', key))
  // A misspelled name would leave a copy unmasked.
  for (const [key, server] of asEntries(sections.servers))
    for (const source of Object.keys(asFields(server.sqlFiles)))
      checkSourceName(['servers', key, 'sqlFiles', source], source, sources, report)
  for (const [key, drill] of asEntries(sections.drills)) checkDrill(drill, sections, prefixPaths(report, 'drills', key))
  const { channels, severities } = asFields(notifications)
  for (const [severity, rule] of asEntries(severities))
    checkReferences(['notifications', 'severities', severity, 'channels'], rule.channels, 'channel', channels, report)
  checkSyntax(['repositoryCheck', 'calendar'], asFields(sections.repositoryCheck).calendar, parseCalendar, report)
  checkSyntax(['encryption', 'check'], asFields(encryption).check, parseCalendar, report)
  const { recipients, breakGlass } = asFields(encryption)
  if (hasMixedRecipientTypes([...asList(recipients), breakGlass].filter((entry) => typeof entry === 'string')))
    report(
      ['encryption'],
      'age cannot encrypt for post-quantum keys (age1pq1…) and other keys together: use one kind, also for breakGlass',
    )
  checkSigning(asFields(signing), report)
  checkSiteNames(sections, report)
}

/**
 * Reports a scenario that loses an unknown site, and a site that resembles a site of a failover group in which no
 * repository is. A repository with a misspelled site would seem to survive the loss of its real site.
 */
function checkSiteNames(sections: Fields, report: Report): void {
  const listNamed = (section: string) =>
    asEntries(sections[section]).flatMap(([key, { site }]) =>
      typeof site === 'string' ? { path: [section, key, 'site'], site } : [],
    )
  const named = [...listNamed('repositories'), ...listNamed('hosts')]
  const ofGroups = asEntries(sections.failoverGroups).flatMap(([, { sites }]) =>
    asEntries(sites).map(([name, { host }]) => String(asFields(asFields(sections.hosts)[String(host)]).site ?? name)),
  )
  const vacant = ofGroups.filter((name) => !listNamed('repositories').some(({ site }) => site === name))
  const sortLetters = (name: string) => [...name].sort().join('')
  for (const { path, site } of named.filter(({ site }) => !ofGroups.includes(site))) {
    const resembles = (name: string) =>
      didYouMean(site, [name]) || sortLetters(site) === sortLetters(name) || name.includes(site) || site.includes(name)
    const meant = vacant.find(resembles)
    if (meant)
      report(
        path,
        `did you mean "${meant}", the site of a failover group? If "${site}" is another site, give it a less similar name`,
      )
  }
  const known = Object.fromEntries([...ofGroups, ...named.map(({ site }) => site), NO_SITE].map((name) => [name, true]))
  for (const [key, { lose }] of asEntries(sections.scenarios))
    checkReference(['scenarios', key, 'lose'], lose, 'site', known, report)
}

/** Returns a `report` function whose paths are relative to `prefix`. */
function prefixPaths(report: Report, ...prefix: ConfigPath): Report {
  return (path, message) => report([...prefix, ...path], message)
}

function checkSource(key: string, source: Fields, sections: Fields, report: Report): void {
  const { repositories, archives, applications, projections, failoverGroups } = sections
  checkReference(['repository'], source.repository, 'repository', repositories, report)
  checkReference(['group'], source.group, 'failover group', failoverGroups, report)
  checkReference(['wal', 'archive'], asFields(source.wal).archive, 'archive', archives, report)
  checkReferences(['wal', 'previousArchives'], asFields(source.wal).previousArchives, 'archive', archives, report)
  for (const [name, schedule] of asEntries(source.schedules)) checkSchedule(['schedules', name], schedule, report)
  for (const depth of ['read', 'restore'])
    checkSyntax(['verify', depth], asFields(source.verify)[depth], parseCalendar, report)
  checkReplicaTargets(source, repositories, report)
  checkReferences(['applications'], source.applications, 'application', applications, report)
  checkReferences(['projections'], source.projections, 'projection', projections, report)
  for (const [name, { projection }] of asEntries(asFields(source.events).lenses))
    for (const entry of [projection].flat())
      checkReference(['events', 'lenses', name, 'projection'], entry, 'projection', projections, report)

  const standby = asFields(source.warmStandby)
  checkReference(['warmStandby', 'server'], standby.server, 'server', sections.servers, report)
  checkPlanSteps({ steps: { after: standby.steps } }, sections, ([, ...path], message) =>
    report(['warmStandby', 'steps', ...path], message),
  )

  const windows = asFields(source.windows)
  for (const window of asList(windows.open)) checkSyntax(['windows', 'open'], window, parseWeeklyWindow, report)
  for (const dates of asList(windows.closed)) checkSyntax(['windows', 'closed'], dates, parseDateRange, report)
  checkTimezone(['windows', 'timezone'], windows.timezone, report)

  checkScheduleRules(key, source, report)
  for (const name of Object.keys(asFields(asFields(source.retention).repositories)))
    checkReference(['retention', 'repositories', name], name, 'repository', repositories, report)

  for (const [database, overrides] of asEntries(asFields(source.allDatabases).settings))
    checkSource(key, overrides, sections, prefixPaths(report, 'allDatabases', 'settings', database))
}

const omitServerSources = (sources: unknown): Fields =>
  Object.fromEntries(asEntries(sources).filter(([, { allDatabases }]) => !allDatabases))

/**
 * A server source can create a source of any name. `listUnknownSourceReferences` checks such names against its
 * inventory.
 */
function checkSourceName(path: ConfigPath, name: unknown, sources: unknown, report: Report): void {
  if (asEntries(sources).every(([, { allDatabases }]) => !allDatabases))
    checkReference(path, name, 'source', sources, report)
}

function checkProjection({ watermark, rebuild, body }: Fields, sources: unknown, report: Report): void {
  const { source, per } = asFields(watermark)
  const eventStores = Object.fromEntries(asEntries(sources).filter(([, { events }]) => events !== undefined))
  checkReference(['watermark', 'source'], source, 'source with events', eventStores, report)
  const columns = Object.fromEntries(asList(per).map((column) => [String(column), true]))
  for (const [key, value] of Object.entries({ rebuild, body }))
    for (const [, column] of JSON.stringify(value ?? '').matchAll(/\{(\w+)\}/g))
      checkReference([key], column, 'column of watermark.per', columns, report)
}

/** Reports a configuration problem if `parse` throws for the text. Ignores values that are not strings. */
function checkSyntax(path: ConfigPath, text: unknown, parse: (text: string) => unknown, report: Report): void {
  try {
    if (typeof text === 'string') parse(text)
  } catch (error) {
    report(path, messageOf(error))
  }
}

function checkSet(path: ConfigPath, set: Fields, sources: unknown, report: Report): void {
  const members = asList(set.sources).map((entry) =>
    typeof entry === 'string' ? { name: entry, after: [] } : asFields(entry),
  )
  const membersByName = Object.fromEntries(members.map((entry) => [String(entry.name), entry]))
  for (const [index, { name, after }] of members.entries()) {
    checkSourceName([...path, 'sources', index], name, sources, report)
    for (const other of asList(after))
      checkReference([...path, 'sources', index, 'after'], other, 'member', membersByName, report)
  }
  for (const [index, check] of asList(set.checks).entries())
    for (const side of ['left', 'right'])
      checkReference(
        [...path, 'checks', index, side, 'source'],
        asFields(asFields(check)[side]).source,
        'member',
        membersByName,
        report,
      )
  const ordered = members.map(({ name, after }) => ({ name: String(name), after: asList(after).map(String) }))
  try {
    if (ordered.every(({ after }) => after.every((other) => Object.hasOwn(membersByName, other))))
      sortByDependencies(ordered)
  } catch (error) {
    report([...path, 'sources'], messageOf(error))
  }
  checkSchedule([...path, 'schedule'], set.schedule, report)
}

/** Reports duplicate names, unknown references and misplaced PgBouncer steps among the steps of a failover group. */
function checkPlanSteps(group: Fields, { applications }: Fields, report: Report): void {
  const names = new Set<unknown>()
  const check = (step: Fields, path: ConfigPath): void => {
    for (const [index, inner] of asList(step.steps).entries()) check(asFields(inner), [...path, 'steps', index])
    if (step.name !== undefined && names.has(step.name))
      report([...path, 'name'], `another step is named "${step.name}"; rename one`)
    names.add(step.name)
    checkReference([...path, 'to'], step.to, 'site', group.sites, report)
    checkReference([...path, 'application'], step.application, 'application', applications, report)
    const sitesWithoutAddress = Object.keys(asFields(group.sites)).filter(
      (site) => !Object.hasOwn(asFields(step.addresses), site),
    )
    if (step.addresses && sitesWithoutAddress.length > 0)
      report([...path, 'addresses'], `add the address for ${sitesWithoutAddress.join(' and ')}`)
    if (asList(step.steps).filter((inner) => asFields(inner).type === 'manual').length > 1)
      report(path, 'a run waits for one person at a time: put the manual steps in sequence, or merge them')
    if (step.type !== 'pgbouncer') return
    if (path[0] === 'after') report(path, 'move this step to "before": it resumes PgBouncer after the switch by itself')
    if (!group.clientConnection)
      report(path, 'set clientConnection of the group: this step tests PgBouncer with its user and password')
  }
  for (const phase of ['before', 'after'])
    for (const [index, step] of asList(asFields(group.steps)[phase]).entries()) check(asFields(step), [phase, index])
}

function checkScenario({ people, questions }: Fields, sections: Fields, report: Report): void {
  for (const [person, channels] of Object.entries(asFields(people)))
    checkDrillChannels(['people', person], channels, sections, report)
  if (Object.keys(asFields(people)).length === 0) return
  for (const [index, question] of asList(questions).entries())
    checkReferences(['questions', index, 'to'], asFields(question).to, 'participant', people, report)
}

function checkDrill(drill: Fields, sections: Fields, report: Report): void {
  const { sources, sets, failoverGroups, scenarios } = sections
  checkSourceName(['source'], drill.source, sources, report)
  checkReference(['set'], drill.set, 'set', sets, report)
  checkReference(['server'], drill.server, 'server', sections.servers, report)
  checkReference(['group'], drill.group, 'failover group', failoverGroups, report)
  checkReference(['scenario'], drill.scenario, 'scenario', scenarios, report)
  checkSchedule(['schedule'], drill.schedule, report)
  checkDrillChannels(['channels'], drill.channels, sections, report)
  if (drill.scope === 'restore' && (drill.source === undefined) === (drill.set === undefined))
    report([], 'a restore drill needs either source or set')
  const source = asFields(sources)[String(drill.source)]
  if (drill.scope === 'warm-standby' && source !== undefined && !asFields(source).warmStandby)
    report(['source'], `this drill needs a standby: add warmStandby to sources.${drill.source}`)
  const scenario = asFields(scenarios)[String(drill.scenario)]
  if (drill.scope === 'tabletop' && scenario !== undefined && asList(asFields(scenario).questions).length === 0)
    report(['scenario'], `a tabletop exercise needs questions: add them to scenarios.${drill.scenario}.questions`)
  if (drill.scope === 'failover' && (asFields(scenario).lose ?? NO_SITE) !== NO_SITE)
    report(
      ['scenario'],
      'a failover drill needs both sites, so it cannot test the loss of one: use the scope rehearsal, or another scenario',
    )
  if (
    drill.scope === 'rehearsal' &&
    asEntries(asFields(asFields(failoverGroups)[String(drill.group)]).sites).some(([, { patroni }]) => patroni)
  )
    report(['scope'], 'a rehearsal cannot clone a Patroni cluster: use the scopes failover and restore')
  if (drill.notice !== undefined) checkNotice(drill, sections, report)
}

function checkNotice({ notice, schedule, channels }: Fields, { notifications }: Fields, report: Report): void {
  const available = asEntries(asFields(notifications).channels).filter(([, channel]) => canAnnounceDrills(channel))
  if (asList(channels ?? available).length === 0)
    report(
      ['notice'],
      'no channel can receive the notice: add an email, Slack, ntfy or webhook channel to notifications.channels',
    )
  const { calendar } = asFields(schedule)
  if (schedule === undefined)
    report(['notice'], 'only scheduled drills send a notice: add a schedule, or remove the notice')
  try {
    const interval = shortestInterval(parseCalendar(String(calendar)))
    if (interval < 86_400 || parseDurationSeconds(String(notice)) >= interval)
      report(
        ['notice'],
        'a notice needs a calendar with at most one drill per day, and must be shorter than the time between two drills',
      )
  } catch {
    // An invalid calendar or duration is reported elsewhere.
  }
}

function checkDrillChannels(path: ConfigPath, names: unknown, { notifications }: Fields, report: Report): void {
  const channels = asFields(asFields(notifications).channels)
  checkReferences(path, names, 'channel', channels, report)
  for (const [index, name] of asList(names).entries())
    if (!canAnnounceDrills(asFields(channels[String(name)])))
      report(
        [...path, index],
        `${name} pages people or informs customers, so it cannot announce drills: choose another channel`,
      )
}

function checkSchedule(path: ConfigPath, schedule: unknown, report: Report): void {
  checkSyntax([...path, 'calendar'], asFields(schedule).calendar, parseCalendar, report)
  checkTimezone([...path, 'timezone'], asFields(schedule).timezone, report)
}

function checkTimezone(path: ConfigPath, timezone: unknown, report: Report): void {
  if (typeof timezone !== 'string') return
  try {
    new Intl.DateTimeFormat('en', { timeZone: timezone })
  } catch {
    const hint = didYouMean(timezone, Intl.supportedValuesOf('timeZone')) || ' write for example UTC or Europe/Berlin'
    report(path, `"${timezone}" is not a time zone;${hint}`)
  }
}

function checkSigning({ keyId, publicKeys }: Fields, report: Report): void {
  if (typeof keyId !== 'string' || typeof publicKeys !== 'object' || publicKeys === null || keyId in publicKeys) return
  report(['signing', 'publicKeys'], `there is no public key for keyId "${keyId}"`)
}

function checkReference(path: ConfigPath, name: unknown, noun: string, all: unknown, report: Report): void {
  if (typeof name !== 'string' || Object.hasOwn(asFields(all), name)) return
  const known = Object.keys(asFields(all))
  const choices = known.length > 0 ? ` choose from ${known.join(', ')}` : ' there are none'
  report(path, `there is no ${noun} "${name}";${didYouMean(name, known) || choices}`)
}

function checkReferences(path: ConfigPath, names: unknown, noun: string, all: unknown, report: Report): void {
  for (const [index, name] of asList(names).entries()) checkReference([...path, index], name, noun, all, report)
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

/** Reports unknown and duplicate replica repositories, invalid schedules, and sources that cannot be replicated. */
function checkReplicaTargets(source: Fields, repositories: unknown, report: Report): void {
  const replicas = asList(source.replicas).map(
    (replica): Fields => (typeof replica === 'string' ? { to: replica } : asFields(replica)),
  )
  for (const [index, replica] of replicas.entries()) {
    const { to, schedule, pgbackrestConfig } = replica
    const path = ['replicas', index]
    if (usesPgbackrest(source)) {
      if (pgbackrestConfig === undefined)
        report(
          path,
          'a replica of a source that uses pgBackRest needs its own pgbackrestConfig: see docs/two-regions.md',
        )
      for (const key of ['kinds', 'newest', 'schedule'].filter((setting) => setting in replica))
        report(
          [...path, key],
          'each pgBackRest repository takes its own backups, on the schedules of the source: remove this setting',
        )
    } else if (pgbackrestConfig !== undefined)
      report([...path, 'pgbackrestConfig'], 'this source does not use pgBackRest: remove this setting')
    checkReference(path, to, 'repository', repositories, report)
    checkSchedule([...path, 'schedule'], schedule, report)
    if (typeof to !== 'string') continue
    if (to === source.repository)
      report(path, `${to} is the repository of the source itself: choose a different repository`)
    else if (replicas.findIndex((other) => other.to === to) < index)
      report(path, `${to} is listed twice: merge the two entries`)
  }
}

/**
 * Reports retention settings on a schedule that creates no backups. Also reports retention that is configured twice for
 * the same kind of backup: on the schedule and in `retention.kinds`.
 */
function checkScheduleRules(key: string, source: Fields, report: Report): void {
  for (const [name, schedule] of asEntries(source.schedules)) {
    const kind = kindOfSchedule(name)
    const walHint = name === 'walSwitch' ? '. To configure how long WAL is kept, set pitrWindow of the source' : ''
    for (const rule of SCHEDULE_RULES.filter((setting) => Object.hasOwn(schedule, setting))) {
      const path = ['schedules', name, rule]
      if (kind === undefined) report(path, `this schedule does not create backups${walHint}`)
      else if (Object.hasOwn(asFields(asFields(source.retention).kinds), kind))
        report(path, `sources.${key}.retention.kinds.${kind} has rules for the same backups: keep only one of the two`)
    }
  }
}

/** Reports storage class settings that would archive backups that must stay readable, or that S3 cannot carry out. */
function checkTransitions(
  { storageClass, transitions, retrieval }: Fields,
  pgbackrestSources: readonly string[],
  report: Report,
): void {
  if (typeof storageClass === 'string' && isArchiveClass(storageClass))
    report(
      ['storageClass'],
      `new backups must be readable at once, and ${storageClass} is an archive storage class: use transitions to move old backups there`,
    )
  const rules = asList(transitions).map(asFields)
  if (rules.length === 0) return
  for (const name of pgbackrestSources)
    report(
      ['transitions'],
      `${name} uses pgBackRest, whose backups must stay readable: give it a repository without transitions`,
    )
  for (const [index, rule] of rules.entries()) {
    const from = String(rule.storageClass)
    if (!isArchiveClass(from)) continue
    const age = transitionAgeSeconds(rule)
    const later = rules.find(
      (other) => other !== rule && hasCommonKind(other, rule) && transitionAgeSeconds(other) >= age,
    )
    if (later)
      report(
        ['transitions', index],
        `backups cannot be moved from ${from}, an archive, to ${later.storageClass}: remove one transition`,
      )
    if (from === 'DEEP_ARCHIVE' && asFields(retrieval).tier === 'Expedited')
      report(['retrieval', 'tier'], 'for DEEP_ARCHIVE the tier must be Standard (12 h) or Bulk (48 h)')
  }
}

function transitionAgeSeconds({ after }: Fields): number {
  return typeof after === 'string' && /^\d+[smhd]$/.test(after) ? parseDurationSeconds(after) : Number.NaN
}

function hasCommonKind({ kinds: some }: Fields, { kinds: others }: Fields): boolean {
  if (!Array.isArray(some) || !Array.isArray(others)) return true
  return some.some((kind) => others.includes(kind))
}

/** Returns true for a post-quantum age recipient: a key from `age-keygen -pq`, or a post-quantum hardware key. */
const isPostQuantum = (recipient: string): boolean => /^age1(tag)?pq1/.test(recipient)

/** True if the list has both post-quantum and classic recipients. age refuses to encrypt for such a list. */
const hasMixedRecipientTypes = (recipients: readonly string[]): boolean =>
  new Set(recipients.map(isPostQuantum)).size > 1
