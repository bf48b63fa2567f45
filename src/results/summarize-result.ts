/** Describes the result of a run once, as a sentence and its problems, for the terminal, the page and the report. */
import { describeRebuild } from '../contract/projection.ts'
import { listDrillProblems } from '../contract/drills.ts'
import type { LostWrites, SwitchReport } from '../contract/failover.ts'
import type { WorkflowType } from '../contract/inputs.ts'
import type {
  BackupResult,
  VerificationResult,
  CopyBackResult,
  RecoveryReport,
  RestoreReport,
  RowChanges,
  WorkflowResults,
} from '../contract/results.ts'
import type { RunCompletion } from '../contract/updates-and-signals.ts'
import {
  formatRowCount,
  formatBytes,
  formatDuration,
  formatLocalTime,
  formatShortList,
  formatStopPosition,
  plural,
  capitalize,
} from '../core/format.ts'
import { formatMeasurement, type RecoveryMeasurement } from '../core/measurement.ts'
import { describeParents } from '../core/points/delta-policy.ts'
import { parsePointId } from '../core/points/ids.ts'
import { omissionWarnings } from '../core/points/omissions.ts'
import { isRestoreDepth } from '../core/points/verification-depths.ts'
import { formatWarning, type Warning } from '../core/warnings.ts'
import { formatRepositoryCheck } from '../contract/repository-check.ts'
import type { WarmStandbyUpdate } from '../contract/warm-standby.ts'

/** Lines of output. Undefined entries are skipped. */
export type Lines = (string | undefined)[]

/**
 * The sentence about a result, without a full stop, followed by the problems that the result's `warnings` field does
 * not have.
 */
type ResultSummary = [sentence: string, ...problems: Lines]

const sum = (numbers: number[]): number => numbers.reduce((total, number) => total + number, 0)
const countPoints = (count: number): string => plural(count, 'recovery point')

const SUMMARIES: { [T in WorkflowType]: (result: WorkflowResults[T]) => ResultSummary } = {
  backup: (result) => [
    [describeBackup(result), describeBackupVerification(result)].filter(Boolean).join('. '),
    result.verification?.ok === false ? 'Its verification has failed' : undefined,
    ...omissionWarnings(result.omissions).map(formatWarning),
  ],
  backupWhenDue: ({ due, detail }) => [`${due ? 'A' : 'No'} backup was due: ${detail}`],
  backupSet: ({ id, members }) => [
    `The recovery set ${id} has ${countMembers(members)}`,
    ...listMemberProblems(members),
  ],
  verifyRestore: (result) => [describeVerification(result), ...(result.failures ?? [])],
  restore: (report) => [capitalize(describeRestore(report))],
  pointInTimeRecovery: (report) => [capitalize(describeRestore(report))],
  copyBack: (result) => [
    result.scriptPath
      ? `The repair was written as SQL to ${result.scriptPath} on the worker. The live database was not changed`
      : `The copy-back ${formatShortList(describeCopiedObjects(result)) || 'created nothing'}`,
  ],
  recoverSite: (result) => [describeSiteRecovery(result), ...listMemberProblems(result.members)],
  rebuildProjection: (result) => [capitalize(describeRebuild(result))],
  migrate: ({ source, schemaVersion, recoveryPoint }) => [
    `${source} was migrated to ${schemaVersion}, after the backup ${recoveryPoint}`,
  ],
  discardInstance: ({ discarded }) => [`The instance ${discarded} was removed`],
  keepInstance: ({ instance }) => [`The instance ${instance} no longer expires`],
  dropKeptDatabase: ({ database }) => [`The database ${database} was dropped`],
  updateWarmStandby: (update) => [capitalize(describeStandbyUpdate(update))],
  promoteWarmStandby: (promotion) => [capitalize(describePromotion(promotion))],
  failover: (report) => [describeFailover(report), ...listSwitchProblems(report)],
  failback: (report) => [
    describeFailback(report),
    ...listLostWrites(report.lostWrites),
    ...listSwitchProblems(report.switch),
  ],
  rebuildStandby: ({ group, standby, primary, method, lostWrites }) =>
    method === 'none'
      ? [`${standby} streams from ${primary} in ${group}: there was nothing to do`]
      : [`${standby} streams from ${primary}`, ...listLostWrites(lostWrites)],
  evaluateReadiness: ({ group, ready, checks }) => [
    `${group} is ${ready ? '' : 'not '}ready for a failover`,
    ...checks.flatMap(({ ok, name, detail }) => (ok ? [] : `${name}: ${detail}`)),
  ],
  drill: (report) => [report.summary, ...listDrillProblems(report)],
  replicate: ({ replicas }) => [`Replicated ${countPoints(sum(replicas.map(({ replicated }) => replicated.length)))}`],
  retention: (reports) => [
    `Retention keeps ${countPoints(sum(reports.map(({ keep }) => keep.length)))}, and found ${sum(reports.map((report) => report.delete.length))} expired`,
    ...reports.flatMap(listRetentionProblems),
  ],
  deleteRecoveryPoint(report) {
    const problems = listRetentionProblems(report).filter(Boolean)
    return [
      problems.length > 0
        ? 'The deletion is incomplete'
        : `Deleted ${formatShortList(report.delete.map(({ id }) => id))}`,
      ...problems,
    ]
  },
  holdRecoveryPoint: ({ recoveryPoint, held }) => [
    `The recovery point ${recoveryPoint} is ${held ? 'on hold' : 'released'}`,
  ],
  importBackups: ({ imported, dryRun, skipped }) => [
    `${dryRun ? 'Would import' : 'Imported'} ${plural(imported.length, 'backup')}`,
    ...skipped.map(({ from, reason, damaged }) => (damaged ? `${from}: ${reason}` : undefined)),
    ...imported.flatMap(({ from, warnings }) => warnings.map((warning) => `${from}: ${formatWarning(warning)}`)),
  ],
  rotateKeys: ({ sources }) => [
    `The key rotation covers ${countPoints(sum(sources.map(({ rotated }) => rotated)))}`,
    ...sources.flatMap(({ source, problems }) => problems.map(({ id, message }) => `${source} ${id}: ${message}`)),
  ],
  checkKeys: ({ sources }) => [
    `A recovery point was decrypted for ${sources.filter(({ point }) => point).length} of ${plural(sources.length, 'source')}`,
  ],
  checkRepository: ({ repositories }) => [
    `The check of ${repositories.map(({ repository }) => repository).join(', ')} is complete`,
    ...repositories.flatMap(formatRepositoryCheck),
  ],
  notify: () => ['The incidents were checked'],
  walSwitch: ({ segment }) => [`The WAL segment ${segment} was ended`],
}

type Members = readonly { source: string; problem?: string }[]
const listMemberProblems = (members: Members): Lines =>
  members.map(({ source, problem }) => problem && `${source}: ${problem}`)
const countMembers = (members: Members): string =>
  `${members.filter(({ problem }) => !problem).length} of ${plural(members.length, 'source')}`

const listSwitchProblems = ({ loss, fenceVerified, fence, notes = [] }: SwitchReport): Lines => [
  loss.isZero ? undefined : `Loss: ${loss.text}`,
  fenceVerified ? undefined : `The old primary is fenced according to ${fence.attestedBy}; Holdfast could not check it`,
  ...notes,
]

function listLostWrites({ known, transactions, period, reason, warnings = [] }: LostWrites): Lines {
  if (!known) return [`The lost writes could not be determined: ${reason}`]
  const when = period ? `, from ${period.from} to ${period.to}` : ''
  const lost =
    transactions > 0 ? `${plural(transactions, 'transaction')} existed only on the old primary${when}` : undefined
  return [lost, ...warnings.map((warning) => `Not exported: ${formatWarning(warning)}`)]
}

function listRetentionProblems(report: WorkflowResults['retention'][number]): Lines {
  const { locked, held, withDependents = [], failed = [], suspended, archive, transitioned } = report
  return [
    ...locked.map((id) => `${id} was not deleted completely, because of an object lock`),
    ...held.map((id) => `${id} was not deleted, because it is on hold`),
    ...withDependents.map(({ id }) => `${id} was not deleted, because other backups need it`),
    ...failed.map((id) => `Nothing is pruned, because ${id} has failed its verification`),
    suspended,
    report.unlisted?.locked ? `${report.unlisted.locked} more were not deleted, because of an object lock` : undefined,
    archive?.unhealthy && archive.skipReason,
    transitioned?.mismatched && `${transitioned.mismatched.first} does not match its manifest`,
  ]
}

/** Says which site a failover has made the primary. */
export const describeFailover = ({ to, group }: Pick<SwitchReport, 'to' | 'group'>): string =>
  `${to} is the primary of ${group}`

/** Says which site a failback has made the primary. */
export const describeFailback = (report: Pick<SwitchReport, 'to' | 'group'>): string =>
  `${describeFailover(report)} again`

/** Says how many sources of a recovery set were restored. */
export const describeSiteRecovery = ({ recoverySet, members }: { recoverySet: string; members: Members }): string =>
  `${recoverySet} was restored for ${countMembers(members)}`

/** The fields that the results of several workflows share. */
type SharedFields = Partial<
  RunCompletion & { warnings: Warning[]; guaranteesLost: string[]; measurement: RecoveryMeasurement }
>

/** Returns the sentence about a result, and all of its warnings. */
export function summarizeResult(type: WorkflowType, result: unknown): { sentence: string; warnings: string[] } {
  const [sentence, ...problems] = SUMMARIES[type](result as never)
  const { warnings = [], guaranteesLost = [], measurement, recordMissing } = result as SharedFields
  const missed =
    measurement &&
    formatMeasurement(measurement).filter((_, at) => [measurement.rto, measurement.rpo][at]?.met === false)
  const all = [
    ...problems,
    ...warnings.map(formatWarning),
    ...guaranteesLost.map((guarantee) => `Guarantee lost: ${guarantee}`),
    ...(missed ?? []),
    recordMissing && `The audit record is delayed until a repository accepts it: ${recordMissing}`,
  ]
  return { sentence, warnings: [...new Set(all.flatMap((line) => line || []))] }
}

/** Says in one sentence what an update did to a warm standby. */
export function describeStandbyUpdate({
  server,
  recoveryPoint,
  method,
  reason,
  deleted = 0,
  inserted = 0,
  seconds,
}: WarmStandbyUpdate): string {
  const changes = {
    none: 'no backup had to be applied',
    difference: `${formatRowCount(deleted)} deleted and ${formatRowCount(inserted)} inserted`,
    rebuild: `rebuilt, because ${reason}`,
  }
  return `the warm standby on ${server} has ${recoveryPoint}: ${changes[method]} (${seconds.toFixed(1)} s)`
}

/** Says which database the promotion of a warm standby has opened. */
export const describePromotion = ({ address, recoveryPoint }: WorkflowResults['promoteWarmStandby']): string =>
  `promoted ${address}, with the data of ${recoveryPoint}`

/** Says what a backup has stored, and how long that took. */
export function describeBackup({ id, repository, storedBytes, seconds, parents }: BackupResult): string {
  const delta = describeParents(parents)
  return `Recovery point ${id}${formatLocation(repository)}: ${formatBytes(storedBytes)} stored in ${formatDuration(seconds)}${delta ? `, as a ${delta}` : ''}`
}

/** Gives the outcome of the verification that followed a backup. Returns undefined if there was none. */
export const describeBackupVerification = ({ verification }: BackupResult): string | undefined =>
  verification && `Verification (${verification.depth}): ${verification.ok ? 'passed' : 'FAILED'}`

/** Says whether a verification has restored the recovery point, and how many checks passed. */
export function describeVerification({ id, repository, depth, passed, checks, seconds }: VerificationResult): string {
  const action = isRestoreDepth(depth) ? 'was restored and compared' : 'was checked without a restore'
  return `${id}${formatLocation(repository)} ${action}: ${passed} of ${checks} checks passed, in ${formatDuration(seconds)} (${depth})`
}

/** Says which state a restore or a point-in-time recovery has brought back, and where. */
export function describeRestore(report: RestoreReport | RecoveryReport): string {
  const { repository, undo } = report
  const origin = repository ? ` from ${repository}` : ''
  if ('base' in report && !hasReplayed(report)) return `restored ${report.base}${origin} to a new instance`
  if ('base' in report)
    return `recovered a new instance to ${describeMoment(report.stoppedAt)}, from ${report.base}${formatLocation(repository)}`
  const state = undo ? `the state before transaction ${(undo.first ?? undo).xid}` : report.id
  return `restored ${state}${origin} ${describeDestination(report)}`
}

/** Without WAL or events, a time only selects a backup. */
const hasReplayed = ({ base, stoppedAt }: RecoveryReport): boolean =>
  (stoppedAt.lsn ?? stoppedAt.sequence) !== undefined || parsePointId(base)?.kind === 'recovered'

function describeMoment({ time, ...position }: RecoveryReport['stoppedAt']): string {
  const exact = formatStopPosition(position)
  return time ? `${formatLocalTime(time, 'seconds')}${exact && ` (${exact})`}` : exact
}

const formatLocation = (repository: string | undefined): string => (repository ? ` in ${repository}` : '')

function describeDestination({ target, database, server }: RestoreReport): string {
  if (target === 'server') return `to ${database} on ${server}`
  return target === 'in-place' ? 'in place' : 'to a new instance'
}

function describeRowChanges(table: string, { returned, reverted, removed }: RowChanges): string {
  const parts = [
    returned > 0 && `inserted ${plural(returned, 'missing row')} into`,
    reverted > 0 && `reverted ${plural(reverted, 'row')} of`,
    removed > 0 && `removed ${plural(removed, 'row')} from`,
  ]
  return parts.flatMap((part) => (part ? `${part} ${table}` : [])).join(', ') || `changed no row of ${table}`
}

/** Returns one line for each table that a copy-back wrote and each dependent object that it created. */
export const describeCopiedObjects = ({ tables, largeObjects, createdDependents = [] }: CopyBackResult): string[] => [
  ...tables.map(({ method, target, rows, rowChanges }) => {
    if (rowChanges) return describeRowChanges(target, rowChanges)
    return method === 'merge'
      ? `inserted ${plural(rows, 'missing row')} into ${target}`
      : `created ${target} with ${plural(rows, 'row')}`
  }),
  ...(largeObjects ? [`restored ${plural(largeObjects, 'large object')}`] : []),
  ...createdDependents.map((name) => `created the ${name}`),
]
