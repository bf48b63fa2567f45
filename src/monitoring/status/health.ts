/**
 * Computes the health verdict. `holdfast status`, the web UI, the API, MCP, the metrics and the notifications all show
 * the result of {@link assessHealth}. Performs no I/O.
 *
 * To add a reason, add its code to {@link REASONS} and yield it from one of the functions that `findReasons` calls.
 */
import { formatUndeleteCommand, LIFECYCLE_HINT } from '../../contract/expected-records.ts'
import { CONTROL_QUEUE } from '../../contract/queues-and-roles.ts'
import { formatDuration, formatTimeSpan, formatTruncatedList, parseDurationSeconds, plural } from '../../core/format.ts'
import { describeViolation } from '../../core/points/page-report.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { acceptShrinkCommand, describeShrink, formatUndoCommand } from '../../core/retention/shrink.ts'
import { describeTakeover } from '../../core/records/takeovers.ts'
import { listMissingObjectKeys } from '../../repository/catalog/layout.ts'
import { describeDifferingWorker, SAME_CONFIG_ADVICE } from '../../temporal/applied-config.ts'
import { SCHEDULE_PREFIX } from '../../temporal/schedules.ts'
import { databaseReasons, dropReasons } from './database-reasons.ts'
import { formatDiskProblem } from './disks.ts'
import { describeObservedSites, hasObservedProblem, isGroupReady } from './failover-groups.ts'
import { findRepairCommand, type Observations, type Remedy, type SourceFacts } from './overview.ts'
import { failedRuns, findNextAttempt, getRunSeriesKey, isManualRun, listUnprotectedSources } from './failed-runs.ts'
import { describeMissedObjective, missesRpo } from './recovery-objectives.ts'
import { chainReasons } from './incomplete-chains.ts'
import { walReasons } from './wal-reasons.ts'
import { serverReasons } from './server-reasons.ts'
import { warmStandbyReasons } from './warm-standbys.ts'
import { repositoryReasons } from './repository-reasons.ts'
import { missingProgramReasons } from './missing-programs.ts'
import { type Health, HEALTHS, REASONS } from './reason-codes.ts'
import { CONFIG_SOURCE } from '../../config/lookup.ts'
import { runName } from '../../results/run-name.ts'

/** A problem that makes a source or the installation unhealthy. */
export interface HealthReason {
  code: keyof typeof REASONS
  health: Exclude<Health, 'recoverable'>
  /**
   * The name of the affected source, repository, schedule, task queue, failover group or drill. Absent if the problem
   * affects the whole installation.
   */
  subject?: string
  /** True if the subject of the problem is a source. In that case, `text` omits the source's name. */
  isAboutSource?: true
  /** A description of the problem, as one sentence without a final period. */
  text: string
  /** An error message or a list of the objects involved. */
  detail?: string
  /** A CLI command that fixes the problem or shows more details. */
  command: string
  /** A workflow that may fix the problem. The web UI shows a button that starts this workflow. */
  remedy?: Remedy
  /** Workflow ID of the failed run, if a run is the cause. */
  run?: string
  /** The ISO time at which `run`, or the first run that waits for this repository, retries after an outage. */
  nextAttemptAt?: string
  /** ID of the recovery point, if its failed verification is the cause. */
  recoveryPoint?: string
}

interface HealthVerdict {
  health: Health
  /** The problems that determine the health state, worst first. Empty if and only if `health` is `recoverable`. */
  reasons: HealthReason[]
}

/** The observed state of one source, with its health state and problems. */
export type SourceOverview = SourceFacts & HealthVerdict

/** The observed state of the installation, with the health of the whole installation and of each source. */
export interface Overview extends Observations, HealthVerdict {
  sources: SourceOverview[]
}

/**
 * Computes the health of each source and of the installation. The worst problem determines the health state.
 *
 * @param now - The current time in epoch milliseconds. Pass it for cached observations, so that outdated data is never
 *   reported as healthy.
 */
export function assessHealth(observed: Observations, now = Date.parse(observed.at)): Overview {
  const found = [...findReasons(observed, now)]
    .map(({ affects, ...reason }) => ({
      affects: new Set(affects),
      reason: {
        ...reason,
        health: REASONS[reason.code].health,
        ...findNextAttempt(observed.runs, { ...reason, affects }),
      },
    }))
    .sort((a, b) => compareHealth(a.reason, b.reason))
  const toVerdict = (problems: typeof found): HealthVerdict => ({
    health: problems[0]?.reason.health ?? 'recoverable',
    reasons: problems.map(({ reason }) => reason),
  })
  const sources = observed.sources.map((facts) => ({
    ...facts,
    ...toVerdict(found.filter(({ affects }) => affects.has(facts.source))),
  }))
  return { ...observed, ...toVerdict(found), sources }
}

const compareHealth = (a: { health: Health }, b: { health: Health }): number =>
  HEALTHS.indexOf(a.health) - HEALTHS.indexOf(b.health)

/** Formats a health problem as a phrase that names its subject, such as `orders: the last backup failed`. */
export const formatReasonTitle = ({ isAboutSource, subject, text }: HealthReason): string =>
  isAboutSource ? `${subject}: ${text.replace(/^[A-Z](?![A-Z])/, (initial) => initial.toLowerCase())}` : text

/**
 * Returns true if the problem is an alarm about the primary of a failover group. These problems come before all others.
 */
export const isGroupAlarm = ({ code }: HealthReason): boolean => REASONS[code].kind === 'primary'

/** Summarizes the health of the installation in one sentence, for the CLI and the web UI. */
export function formatHealthHeadline({
  health,
  sources,
  reasons,
}: Pick<Overview, 'health' | 'sources' | 'reasons'>): string {
  const alarm = reasons.find(isGroupAlarm)
  if (alarm) return `${alarm.text}.`
  const all = sources.length
  if (all === 0) return 'No source is configured yet.'
  if (health === 'recoverable')
    return `${all === 1 ? 'The source' : all === 2 ? 'Both sources' : `All ${all} sources`} can be recovered.`
  const unhealthy = sources.filter(({ health }) => health !== 'recoverable')
  if (unhealthy.length === 0) return 'The installation needs attention.'
  const share = `${unhealthy.length} of ${all} ${all === 1 ? 'source' : 'sources'}`
  if (unhealthy.every(({ health }) => health === 'unknown')) return `The state of ${share} is unknown.`
  return `${share} ${unhealthy.length === 1 ? 'needs' : 'need'} attention.`
}

/** Sorts sources by health, the worst first, and then by name. Holdfast's own files and dropped databases come last. */
export function sortByHealth(sources: readonly SourceOverview[]): SourceOverview[] {
  const rank = ({ source, dropped }: SourceOverview) => (dropped?.isAccepted ? 2 : Number(source === CONFIG_SOURCE))
  return sources.toSorted((a, b) => compareHealth(a, b) || rank(a) - rank(b) || (a.source < b.source ? -1 : 1))
}

type SourceReason = Omit<HealthReason, 'health'>
/** A health problem, with the names of the affected sources in `affects`. */
type ScopedReason = SourceReason & { affects: readonly string[] }

/**
 * The age at which cached status data is reported as outdated. The value is twice the longest refresh interval of the
 * web UI's cache.
 */
const MAX_AGE_MS = 600_000

const showRun = (workflowId: string) => `holdfast run show ${quoteShellArg(workflowId)}`

/** Yields every health problem of the installation. `now` is in epoch milliseconds. */
function* findReasons(observed: Observations, now: number): Generator<ScopedReason> {
  const all = observed.sources.map(({ source }) => source)
  const observedAt = Date.parse(observed.at)
  for (const { group, observed: { alarms = [] } = {} } of observed.groups)
    for (const alarm of alarms) yield { ...alarm, subject: group, affects: [] }
  const { mismatched = [], missingRecords = [] } = observed
  for (const [name, missing] of Map.groupBy(missingRecords, ({ repository }) => repository)) {
    const keys = listMissingObjectKeys(missing)
    yield {
      code: 'recordsMissing',
      subject: name,
      text: `The repository ${name} has lost ${plural(keys.length, 'record')} without a signed deletion`,
      detail: `${missing[0]?.isOldestFirst ? `${LIFECYCLE_HINT}. Missing: ` : ''}${formatTruncatedList(keys, ', ')}`,
      command: missing[0]?.canUndelete ? formatUndeleteCommand(name) : 'holdfast audit verify',
      affects: missing.map(({ scope }) => scope),
    }
  }
  // If its repository is unreachable, the wrong one or emptied, a source only seems to have no recovery points.
  const isInWrongRepository = ({ source, points, repositories }: SourceFacts) =>
    points === 0 &&
    (mismatched.some(({ repository, needsUpgrade }) => repository === repositories?.[0] && !needsUpgrade) ||
      missingRecords.some(({ scope }) => scope === source))
  for (const facts of observed.sources.filter((source) => !source.isUnknown && !isInWrongRepository(source)))
    for (const find of facts.dropped
      ? [dropReasons]
      : [backupReasons, contentReasons, walReasons, serverReasons, replicaReasons, siteReasons, warmStandbyReasons])
      for (const reason of find(facts, observedAt))
        yield { ...reason, subject: facts.source, isAboutSource: true, affects: [facts.source] }
  yield* missingProgramReasons(observed.missingPrograms)
  yield* repositoryReasons(observed)
  yield* temporalReasons(observed, all)
  for (const differing of observed.differingWorkers ?? [])
    yield {
      code: 'workerDiffers',
      subject: differing.worker,
      text: describeDifferingWorker(differing),
      detail: `It prunes nothing there, and its backups do not count. To end that, ${SAME_CONFIG_ADVICE}`,
      command: 'holdfast doctor --only temporal',
      affects: differing.sources,
    }
  yield* noticeReasons(observed)
  yield* databaseReasons(observed)
  yield* scheduleReasons(observed)
  if (observed.temporal === undefined && !observed.isRepositoryOnly) yield* groupReasons(observed)
  for (const { source } of listUnprotectedSources(observed)) {
    const text = 'The new primary has no backup since the failover'
    const remedy = { type: 'backup', input: { source } } as const
    yield {
      code: 'primaryUnprotected',
      subject: source,
      isAboutSource: true,
      text,
      command: `holdfast backup ${source}`,
      remedy,
      affects: [source],
    }
  }
  yield* drillReasons(observed)
  if (all.length + observed.groups.length === 0 && !observed.unknownDatabases)
    yield { code: 'noSources', text: 'The configuration has no sources', command: 'holdfast init', affects: [] }
  if (now - observedAt > MAX_AGE_MS) {
    const text = `This status is ${formatTimeSpan(observedAt, now)} old`
    yield { code: 'dataOutdated', text, command: 'holdfast status', affects: all }
  }
}

function* backupReasons(facts: SourceFacts, now: number): Generator<SourceReason> {
  const {
    source,
    points,
    failed = [],
    failedBackup: run,
    newest = 'latest',
    verified,
    freshness,
    fresh,
    ageHours = 0,
  } = facts
  const backUp = { command: `holdfast backup ${source}`, remedy: { type: 'backup', input: { source } } } as const
  const backUpAndVerify = {
    command: `holdfast backup ${source} --verify full`,
    remedy: { type: 'backup', input: { source, verify: 'full' } },
  } as const
  const { failedVerification } = facts
  const verify = {
    command: failedVerification ? showRun(failedVerification) : `holdfast verify ${source} ${newest}`,
    run: failedVerification,
    remedy: { type: 'verifyRestore', input: { source, recoveryPoint: newest } },
  } as const
  const { shrink } = facts
  if (shrink) {
    const detail = `if the loss was intended, run ${acceptShrinkCommand(source, shrink)}`
    const reason = { code: 'sourceShrank', text: describeShrink(shrink), detail } as const
    const { earlierEnd } = facts.history?.newCluster ?? {}
    yield earlierEnd
      ? {
          ...reason,
          text: `The database is in a new cluster. ${reason.text}`,
          command: `holdfast restore ${source} --in-place --time ${earlierEnd}`,
        }
      : { ...reason, command: formatUndoCommand(source, shrink, facts.history?.walSource !== undefined) }
  }
  if (run !== undefined)
    yield { ...backUp, code: 'backupFailed', text: 'The last backup failed', command: showRun(run), run }
  const showPoint = (id: string) => `holdfast point show ${source} ${id}`
  // Only a verification clears the failure, and a source may not verify every backup.
  for (const id of failed)
    yield {
      ...backUpAndVerify,
      code: 'verificationFailed',
      text: `The verification of ${id} failed`,
      command: (facts.damaged?.includes(id) && findRepairCommand(facts)) || showPoint(id),
      recoveryPoint: id,
    }
  if (points === 0) return yield { ...backUpAndVerify, code: 'neverBackedUp', text: 'No backup was ever taken' }
  yield* chainReasons(facts)
  // Without a complete backup, there is nothing to verify and no age to report.
  if (facts.incompleteChains && facts.newest === undefined) return
  if (!verified) {
    const text = failed.length > 0 ? 'No recovery point counts as verified' : 'No recovery point was ever verified'
    yield { ...verify, code: 'neverVerified', text }
  }
  const age = formatDuration(ageHours * 3600)
  const isBackupRecent =
    freshness !== undefined && now - Date.parse(facts.newestAt ?? '') <= 1000 * parseDurationSeconds(freshness)
  const maxVerifiedAgeMs = 1000 * (facts.maxVerifiedAgeSeconds ?? Number.POSITIVE_INFINITY)
  if (fresh === false && isBackupRecent) {
    const detail = 'repair its replication, or back up the primary'
    yield {
      code: 'backupStale',
      text: `The newest backup read a replica whose data is ${age} old`,
      detail,
      command: showPoint(newest),
    }
  } else if (fresh === false) yield { ...backUp, code: 'backupStale', text: `The newest recovery point is ${age} old` }
  else if (verified && now - Date.parse(verified.fromScratchAt ?? verified.at) > maxVerifiedAgeMs) {
    const text = `The newest recovery points are not verified${verified.fromScratchAt ? ' from scratch' : ''}`
    yield { ...verify, code: 'verificationStale', text }
  }
  const text = describeMissedObjective(facts)
  if (!verified || text === undefined) return
  const missed = { code: 'objectiveMissed', text } as const
  if (!missesRpo(facts)) yield { ...missed, command: showPoint(verified.id) }
  else if (facts.window) yield { ...missed, command: 'holdfast doctor --only sources' }
  else yield { ...missed, ...(verified.id === newest ? backUpAndVerify : verify) }
}

function* contentReasons(facts: SourceFacts): Generator<SourceReason> {
  const { source, newest, unavailable, futureDated = [], isUnscheduled, pageViolation } = facts
  if (pageViolation) {
    const detail = `${describeViolation(pageViolation)}. Check the server's storage, and set sources.${source}.skipPages to false`
    yield {
      code: 'pagesViolated',
      text: 'Earlier deltas may have skipped changed rows',
      detail,
      command: `holdfast backup ${source} --verify full`,
    }
  }
  if (isUnscheduled) {
    const detail = `add sources.${source}.schedules to holdfast.yaml. If you start its backups yourself, set freshness to their maximum age, or to off`
    yield { code: 'backupUnscheduled', text: 'No schedule takes backups', detail, command: 'holdfast apply' }
  }
  if (unavailable !== undefined) {
    const text = `The newest backup skipped ${plural(unavailable, 'item')} that could not be read`
    yield { code: 'backupIncomplete', text, command: `holdfast point show ${source} ${newest}` }
  }
  for (const id of futureDated.slice(0, 1)) {
    const text = `${id} is dated in the future, so the age of the newest backup is unknown`
    const command = `holdfast point delete ${source} ${id} --confirm ${id}`
    yield {
      code: 'clockWrong',
      text,
      detail: 'Check the clocks of the workers and of this machine before you delete it',
      command,
    }
  }
}

function* replicaReasons(
  { source, points, replicas = [], damaged = [], notInPrimary }: SourceFacts,
  now: number,
): Generator<SourceReason> {
  const backUp = `holdfast backup ${source} --verify full`
  if (notInPrimary !== undefined) {
    const text = `The newest recovery point exists only in a replica, and is missing from ${notInPrimary}`
    yield { code: 'primaryMissing', text, command: backUp }
  }
  for (const { repository, newest, failed = [], staleSince, hasOwnBackups } of replicas) {
    const command = hasOwnBackups ? backUp : `holdfast point replicate ${source} --to ${repository}`
    if (points > 0 && newest === undefined)
      yield { code: 'replicaMissing', text: `No recovery point was replicated to ${repository}`, command }
    if (staleSince !== undefined) {
      const text = `The replica ${repository} has been behind for ${formatTimeSpan(staleSince, now)}`
      yield { code: 'replicaStale', text, command }
    }
    for (const id of failed) {
      const text = `The verification of ${id} in ${repository} failed`
      // A replication cannot replace a copy whose original is damaged too.
      yield { code: 'replicaFailed', text, command: damaged.includes(id) ? backUp : command }
    }
  }
}

function* siteReasons(facts: SourceFacts): Generator<SourceReason> {
  const { source, points, withoutSite = [], replicas: [replica] = [], rpoSeconds } = facts
  const command = replica
    ? `holdfast point replicate ${source} --to ${replica.repository}`
    : 'holdfast doctor --only sources'
  const listSites = (outcomes: typeof withoutSite) => outcomes.map(({ site }) => site).join(' or ')
  const lost = withoutSite.filter(({ state }) => state === 'lost')
  if (points > 0 && lost.length > 0) {
    const detail = [...new Set(lost.map(({ detail }) => detail))].join('; ')
    yield {
      code: 'lostWithSite',
      text: `No backup is known to survive the loss of ${listSites(lost)}`,
      detail,
      command,
    }
  }
  const late = withoutSite.filter(({ lossSeconds }) => missesRpo({ lossSeconds, rpoSeconds }))
  if (late.length > 0 && facts.window && !missesRpo(facts))
    yield {
      code: 'objectiveMissedWithoutSite',
      text: `Without ${listSites(late)}, the data loss would exceed the objective`,
      command,
    }
}

function* temporalReasons(observed: Observations, all: readonly string[]): Generator<ScopedReason> {
  const { temporal: detail, isRepositoryOnly, queues, keys, stalledSince } = observed
  const unknown = 'so failed backups, schedules and workers are unknown'
  if (isRepositoryOnly)
    yield {
      code: 'temporalNotChecked',
      text: `Only the repositories were read, ${unknown}`,
      command: 'holdfast status',
      affects: all,
    }
  if (detail !== undefined) {
    const text = `Temporal cannot be reached, ${unknown}`
    yield {
      code: 'temporalUnreachable',
      text,
      detail,
      command: 'holdfast doctor --only temporal --only disks',
      affects: all,
    }
  }
  if (stalledSince && queues.some(({ queue, workers }) => queue === CONTROL_QUEUE && workers > 0)) {
    const text = 'Temporal answers, but runs no workflows'
    const detail = `Its last progress was at ${stalledSince}. Check its log, its disk and its clock`
    yield { code: 'temporalStalled', text, detail, command: 'holdfast doctor --only temporal', affects: all }
  }
  for (const { queue, roles, sources } of queues.filter(({ workers }) => workers === 0)) {
    const text = `No worker is running for the task queue ${queue}`
    yield { code: 'workerMissing', subject: queue, text, command: `holdfast worker --roles ${roles}`, affects: sources }
  }
  if (keys?.ok === false) {
    const { workflowId: run } = keys
    yield {
      code: 'keyCheckFailed',
      text: 'The last key check could not decrypt some backups',
      command: showRun(run),
      run,
      affects: [],
    }
  }
  // A person who starts a run sees its failure. A failed scheduled run would go unnoticed.
  for (const failed of failedRuns(observed).filter((run) => !isManualRun(run))) {
    const { workflowId: run, subject } = failed
    // No later run of a dropped database would clear the failure.
    if (observed.sources.some(({ source, dropped }) => dropped && source === subject)) continue
    const affects = all.filter((source) => source === subject)
    const text = `${runName(failed)} ${failed.outcome === 'failed' ? 'failed' : 'is incomplete'}`
    yield { code: 'runFailed', subject: getRunSeriesKey(failed), text, command: showRun(run), run, affects }
  }
}

function* noticeReasons({
  notices: { stateLost, configRejected, variablesIgnored, stateDiskLow } = {},
  disks = [],
}: Observations): Generator<ScopedReason> {
  const stateDisk = stateDiskLow
    ? [{ use: 'the state folder', path: 'state', state: 'low', detail: stateDiskLow } as const]
    : []
  const command = 'holdfast doctor --only disks'
  for (const disk of [...stateDisk, ...disks])
    yield {
      code: 'diskLow',
      subject: disk.path,
      text: formatDiskProblem(disk),
      detail: disk.detail,
      command,
      affects: [],
    }
  if (stateLost) {
    const text = 'Temporal lost its state, including any pauses. Nothing is pruned, and a restore may be unfinished'
    yield { code: 'stateLost', text, detail: stateLost, command: 'holdfast apply', affects: [] }
  }
  if (configRejected) {
    const text = 'The configuration file cannot be applied, so its previous version is in use'
    yield { code: 'configRejected', text, detail: configRejected, command: 'holdfast doctor', affects: [] }
  }
  if (variablesIgnored) {
    const text = 'A setting of the container has no effect, because holdfast.yaml differs'
    yield { code: 'variablesIgnored', text, detail: variablesIgnored, command: 'holdfast doctor', affects: [] }
  }
}

function* scheduleReasons({
  schedules,
  notices: { replacedBy, standbyUnreachable: detail } = {},
}: Observations): Generator<ScopedReason> {
  const doctor = { command: 'holdfast doctor --only temporal', affects: [] }
  if (replacedBy) {
    const text =
      'Another control plane has taken over, so this one runs no schedules, deletes nothing and sends no messages'
    return yield { ...doctor, code: 'takenOver', text, detail: describeTakeover(replacedBy) }
  }
  if (detail)
    yield {
      ...doctor,
      code: 'standbyUnreachable',
      text: 'The idle Temporal does not answer, so it could not take over',
      detail,
    }
  const missing = schedules.filter(({ isMissing }) => isMissing)
  if (missing.length > 0) {
    const text = `${plural(missing.length, 'schedule')} of the configuration ${missing.length === 1 ? 'is' : 'are'} missing from Temporal`
    const names = missing.map(({ schedule }) => schedule)
    const affects = missing.flatMap(({ sources }) => sources)
    yield {
      code: 'scheduleMissing',
      text,
      detail: formatTruncatedList(names, ', '),
      command: 'holdfast apply',
      affects,
    }
  }
  for (const { schedule, sources, isPaused, blockedBy, missedAt } of schedules.filter(({ isMissing }) => !isMissing)) {
    const scope = { subject: schedule, affects: sources }
    if (isPaused) {
      const command = `temporal schedule toggle --unpause --schedule-id ${quoteShellArg(SCHEDULE_PREFIX + schedule)}`
      yield { ...scope, code: 'schedulePaused', text: `The schedule ${schedule} is paused`, command }
    } else if (blockedBy !== undefined) {
      const text = `The schedule ${schedule} skips runs because an earlier run has not finished`
      yield { ...scope, code: 'scheduleBlocked', text, command: showRun(blockedBy) }
    } else if (missedAt !== undefined) {
      const text = `The schedule ${schedule} did not run when it was due`
      yield { ...scope, code: 'scheduleMissed', text, command: 'holdfast doctor --only temporal' }
    }
  }
}

function* groupReasons({ groups }: Observations): Generator<ScopedReason> {
  for (const status of groups) {
    const { group, checked, failedCheck, observed, isUnobserved } = status
    const scope = { subject: group, command: `holdfast standby check ${group}`, affects: [] }
    const ready = isGroupReady(status)
    const unobserved = isUnobserved && { detail: 'no control worker has probed its sites in the last 30 seconds' }
    if (ready === undefined)
      yield {
        ...scope,
        ...unobserved,
        code: 'groupNotChecked',
        text: `It is unknown whether ${group} is ready for a failover`,
      }
    // An alarm already says that the group is not ready.
    if (ready !== false || observed?.alarms.length) continue
    const failing = failedCheck
      ? 'the checks failed'
      : (checked?.failing ?? []).map((check) => `${check.name}: ${check.detail}`).join('; ')
    const detail = hasObservedProblem(status) ? describeObservedSites(status) : failing
    const text = `${group} is not ready for a failover`
    yield { ...scope, code: 'groupNotReady', text, detail, run: failedCheck?.workflowId }
  }
}

function* drillReasons({ drills }: Observations): Generator<ScopedReason> {
  for (const { drill, subject, state, last } of drills) {
    const scope = { subject: drill, command: `holdfast drill run ${drill}`, affects: [] }
    if (state === 'failed')
      yield {
        ...scope,
        code: 'drillFailed',
        text: `The drill ${drill} failed`,
        command: `holdfast report ${last?.runId}`,
      }
    const detail = last ? `it last passed on ${last.at.slice(0, 10)}` : 'it has never passed'
    if (state === 'overdue') yield { ...scope, code: 'drillOverdue', text: `The drill ${drill} is overdue`, detail }
    if (state === 'planChanged')
      yield {
        ...scope,
        code: 'drillPlanChanged',
        text: `The drill ${drill} has not tested the current configuration of ${subject}`,
        detail,
      }
  }
}
