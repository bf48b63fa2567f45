/** Describes an outage as one incident for all of its sources. Performs no I/O. */
import type { Config } from '../../config/schema.ts'
import { INCIDENT_KINDS, type IncidentKind } from '../../contract/notify.ts'
import { formatTruncatedList, plural } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { formatNextAttempt } from '../status/failed-runs.ts'
import type { HealthReason, Overview } from '../status/health.ts'
import { REASONS } from '../status/reason-codes.ts'
import { formatReasonSentence, getReasonImpact, type Incident, incidentId, type RunSummaries } from './incidents.ts'
import { type Outage, REPOSITORY_FAILURES } from './outages.ts'

const MAX_NAMED_SOURCES = 5
/** The problems that a new backup ends. */
const NEEDS_BACKUP: readonly HealthReason['code'][] = ['backupFailed', 'backupStale', 'neverBackedUp', 'primaryMissing']

/**
 * Returns the incident of an outage. Its state changes only with a new kind of symptom, so that no message is sent if
 * further sources fail, if some recover, or if the next attempt moves.
 *
 * @param errors - Error messages of failed runs, by workflow ID.
 */
export function outageIncident(outage: Outage, overview: Overview, config: Config, errors: RunSummaries): Incident {
  const { id, kind, name, failures, consequences, affectedAt, symptoms, runs } = outage
  const problems = [...failures, ...consequences]
  const ofRepository = failures.find(({ code }) => REPOSITORY_FAILURES.includes(code))
  const title = ofRepository?.text ?? `The ${kind} ${name} is unavailable`

  // The sources have the same cause, so one error stands for all of them.
  const failedRun = failures.find(({ run }) => run !== undefined)
  const example = ofRepository ?? failedRun ?? failures[0]
  const cause = example ? formatReasonSentence(example, errors) : 'Its sources have not caught up yet.'

  // Until a run fails, the message names the sources that the outage will affect.
  const withProblems = problems.flatMap(({ source }) => source ?? [])
  const sources = [...new Set(failedRun || !example ? withProblems : [...withProblems, ...Object.keys(affectedAt)])]
  const names = formatTruncatedList(sources.toSorted(), ', ', MAX_NAMED_SOURCES)
  const [nextAttemptAt] = [...problems, ...overview.runs.filter(({ workflowId }) => runs.includes(workflowId))]
    .flatMap(({ nextAttemptAt }) => nextAttemptAt ?? [])
    .sort()
  const impact = [
    sources.length > 0 && `This affects ${plural(sources.length, 'source')}: ${names}.`,
    ofRepository && getReasonImpact(ofRepository),
    formatNextAttempt({ nextAttemptAt }),
  ]

  const toBackUp = new Set(
    problems.flatMap(({ code, source }) => (source && NEEDS_BACKUP.includes(code) ? source : [])),
  )
  const commands = [
    ofRepository?.command ?? `holdfast doctor --only ${kind === 'server' ? 'sources' : 'repositories'}`,
    failedRun?.run === undefined ? [] : `holdfast run show ${quoteShellArg(failedRun.run)}`,
    toBackUp.size > 1 ? 'holdfast backup --all' : [...toBackUp].map((source) => `holdfast backup ${source}`),
  ]
  const owners = new Set(sources.flatMap((source) => config.sources[source]?.ownedBy ?? []))
  return {
    id,
    kind: selectMostUrgentKind(problems, config),
    state: ['outage', ...symptoms].join(' '),
    title,
    text: {
      summary: ofRepository ? cause : `${title}. ${example ? 'For example: ' : ''}${cause}`,
      impact: impact.filter(Boolean).join(' ') || undefined,
      commands: commands.flat(),
      owner: [...owners].join(', ') || undefined,
    },
    outage: { affectedAt, symptoms, runs },
    replaces: problems.map(incidentId),
  }
}

/** Sharing an incident must not lower the severity that any of the problems would have by itself. */
function selectMostUrgentKind(problems: readonly HealthReason[], { notifications }: Config): IncidentKind {
  const getSeverity = (kind: IncidentKind) => notifications.incidents[kind] ?? INCIDENT_KINDS[kind]
  return problems.map(({ code }) => REASONS[code].kind).reduce((a, b) => (getSeverity(b) < getSeverity(a) ? b : a))
}
