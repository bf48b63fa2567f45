/** Formats the result of a run as lines for the terminal. The page shows them as its details. */
import { formatWalReplay } from '../core/wal/wal-replay.ts'
import {
  describeReplicas,
  type FailbackReport,
  type FailoverReport,
  describeExport,
  type LostWrites,
  type StandbyReport,
  type SwitchReport,
} from '../contract/failover.ts'
import type { WorkflowType } from '../contract/inputs.ts'
import type {
  BackupResult,
  CopyBackResult,
  LostDependents,
  PruneSummary,
  RecoveryReport,
  RestoreReport,
  VerificationResult,
  WorkflowResults,
} from '../contract/results.ts'
import { formatColumns, formatLocalTime, formatShortList, plural } from '../core/format.ts'
import { formatMeasurement, type RecoveryMeasurement } from '../core/measurement.ts'
import { omissionLines } from '../core/points/omissions.ts'
import { formatConnectCommand, formatCopyBackCommand, formatRevertOptions } from '../core/shell.ts'
import { formatWarning, type Warning } from '../core/warnings.ts'
import { formatDrillReport } from './format-drill.ts'
import { formatDifferences } from '../contract/warm-standby.ts'
import {
  describeUnknownRows,
  hasPreview,
  listPreviewRemarks,
  listPreviewTriggers,
  listTablesToCopyBack,
  nameSample,
  type SampleRows,
  tabulatePreview,
} from '../contract/table-preview.ts'
import { describeCandidate } from '../contract/undo.ts'
import { formatRepositoryCheck } from '../contract/repository-check.ts'
import {
  describeBackup,
  describeBackupVerification,
  describeCopiedObjects,
  describePromotion,
  describeRestore,
  describeStandbyUpdate,
  describeVerification,
  type Lines,
  summarizeResult,
} from './summarize-result.ts'

/** The lines that follow the summary of a result. */
const RESULT_DETAILS: { [T in WorkflowType]?: (result: WorkflowResults[T]) => Lines } = {
  recoverSite: ({ members }) =>
    members.map(({ source, recoveryPoint, seconds, problem }) =>
      problem ? undefined : `  ${source}  ${recoveryPoint} in ${seconds.toFixed(1)} s`,
    ),
  deleteRecoveryPoint: () => [],
  discardInstance: () => [],
  keepInstance: (result) => [
    result.connect && `connect${formatHostSuffix(result.host)}: ${result.connect}`,
    formatDiscardHint(result),
  ],
  dropKeptDatabase: () => [],
  failover: (report) => formatFailoverDetails(report),
  failback: (report) => formatFailbackDetails(report),
  rebuildStandby: (report) => formatStandbyDetails(report),
}

/** The results that have a layout of their own around the shared description, such as a preview with its table. */
const RESULT_FORMATTERS: { [T in WorkflowType]?: (result: WorkflowResults[T]) => Lines } = {
  backup: formatBackupResult,
  verifyRestore: formatVerificationResult,
  restore: formatRestoreReport,
  pointInTimeRecovery: formatRestoreReport,
  copyBack: (result) => [
    ...formatCopyBackResult(result),
    result.isInstanceRemoved ? `removed the restored instance ${result.instance}` : formatDiscardHint(result),
  ],
  checkRepository: ({ repositories, warnings }) => [
    ...repositories.flatMap(formatRepositoryCheck),
    ...formatWarnings(warnings),
  ],
  updateWarmStandby: (update) => [
    describeStandbyUpdate(update),
    `  all rows last matched the backup at ${formatLocalTime(update.comparedAt, 'seconds')}`,
    ...[...new Set([...update.notes, ...formatDifferences(update)])].map((note) => `  ${note}`),
    ...formatWarnings(update.warnings),
  ],
  promoteWarmStandby: (promotion) => [
    describePromotion(promotion),
    ...promotion.notes.map((note) => `  ${note}`),
    ...formatWarnings(promotion.warnings),
  ],
  drill: formatDrillReport,
}

/**
 * Formats the result of a run. Returns an empty list if the result is undefined or the workflow type has no formatter.
 */
export function formatWorkflowResult(type: string, result: unknown): string[] {
  const format = findFormatter(type as WorkflowType)
  if (result === undefined || !format) return []
  const { measurement, target, tables, undo } = result as Partial<RestoreReport> & { measurement?: RecoveryMeasurement }
  const isCopy = type === 'pointInTimeRecovery' || (type === 'restore' && target !== 'in-place')
  const measured = measurement ? formatMeasurement(measurement, isCopy) : []
  const lines = format(result).filter((line) => line !== undefined)
  if (!isCopy || !tables?.some(hasPreview)) return [...lines, ...measured]

  // A preview ends with its command. Its duration matters only if it has an objective.
  return lines.toSpliced(1, 0, ...measured.slice(measurement?.rto.objectiveSeconds === undefined ? 1 : 0, undo ? 1 : 2))
}

function findFormatter(type: WorkflowType): ((result: unknown) => Lines) | undefined {
  const formatDetails = RESULT_DETAILS[type]
  if (!formatDetails) return RESULT_FORMATTERS[type] as ((result: unknown) => Lines) | undefined
  return (result) => {
    const { sentence, warnings } = summarizeResult(type, result)
    return [sentence, ...warnings.map((warning) => `warning: ${warning}`), ...formatDetails(result as never)]
  }
}

/** Formats one line per warning. */
export const formatWarnings = (warnings: readonly Warning[] = []): string[] =>
  warnings.map((warning) => `warning: ${formatWarning(warning)}`)

function formatBackupResult(result: BackupResult): Lines {
  const { id, warnings, omissions, notes = [], replicas = [], pruned, storedIn = [] } = result
  return [
    describeBackup(result),
    ...storedIn.map((other) => (other.id === id ? undefined : `Recovery point ${other.id} in ${other.repository}`)),
    ...formatWarnings(warnings),
    ...omissionLines(omissions),
    ...notes.map((note) => `note: ${note}`),
    describeBackupVerification(result),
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
  const { failures = [], notes = [], warnings } = result
  return [
    describeVerification(result),
    ...failures.map((failure) => `FAILED ${failure}`),
    ...(result.walReplay ? [formatWalReplay(result.walReplay)] : []),
    ...notes.map((note) => `note: ${note}`),
    ...formatWarnings(warnings),
  ]
}

/** Formats the report of a restore or of a point-in-time recovery. */
function formatRestoreReport(report: RestoreReport | RecoveryReport): Lines {
  const { warnings, host, connection, connect, undo, notes = [] } = report
  const isRecovery = 'base' in report
  const heading = [
    describeRestore(report),
    ...formatWarnings(warnings),
    report.isServerStopped
      ? formatStartHint(report)
      : connection && `connect${formatHostSuffix(host)}: ${formatConnectCommand({ connect, connection })}`,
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
function formatRestoredTables({ source, instance, tables = [], stoppedAt }: RestoreReport | RecoveryReport): string[] {
  if (tables.length === 0) return []
  // A single table of a rewound event store would not agree with the live log.
  const canCopyBack = stoppedAt?.sequence === undefined
  return [
    ...tables.map(({ name, rows }) => `${name}: ${plural(rows, 'row')}`),
    'the live database was not changed',
    ...(canCopyBack ? [`to copy back: ${formatCopyBackCommand(source, instance, ['NAME'])}`] : []),
  ]
}

/** Formats the preview of a copy-back. One command covers all tables, so that they are copied in one transaction. */
function formatPreview(report: (RestoreReport | RecoveryReport) & { samples?: SampleRows[] }): Lines {
  const { source, instance, tables = [], dependents, revert, undo, samples = [] } = report
  const offered = listTablesToCopyBack(tables)
  const options = dependents ? ['--with-dependents'] : formatRevertOptions(revert)
  const hasRowsToRepair =
    !dependents && tables.some(({ name, counts, rowChanges }) => offered.includes(name) && (counts ?? rowChanges))
  const triggers = listPreviewTriggers(tables).join(', ')
  const nothing =
    revert || undo
      ? 'nothing to copy back: no requested change is left to undo'
      : tables.some(({ counts }) => counts?.edited)
        ? 'no requested row is missing. To put the old values of edited rows back, add --revert COLUMN'
        : 'nothing to copy back: no requested row differs from the live table'
  return [
    ...formatColumns(tabulatePreview(tables, report)),
    ...describeUnknownRows(report, offered.length === 0),
    ...listPreviewRemarks(tables),
    triggers ? `These triggers fire, unless you add --no-triggers: ${triggers}` : undefined,
    ...formatDependents(report),
    ...formatSamples(samples),
    '',
    offered.length > 0 ? 'the live database was not changed' : nothing,
    offered.length > 0 ? `to copy back: ${formatCopyBackCommand(source, instance, offered, ...options)}` : undefined,
    hasRowsToRepair ? 'to get the repair as a script for psql instead, add --sql FILE' : undefined,
  ]
}

const MAX_SAMPLES = 3
const MAX_CONFLICT_LINES = 20

/** Formats the conflicts of all tables, and the first samples. */
function formatSamples(all: readonly SampleRows[]): string[] {
  const { conflicts = [], samples = [] } = Object.groupBy(all, ({ kind }) => (kind === 'conflicts' ? kind : 'samples'))
  return [...samples.slice(0, MAX_SAMPLES), ...conflicts].flatMap((sample) => {
    const { columns, rows, file } = sample
    const more = `the list continues ${file ? `in ${file}` : 'in the output of --json, and on the page of this run'}`
    const lines = formatColumns([columns, ...rows.slice(0, MAX_CONFLICT_LINES)])
    return [
      '',
      `${nameSample(sample)}:`,
      ...[...lines, ...(rows.length > MAX_CONFLICT_LINES ? [more] : [])].map((line) => `  ${line}`),
    ]
  })
}

const formatDependents = ({ dependents = [], dependentsSql }: LostDependents): string[] =>
  dependentsSql === undefined
    ? []
    : [
        `the live database lacks ${plural(dependents.length, 'dependent object')}:`,
        dependentsSql.replace(/^(?=.)/gm, '  '),
      ]

/** Formats the result of copying restored tables into the live database. */
export function formatCopyBackResult(result: CopyBackResult & { samples?: SampleRows[] }): Lines {
  const { source, instance, tables, relatedTables, dependents, warnings } = result
  const names = tables.map(({ name }) => name)
  return [
    ...describeCopiedObjects(result),
    result.scriptPath && `the repair is in ${result.scriptPath} on the worker; the live database was not changed`,
    ...describeUnknownRows(result),
    ...formatWarnings(warnings),
    ...(result.samples ? [...formatSamples(result.samples), ''] : []),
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

/** Returns the hint for removing a restored instance. */
export const formatDiscardHint = ({ source, instance }: { source: string; instance: string }): string =>
  `to remove the restored instance: holdfast instance discard ${source} ${instance}`

/** Says how to get a server for the instance of a preview. */
export const formatStartHint = ({ source, instance }: { source: string; instance: string }): string =>
  `to query the restored instance, start and keep it: holdfast instance keep ${source} ${instance}`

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

const formatRebuildMethod = ({
  method,
  methodReason,
  seconds,
}: Pick<StandbyReport, 'method' | 'methodReason' | 'seconds'>): string =>
  `rebuilt by ${method}${methodReason ? ` (${methodReason})` : ''}, in ${seconds.toFixed(1)} s`

const formatOldDataDir = (site: string, kept: string | undefined): string | undefined =>
  kept && `the old data of ${site} is kept in ${kept}: delete it when it is no longer needed`

/** Lists what the lost writes have changed, and the objects that have their rows. */
const formatLostWrites = ({ tables, exported, location }: LostWrites): string[] => [
  ...tables.map(({ name, rows, deletes }) => `lost in ${name}: ${plural(rows, 'row')}, ${plural(deletes, 'delete')}`),
  ...exported.map((key) => `exported ${key}`),
  ...(location ? [describeExport(location)] : []),
]

/** A replica that does not follow is among the warnings. */
const formatReplicas = ({ to, replicas }: Pick<SwitchReport, 'to' | 'replicas'>) =>
  replicas?.every(({ state }) => state === 'following') ? `Replicas: ${describeReplicas(to, replicas)}` : undefined

function formatFailoverDetails({ to, phases, fenceVerified, loss, protection, replicas }: FailoverReport): Lines {
  return [
    Object.entries(phases)
      .map(([name, seconds]) => `${name} ${seconds.toFixed(1)} s`)
      .join(', '),
    fenceVerified ? 'The old primary is fenced' : undefined,
    // Any other loss is among the warnings.
    loss.isZero ? `Loss: ${loss.text}` : undefined,
    formatReplicas({ to, replicas }),
    protection?.backup && `Backup of ${to}: ${protection.backup}`,
  ]
}

const formatStandbyDetails = (report: StandbyReport): Lines => [
  report.method === 'none' ? undefined : formatRebuildMethod(report),
  ...formatLostWrites(report.lostWrites),
  formatOldDataDir(report.standby, report.keptDataDir),
]

const formatFailbackDetails = (report: FailbackReport): Lines => [
  formatRebuildMethod(report),
  formatReplicas(report.switch),
  ...formatLostWrites(report.lostWrites),
  formatOldDataDir(report.to, report.keptDataDir),
  report.backup && `backup ${report.backup}`,
  ...formatMeasurement(report.switch.measurement),
]
