/**
 * Finds the health problems that have the same server or repository as their cause, so that they share one incident.
 * Performs no I/O.
 */
import { getMemberName, listSourceRepositories } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import type { IncidentThread, OutageState } from '../../contract/notify.ts'
import type { OutageCause, OutageKind } from '../../core/outage-causes.ts'
import { findWalStream } from '../../temporal/wal-streams.ts'
import type { HealthReason, Overview } from '../status/health.ts'
import { getReasonState, incidentId } from './incidents.ts'

/** The cause of a failed run or a stopped WAL stream. `repository` is set if the failure names one. */
export type FailureCause = OutageCause & { repository?: string }

/** The known causes of the current problems. A failure of only its own source has no entry. */
export interface FailureCauses {
  /** By workflow ID. */
  runs: ReadonlyMap<string, FailureCause>
  /** The causes of stopped WAL streams, by source. */
  streams: ReadonlyMap<string, FailureCause>
  /** The name of the server of each source and server source. See `locateServer`. */
  servers: ReadonlyMap<string, string>
}

/** A server or a repository that fails, with the problems that result from it. */
export interface Outage extends OutageState {
  /** The ID of its incident, such as `server/db:5432` or `repository/hot`. */
  id: string
  kind: OutageKind
  name: string
  /** The problems that show the outage. */
  failures: SourceProblem[]
  /** The problems that follow from it, such as an overdue backup. */
  consequences: SourceProblem[]
}

/** A health problem, with the source that it belongs to, if any. */
export type SourceProblem = HealthReason & { source?: string }

type ReasonCode = HealthReason['code']
type OutageTarget = Pick<Outage, 'id' | 'kind' | 'name'>

/** The problems of a repository that make the runs of its sources fail. */
export const REPOSITORY_FAILURES: readonly ReasonCode[] = [
  'repositoryUnreachable',
  'repositoryMismatch',
  'repositoryFull',
]
const OVERDUE: readonly ReasonCode[] = [
  ...(['neverBackedUp', 'backupStale', 'verificationStale', 'streamingBehind'] as const),
  ...(['objectiveMissed', 'objectiveMissedWithoutSite'] as const),
]
const CONSEQUENCES: Record<OutageKind, readonly ReasonCode[]> = {
  server: OVERDUE,
  repository: [
    ...OVERDUE,
    ...(['neverVerified', 'archiverFailing', 'walUnreadable', 'warmStandbyBehind'] as const),
    ...(['primaryMissing', 'replicaMissing', 'replicaStale', 'lostWithSite'] as const),
  ],
}
/**
 * How long a source may take to catch up after an outage, for example to verify its new backup. A problem that lasts
 * longer gets its own incident.
 */
const CATCH_UP_MS = 30 * 60_000

/**
 * Assigns the health problems to outages.
 *
 * @param threads - The open threads of the previous check, by incident ID.
 * @returns The outages, and the problems that belong to none.
 */
export function findOutages(
  overview: Overview,
  config: Config,
  causes: FailureCauses,
  threads: ReadonlyMap<string, IncidentThread>,
): { outages: Outage[]; unrelated: HealthReason[] } {
  const context = { overview, config, causes, threads }
  const problems = listProblems(overview)
  const outages = new Map<string, Outage>()
  const assigned = new Set<SourceProblem>()
  const assign = (problem: SourceProblem, target: OutageTarget, list: 'failures' | 'consequences') => {
    const outage = outages.get(target.id) ?? createOutage(target, threads.get(target.id), overview.at)
    outages.set(target.id, outage)
    outage[list].push(problem)
    assigned.add(problem)
  }

  // Failures with a certain cause come first, because they decide about the others.
  const suspects = problems.map((problem) => ({ problem, ...findSuspects(problem, context) }))
  for (const { problem, targets, isCertain } of suspects)
    if (isCertain && targets[0]) assign(problem, targets[0], 'failures')
  for (const { problem, targets, isCertain } of suspects) {
    const target = !isCertain && targets.find(({ id }) => outages.has(id))
    if (target) assign(problem, target, 'failures')
  }
  for (const outage of outages.values()) recordAffected(outage, context)

  // A source that also fails for another reason would be overdue anyway, and must not keep an outage open.
  const failingIds = new Set(
    problems.filter((problem) => !assigned.has(problem) && isFailure(problem, context)).map(incidentId),
  )
  for (const problem of problems) {
    const { source, code } = problem
    if (source === undefined || assigned.has(problem) || failingIds.has(incidentId(problem))) continue
    if (wasAnnounced(problem, threads.get(incidentId(problem)))) continue
    const target = listTargets(source, context).find(({ id, kind }) => {
      const affectedAt = (outages.get(id) ?? threads.get(id)?.outage)?.affectedAt[source]
      const isConsequence =
        CONSEQUENCES[kind].includes(code) || (code === 'archiverFailing' && causes.streams.has(source))
      return isConsequence && isCatchingUp(affectedAt, overview.at)
    })
    if (target) assign(problem, target, 'consequences')
  }

  const unrelated = overview.reasons.filter((_, index) => !assigned.has(problems[index] as SourceProblem))
  return { outages: [...outages.values()], unrelated }
}

interface OutageContext {
  overview: Overview
  config: Config
  causes: FailureCauses
  threads: ReadonlyMap<string, IncidentThread>
}

/**
 * Returns the problems of the overview in their order. They are followed by the failed backups of sources whose
 * repositories are unreachable, which the health verdict omits.
 */
export function listProblems({ reasons, sources, runs, failures }: Overview): SourceProblem[] {
  const subjects = new Map([...failures, ...runs].map(({ workflowId, subject }) => [workflowId, subject]))
  const hidden = sources.flatMap(({ source, isUnknown, failedBackup: run }): HealthReason[] => {
    const reason = { code: 'backupFailed', health: 'failing', text: 'The last backup failed' } as const
    return isUnknown && run
      ? [{ ...reason, subject: source, isAboutSource: true, run, command: 'holdfast status' }]
      : []
  })
  return [...reasons, ...hidden].map((reason) => {
    const { isAboutSource, subject, code, run = '' } = reason
    return { ...reason, source: isAboutSource ? subject : code === 'runFailed' ? subjects.get(run) : undefined }
  })
}

const toTarget = (kind: OutageKind, name: string): OutageTarget => ({ id: `${kind}/${name}`, kind, name })

/** Returns the server and the repositories of a source or server source, its own repository before the replicas. */
function listTargets(source: string, { config, causes: { servers } }: OutageContext): OutageTarget[] {
  const settings = config.sources[source] ?? config.serverSources?.get(source)?.settings
  const repositories = settings ? listSourceRepositories(settings).map((name) => toTarget('repository', name)) : []

  // The only source of a server keeps its own incident, which says more about it.
  const server = servers.get(source)
  const isShared = server !== undefined && [...servers].some(([other, name]) => other !== source && name === server)
  return isShared ? [toTarget('server', server), ...repositories] : repositories
}

/** Returns the servers and repositories that may have caused a problem, the most likely first. */
function findSuspects(problem: SourceProblem, context: OutageContext): { targets: OutageTarget[]; isCertain: boolean } {
  const { overview, config, causes, threads } = context
  const { code, subject = '', source = '', run } = problem
  if (REPOSITORY_FAILURES.includes(code)) return { targets: [toTarget('repository', subject)], isCertain: true }
  if (code === 'databasesUnknown')
    return { targets: listTargets(subject, context).filter(({ kind }) => kind === 'repository'), isCertain: false }
  if (code === 'discoveryFailed') {
    const failed = Object.entries(JSON.parse(overview.notices?.discoveryOutages || '{}'))
    const targets = failed.flatMap(
      ([name, cause]) => listTargets(name, context).find(({ kind }) => kind === cause) ?? [],
    )
    return { targets, isCertain: targets.length === failed.length }
  }

  const cause = code === 'archiverFailing' ? causes.streams.get(source) : causes.runs.get(run ?? '')
  if (!cause) return { targets: [], isCertain: false }
  const set = Object.entries(config.sets).find(([name]) => run?.startsWith(`backupSet/${name}/`))?.[1]
  const sources = source === '' && set ? set.sources.map(getMemberName) : [source]
  const possible = sources
    .flatMap((name) => listTargets(name, context))
    .filter(({ kind, name }) => (cause.kind ?? kind) === kind && (cause.repository ?? name) === name)

  // A failed run outlasts the outage, and stays with the outage to which it was first assigned.
  const earlier = possible.find(({ id }) => threads.get(id)?.outage?.runs.includes(run ?? ''))
  if (earlier) return { targets: [earlier], isCertain: true }

  // An error does not say which repository has failed. A backup reports the error of its own repository, and a
  // replication that names none has most likely failed in a replica.
  if (code === 'backupFailed' || code === 'archiverFailing') return { targets: possible, isCertain: cause.isCertain }
  const isReplication = overview.runs.some(({ workflowId, type }) => workflowId === run && type === 'replicate')
  const targets = [
    ...possible.filter(({ id }) => hasRepositoryFailure(overview, id)),
    ...(isReplication ? possible.slice(1) : []),
    ...possible,
  ]
  return { targets, isCertain: cause.isCertain }
}

const hasRepositoryFailure = ({ reasons }: Overview, id: string): boolean =>
  reasons.some((reason) => REPOSITORY_FAILURES.includes(reason.code) && incidentId(reason) === id)

const isCatchingUp = (affectedAt: string | undefined, at: string): boolean =>
  affectedAt !== undefined && Date.parse(at) - Date.parse(affectedAt) < CATCH_UP_MS

function createOutage(target: OutageTarget, thread: IncidentThread | undefined, at: string): Outage {
  const { affectedAt = {}, symptoms = [] } = thread?.outage ?? {}
  const recent = Object.entries(affectedAt).filter(([, time]) => isCatchingUp(time, at))
  return { ...target, failures: [], consequences: [], affectedAt: Object.fromEntries(recent), symptoms, runs: [] }
}

/** Records the sources and runs that the outage affects now, and its new symptoms. */
function recordAffected(outage: Outage, context: OutageContext): void {
  const { overview, threads } = context
  const { id, failures } = outage
  const openedAt = threads.get(id)?.openedAt ?? overview.at

  // A source that was not due yet is affected too, unless it has taken a backup since the outage began.
  const failing = new Set(failures.map(({ source }) => source))
  const isRepositoryDown = hasRepositoryFailure(overview, id)
  for (const { source, newestAt = '' } of overview.sources) {
    const isExposed = isRepositoryDown || newestAt <= openedAt
    if (failing.has(source) || (isExposed && listTargets(source, context).some((target) => target.id === id)))
      outage.affectedAt[source] = overview.at
  }

  outage.runs = failures.flatMap(({ run }) => run ?? [])
  const symptoms = failures.flatMap(({ code, run }) =>
    run ? 'runFailed' : REPOSITORY_FAILURES.includes(code) ? code : [],
  )
  outage.symptoms = [...new Set([...outage.symptoms, ...symptoms])]
}

/** Returns true if a problem is a failure with a cause of its own, and not something that is only late. */
function isFailure({ code, health, run, source = '' }: SourceProblem, { config, causes }: OutageContext): boolean {
  if (code === 'archiverFailing') return findWalStream(config, source) !== undefined && !causes.streams.has(source)
  return run !== undefined || (health === 'failing' && code !== 'streamingBehind')
}

/** A problem that was announced before the outage is not its consequence. */
const wasAnnounced = (problem: HealthReason, thread: IncidentThread | undefined): boolean =>
  thread !== undefined && Object.keys(thread.delivered).length > 0 && thread.state.includes(getReasonState(problem))
