/** Formats the names and results of runs as text for the terminal, the web UI and notifications. */
import { formatWalReplay } from '../../core/wal/wal-replay.ts'
import { describeParents } from '../../core/points/delta-policy.ts'
import { isPartOfDrill } from '../../contract/drills.ts'
import type { FailbackReport, FailoverReport, LostWrites, StandbyReport } from '../../contract/failover.ts'
import type { WorkflowType } from '../../contract/inputs.ts'
import type {
  BackupResult,
  CopyBackResult,
  LostDependents,
  PruneSummary,
  RecoveryReport,
  RestoreReport,
  RetentionReport,
  SiteRecoveryResult,
  VerificationResult,
  WorkflowResults,
} from '../../contract/results.ts'
import {
  capitalize,
  formatBytes,
  formatColumns,
  formatDuration,
  formatLocalTime,
  formatShortList,
  formatStopPosition,
  plural,
  printable,
  formatRowCount,
} from '../../core/format.ts'
import { formatMeasurement, type RecoveryMeasurement } from '../../core/measurement.ts'
import { omissionLines } from '../../core/points/omissions.ts'
import { formatConnectCommand, formatCopyBackCommand, formatRevertOptions } from '../../core/shell.ts'
import { formatWarning, type Warning } from '../../core/warnings.ts'
import type { RunListing } from './describe.ts'
import { formatDrillReport } from './format-drill.ts'
import { type WarmStandbyUpdate, formatDifferences } from '../../contract/warm-standby.ts'
import {
  describeUnknownRows,
  hasPreview,
  listPreviewRemarks,
  listPreviewTriggers,
  listTablesToCopyBack,
  type SampleRows,
  tabulatePreview,
} from '../../contract/table-preview.ts'
import { describeCandidate, formatUndoCommand } from '../../contract/undo.ts'
import { formatRepositoryCheck } from '../../contract/repository-check.ts'

/** Lines of output. Undefined entries are skipped. */
export type Lines = (string | undefined)[]

const RESULT_FORMATTERS: { [T in WorkflowType]?: (result: WorkflowResults[T]) => Lines } = {
  backup: formatBackupResult,
  verifyRestore: formatVerificationResult,
  restore: formatRestoreReport,
  pointInTimeRecovery: formatRestoreReport,
  copyBack: (result) => [
    ...formatCopyBackResult(result),
    result.isInstanceRemoved ? `removed the restored instance ${result.instance}` : formatDiscardHint(result),
  ],
  recoverSite: formatSiteRecovery,
  deleteRecoveryPoint: formatDeletion,
  checkRepository: ({ repositories, warnings }) => [
    ...repositories.flatMap(formatRepositoryCheck),
    ...formatWarnings(warnings),
  ],
  discardInstance: ({ discarded, host }) => [`discarded ${discarded}${formatHostSuffix(host)}`],
  keepInstance: (result) => [`${result.instance} no longer expires`, formatDiscardHint(result)],
  dropKeptDatabase: ({ database }) => [`dropped the database ${database}`],
  updateWarmStandby: (update) => [
    describeStandbyUpdate(update),
    `  all rows last matched the backup at ${formatLocalTime(update.comparedAt, 'seconds')}`,
    ...[...new Set([...update.notes, ...formatDifferences(update)])].map((note) => `  ${note}`),
    ...formatWarnings(update.warnings),
  ],
  promoteWarmStandby: ({ address, recoveryPoint, notes, warnings }) => [
    `promoted ${address}, with the data of ${recoveryPoint}`,
    ...notes.map((note) => `  ${note}`),
    ...formatWarnings(warnings),
  ],
  failover: formatFailoverReport,
  failback: formatFailbackReport,
  rebuildStandby: formatStandbyReport,
  drill: formatDrillReport,
}

/**
 * Formats the result of a run. Returns an empty list if the result is undefined or the workflow type has no formatter.
 */
export function formatWorkflowResult(type: string, result: unknown): string[] {
  const format = RESULT_FORMATTERS[type as WorkflowType] as ((result: unknown) => Lines) | undefined
  if (result === undefined || !format) return []
  const { measurement, target, tables, undo } = result as Partial<RestoreReport> & { measurement?: RecoveryMeasurement }
  const isCopy = type === 'pointInTimeRecovery' || (type === 'restore' && target !== 'in-place')
  const measured = measurement ? formatMeasurement(measurement, isCopy) : []
  const lines = format(result).filter((line) => line !== undefined)
  if (!isCopy || !tables?.some(hasPreview)) return [...lines, ...measured]

  // A preview ends with its command. Its duration matters only if it has an objective.
  return lines.toSpliced(1, 0, ...measured.slice(measurement?.rto.objectiveSeconds === undefined ? 1 : 0, undo ? 1 : 2))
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

/** Formats one line per warning. */
export const formatWarnings = (warnings: readonly Warning[] = []): string[] =>
  warnings.map((warning) => `warning: ${formatWarning(warning)}`)

function formatBackupResult(result: BackupResult): Lines {
  const {
    id,
    storedBytes,
    seconds,
    warnings,
    omissions,
    notes = [],
    verification,
    replicas = [],
    pruned,
    repository,
    storedIn = [],
  } = result
  const delta = describeParents(result.parents)
  return [
    `Recovery point ${id}${repository ? ` in ${repository}` : ''}: ${formatBytes(storedBytes)} stored in ${formatDuration(seconds)}${delta ? `, as a ${delta}` : ''}`,
    ...storedIn.map((other) => (other.id === id ? undefined : `Recovery point ${other.id} in ${other.repository}`)),
    ...formatWarnings(warnings),
    ...omissionLines(omissions),
    ...notes.map((note) => `note: ${note}`),
    verification && `Verification (${verification.depth}): ${verification.ok ? 'passed' : 'FAILED'}`,
    replicas.length > 0 ? `Replicated to ${replicas.join(', ')}` : undefined,
    ...formatPruned(pruned),
  ]
}

/** Returns one line per deleted recovery point, and one for the deleted WAL segments. */
export function formatPruned(pruned: readonly PruneSummary[] = []): string[] {
  return pruned.flatMap(({ repository, recoveryPoints, unlisted, segments }) => {
    const location = repository === undefined ? '' : ` in ${repository}`
    const lines = recoveryPoints.map(({ id, reason }) => `Pruned ${id}${location}: ${reason}`)
    if (unlisted) lines.push(`Pruned ${plural(unlisted, 'more recovery point')}${location}`)
    return segments > 0 ? [...lines, `Pruned ${plural(segments, 'WAL segment')}${location}`] : lines
  })
}

function formatVerificationResult(result: VerificationResult): string[] {
  const { id, repository, depth, passed, checks, seconds, failures = [], notes = [], warnings } = result
  const action = depth === 'list' || depth === 'read' ? 'was checked without a restore' : 'was restored and compared'
  return [
    `${id}${repository ? ` in ${repository}` : ''} ${action}: ${passed} of ${checks} checks passed, in ${formatDuration(seconds)} (${depth})`,
    ...failures.map((failure) => `FAILED ${failure}`),
    ...(result.walReplay ? [formatWalReplay(result.walReplay)] : []),
    ...notes.map((note) => `note: ${note}`),
    ...formatWarnings(warnings),
  ]
}

/**
 * Says where a restore has put the data, such as `in place`. The terminal, the page and the report share this phrase.
 */
export function describeDestination({ target, database, server }: RestoreReport): string {
  if (target === 'server') return `to ${database} on ${server}`
  return target === 'in-place' ? 'in place' : 'to a new instance'
}

/** Formats the report of a restore or of a point-in-time recovery. */
function formatRestoreReport(report: RestoreReport | RecoveryReport): Lines {
  const { repository, warnings, host, connection, connect, undo, notes = [] } = report
  const isRecovery = 'base' in report
  const heading = [
    isRecovery
      ? `recovered from ${report.base} ${repository ? `in ${repository} ` : ''}to ${formatStopPosition(report.stoppedAt)} in ${report.seconds.toFixed(1)} s`
      : `restored ${undo ? `the state before transaction ${undo.xid}` : report.id} ${repository ? `from ${repository} ` : ''}${describeDestination(report)}`,
    ...formatWarnings(warnings),
    connection && `connect${formatHostSuffix(host)}: ${formatConnectCommand({ connect, connection })}`,
    report.partialTables &&
      `the instance has only a part of ${formatShortList(report.partialTables)}; to query all rows, add --all-rows`,
  ]
  const mistake = undo ? ['', `${describeCandidate(undo)}.`] : []
  if (report.tables?.some(hasPreview))
    return [...heading, formatDiscardHint(report), ...mistake, ...notes, '', ...formatPreview(report)]
  return [
    ...heading,
    ...formatRestoredTables(report),
    isRecovery ? undefined : report.safetyBackup && `safety backup ${report.safetyBackup}`,
    isRecovery ? undefined : formatClosingBackup(report),
    ...notes,
    formatKeepHint(report),
    isRecovery || report.target === 'new-instance' ? formatDiscardHint(report) : undefined,
  ]
}

/** Lists the tables of an instance for which the user has requested no preview. */
function formatRestoredTables({ source, instance, tables = [] }: RestoreReport | RecoveryReport): string[] {
  if (tables.length === 0) return []
  return [
    ...tables.map(({ name, rows }) => `${name}: ${plural(rows, 'row')}`),
    'the live database was not changed',
    `to copy back: ${formatCopyBackCommand(source, instance, ['NAME'])}`,
  ]
}

/** Formats the preview of a copy-back. One command covers all tables, so that they are copied in one transaction. */
function formatPreview(report: (RestoreReport | RecoveryReport) & { samples?: SampleRows[] }): Lines {
  const { source, instance, tables = [], dependents, revert, undo, samples = [] } = report
  const offered = listTablesToCopyBack(tables)
  const options = dependents ? ['--with-dependents'] : formatRevertOptions(revert)
  const triggers = listPreviewTriggers(tables).join(', ')
  const hasEdits = !revert && (undo ? undo.updated > 0 : tables.some(({ counts }) => counts?.edited))
  const reverts =
    undo?.changed?.map(({ table, columns }) =>
      formatUndoCommand({ source, tables: [table], revert: columns }, undo.xid),
    ) ?? []
  const nothing = hasEdits
    ? 'no requested row is missing. To put the old values of edited rows back, add --revert COLUMN'
    : `nothing to copy back: no requested ${revert ? 'value can be reverted' : undo ? 'row that the transaction deleted is missing' : 'row differs from the live table'}`
  return [
    ...formatColumns(tabulatePreview(tables, report)),
    ...describeUnknownRows(report, offered.length === 0),
    ...listPreviewRemarks(tables),
    triggers ? `These triggers fire, unless you add --no-triggers: ${triggers}` : undefined,
    ...formatDependents(report),
    ...samples.flatMap(({ table, columns, rows }) => [
      '',
      `sample of ${printable(table)}:`,
      ...formatColumns([columns, ...rows]).map((line) => `  ${line}`),
    ]),
    '',
    offered.length + reverts.length > 0 ? 'the live database was not changed' : nothing,
    ...reverts.map((command) => `to put the old values back: ${command}`),
    offered.length > 0 ? `to copy back: ${formatCopyBackCommand(source, instance, offered, ...options)}` : undefined,
  ]
}

const formatDependents = ({ dependents = [], dependentsSql }: LostDependents): string[] =>
  dependentsSql === undefined
    ? []
    : [
        `the live database lacks ${plural(dependents.length, 'dependent object')}:`,
        dependentsSql.replace(/^(?=.)/gm, '  '),
      ]

/** Formats the result of copying restored tables into the live database. */
export function formatCopyBackResult(result: CopyBackResult): Lines {
  const { source, instance, tables, relatedTables, dependents, warnings } = result
  const names = tables.map(({ name }) => name)
  return [
    ...describeCopiedObjects(result),
    ...describeUnknownRows(result),
    ...formatWarnings(warnings),
    result.safetyBackup && `safety backup ${result.safetyBackup}`,
    formatClosingBackup(result),
    ...(result.notes ?? []),
    ...formatDependents(result),
    relatedTables && `to copy back the related rows: ${formatCopyBackCommand(source, instance, relatedTables)}`,
    dependents && names.length > 0
      ? `to create them: ${formatCopyBackCommand(source, instance, names, '--only-dependents')}`
      : undefined,
  ]
}

const formatClosingBackup = ({ closingBackup }: { closingBackup?: string }): string | undefined =>
  closingBackup && `the repaired data is backed up in ${closingBackup}`

/** Returns one line for each table that a copy-back wrote and each dependent object that it created. */
export const describeCopiedObjects = ({ tables, createdDependents = [] }: CopyBackResult): string[] => [
  ...tables.map(({ method, target, rows }) => {
    if (method === 'revert') return `reverted ${plural(rows, 'row')} of ${target}`
    return method === 'merge'
      ? `inserted ${plural(rows, 'missing row')} into ${target}`
      : `created ${target} with ${plural(rows, 'row')}`
  }),
  ...createdDependents.map((name) => `created the ${name}`),
]

/** Returns the hint for removing a restored instance. */
export const formatDiscardHint = ({ source, instance }: { source: string; instance: string }): string =>
  `to remove the restored instance: holdfast instance discard ${source} ${instance}`

const formatKeepHint = ({
  source,
  instance,
  expiresAt,
  destination,
}: RestoreReport | RecoveryReport): string | undefined =>
  expiresAt && !destination
    ? `it expires at ${expiresAt}; to keep it: holdfast instance keep ${source} ${instance}`
    : undefined

/**
 * Returns ` on <host>`, or an empty string. Restored instances listen only on a Unix socket, so the user needs the host
 * name.
 */
export const formatHostSuffix = (host: string | undefined) => (host === undefined ? '' : ` on ${host}`)

function formatSiteRecovery({ recoverySet, seconds, members, warnings }: SiteRecoveryResult): string[] {
  return [
    `recovered ${recoverySet} in ${seconds.toFixed(1)} s`,
    ...members.map(
      ({ source, recoveryPoint, seconds, problem }) =>
        `  ${source}  ${problem ? `FAILED ${problem}` : `${recoveryPoint} in ${seconds.toFixed(1)} s`}`,
    ),
    ...formatWarnings(warnings),
  ]
}

function formatDeletion({ delete: points, locked, held, withDependents = [] }: RetentionReport): string[] {
  return points.map(({ id }) => {
    if (locked.includes(id)) return `warning: ${id} was not deleted completely, because of an object lock`
    if (held.includes(id)) return `warning: ${id} was not deleted, because it is on hold`
    return withDependents.some((point) => point.id === id)
      ? `warning: ${id} was not deleted, because other backups need it`
      : `deleted ${id}`
  })
}

const DISPLAY_NAMES: Record<string, string> = {
  backupSet: 'Backup of the set',
  checkKeys: 'Key check',
  checkRepository: 'Repository check',
  deleteRecoveryPoint: 'Deletion of a recovery point',
  copyBack: 'Copy-back',
  replicate: 'Replication',
  discardInstance: 'Removal of an instance',
  dropKeptDatabase: 'Removal of a kept database',
  evaluateReadiness: 'Readiness check',
  keepInstance: 'Keeping an instance',
  pointInTimeRecovery: 'Point-in-time recovery',
  promoteWarmStandby: 'Promotion of the warm standby',
  recoverSite: 'Recovery of the site',
  rotateKeys: 'Key rotation',
  updateWarmStandby: 'Update of the warm standby',
  verifyRestore: 'Verification',
  walSwitch: 'WAL switch',
}

/**
 * Returns the display name of a run, such as `Verification of orders` or `Restore of orders to server staging`.
 * `subject` is its source, set or failover group.
 */
export function runName(
  run: Pick<RunListing, 'type' | 'subject' | 'isInPlace' | 'restore'> & { workflowId?: string },
): string {
  const { type, subject, restore = {}, isInPlace = restore.target === 'in-place', workflowId } = run
  const words = type.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`)
  const name = isInPlace ? 'In-place restore' : (DISPLAY_NAMES[type] ?? capitalize(words))
  const { target, server, tables, time } = restore
  return [
    name,
    tables && `of ${tables.count === 1 ? `table ${printable(tables.first)}` : plural(tables.count, 'table')}`,
    subject && (type === 'backupSet' ? subject : `of ${subject}`),
    target === 'server' && (server ? `to server ${server}` : 'to a server'),
    target === 'new-instance' && !tables && !time && 'to a new instance',
    time && Date.parse(time) && `to ${formatLocalTime(time, 'seconds')}`,
    subject && isPartOfDrill(type, workflowId) && 'in a drill',
  ]
    .filter(Boolean)
    .join(' ')
}

function formatFailoverReport(report: FailoverReport): string[] {
  const phases = Object.entries(report.phases).map(([name, seconds]) => `${name} ${seconds.toFixed(1)} s`)
  return [
    `${report.to} is the primary of ${report.group} (${phases.join(', ')})`,
    report.fenceVerified
      ? 'The old primary is fenced'
      : `The old primary is fenced according to ${report.fence.attestedBy}; Holdfast could not check it`,
    `Loss: ${report.loss.text}`,
    ...(report.protection?.backup ? [`Backup of ${report.to}: ${report.protection.backup}`] : []),
    ...formatFailoverNotes(report),
    ...formatLostGuarantees(report),
  ]
}

function formatStandbyReport(report: StandbyReport): Lines {
  const { group, primary, standby, method, lostWrites, keptDataDir, guaranteesLost = [] } = report
  const lost = formatLostGuarantees({ guaranteesLost })
  const streams = `${standby} streams from ${primary} in ${group}`
  if (method === 'none') return [`${streams}: there was nothing to do`, formatOldDataDir(standby, keptDataDir), ...lost]
  return [
    `${streams} again, ${formatRebuildMethod(report)}`,
    ...(lostWrites.transactions === 0 && lostWrites.known ? [] : formatLostWrites(lostWrites)),
    formatOldDataDir(standby, keptDataDir),
    ...lost,
  ]
}

const formatRebuildMethod = ({
  method,
  methodReason,
  seconds,
}: Pick<StandbyReport, 'method' | 'methodReason' | 'seconds'>): string =>
  `by ${method}${methodReason ? ` (${methodReason})` : ''}, in ${seconds.toFixed(1)} s`

const formatOldDataDir = (site: string, kept: string | undefined): string | undefined =>
  kept && `the old data of ${site} is kept in ${kept}: delete it when it is no longer needed`

const formatLostWrites = (lost: LostWrites): string[] => [
  lost.known
    ? `${lost.transactions} transactions existed only on the old primary`
    : `The lost writes could not be determined: ${lost.reason}`,
  ...lost.tables.map(({ name, rows, deletes }) => `  ${name}: ${rows} rows, ${deletes} deletes`),
  ...lost.exported.map((key) => `  exported ${key}`),
  ...(lost.warnings ?? []).map((warning) => `  not exported: ${formatWarning(warning)}`),
]

function formatFailbackReport(report: FailbackReport): Lines {
  const { keptDataDir, backup } = report
  return [
    `${report.to} is the primary of ${report.group} again, ${formatRebuildMethod(report)}`,
    ...formatLostWrites(report.lostWrites),
    formatOldDataDir(report.to, keptDataDir),
    backup && `backup ${backup}`,
    ...formatFailoverNotes(report.switch),
    ...formatLostGuarantees(report),
    ...formatMeasurement(report.switch.measurement),
  ]
}

const formatFailoverNotes = ({ notes = [] }: Pick<FailoverReport, 'notes'>) => notes.map((note) => `check: ${note}`)
const formatLostGuarantees = ({ guaranteesLost }: { guaranteesLost: string[] }) =>
  guaranteesLost.map((name) => `guarantee lost: ${name}`)
