/** Formats the names and results of runs as text for the terminal, the web UI and notifications. */
import { omissionLines } from '../core/omissions.ts'
import type { WorkflowType } from '../contract/inputs.ts'
import type {
  BackupResult,
  CopyBackResult,
  RecoveryReport,
  RestoreReport,
  TableBack,
  VerificationResult,
  WorkflowResults,
} from '../contract/results.ts'
import { copyBackCommand } from '../core/commands.ts'
import { quoted } from '../core/shell.ts'
import { bytes, plural, span } from '../core/readable.ts'
import { failbackLines, failoverLines, standbyLines } from './outcome-failover.ts'

type Lines<T extends WorkflowType> = (result: WorkflowResults[T]) => (string | undefined)[]

const LINES: { [T in WorkflowType]?: Lines<T> } = {
  backup: (result) => backupLines(result),
  verifyRestore: (result) => verificationLines(result),
  restore: (result) => restoreLines(result),
  pointInTimeRecovery: (result) => recoveredLines(result),
  copyBack: (result) => [...copiedLines(result), discardLine(result)],
  failover: (result) => failoverLines(result),
  failback: (result) => failbackLines(result),
  rebuildStandby: (result) => standbyLines(result),
}

/** Formats the result of a run. Returns an empty list if the result is undefined or the workflow type has no formatter. */
export function outcomeLines(type: string, result: unknown): string[] {
  const lines = LINES[type as WorkflowType] as ((result: unknown) => (string | undefined)[]) | undefined
  return result === undefined || !lines ? [] : lines(result).filter((line) => line !== undefined)
}

function backupLines({
  id,
  storedBytes,
  seconds,
  warnings,
  omissions,
  notes = [],
  proof,
  copies = [],
}: BackupResult): (string | undefined)[] {
  return [
    `Recovery point ${id}: ${bytes(storedBytes)} stored in ${span(seconds)}`,
    proof && `Verification ${proof.ok ? 'passed' : 'FAILED'}`,
    copies.length > 0 ? `Copied to ${copies.join(', ')}` : undefined,
    ...warnings.map((warning) => `Warning: ${warning}`),
    ...omissionLines(omissions),
    ...notes.map((note) => `Note: ${note}`),
  ]
}

function verificationLines({ id, passed, assertions, seconds, failures, notes = [], warnings = [] }: VerificationResult): string[] {
  return [
    `${id} was restored and compared: ${passed} of ${assertions} checks passed, in ${span(seconds)}`,
    ...failures.map((failure) => `FAILED ${failure}`),
    ...notes.map((note) => `Note: ${note}`),
    ...warnings.map((warning) => `Warning: ${warning}`),
  ]
}

/** Formats the report of a restore. Undefined entries are skipped on output. */
export function restoreLines(result: RestoreReport): (string | undefined)[] {
  const { source, id, target, repository, warnings = [], host, connection, connect, safetyBackup, notes = [], instance } = result
  const isLive = target === 'live'
  return [
    `restored ${id} ${repository ? `from ${repository} ` : ''}${isLive ? 'in place' : 'to a new instance'}`,
    ...warnings.map((warning) => `warning: ${warning}`),
    connection && `connect${onHost(host)}: ${connect ?? `psql ${quoted(connection)}`}`,
    ...tableLines(result),
    safetyBackup && `safety backup ${safetyBackup}`,
    ...notes,
    !isLive && instance ? discardLine({ source, instance }) : undefined,
  ]
}

/** Suggests a single copy-back command for all tables, so that they are copied in one transaction. */
function tableLines({ source, instance, tables = [] }: Pick<RestoreReport, 'source' | 'instance' | 'tables'>): string[] {
  if (tables.length === 0) return []
  const asked = askedTables(tables)
  return [
    ...tables.flatMap(({ name, rows, changes = [] }) => [`${name}: ${plural(rows, 'row')}`, ...changes.map((change) => `  ${change}`)]),
    `to copy back: ${copyBackCommand(source, instance, asked.length > 0 ? asked : ['NAME'])}`,
  ]
}

/** Returns the names of the restored tables that have a copy-back preview. */
export const askedTables = (tables: readonly TableBack[] = []): string[] =>
  tables.filter(({ changes }) => changes?.length).map(({ name }) => name)

/** Formats the result of a copy-back. */
export const copiedLines = ({ tables, warnings }: CopyBackResult): string[] => [
  ...tables.map(({ way, target, rows }) =>
    way === 'merge' ? `inserted ${plural(rows, 'missing row')} into ${target}` : `created ${target} with ${plural(rows, 'row')}`,
  ),
  ...warnings.map((warning) => `warning: ${warning}`),
]

/** Returns the hint for removing a restored instance. */
export const discardLine = ({ source, instance }: { source: string; instance: string }): string =>
  `to remove the restored instance: holdfast discard ${source} ${instance}`

/** Returns ` on <host>`, or an empty string. Restored instances listen only on a Unix socket, so the user needs the host name. */
export const onHost = (host: string | undefined) => (host === undefined ? '' : ` on ${host}`)

/** Formats the report of a point-in-time recovery. */
export function recoveredLines(recovered: RecoveryReport): string[] {
  const { source, base, repository, stoppedAt, seconds, connection, notes = [], warnings = [], instance, host } = recovered
  return [
    `recovered from ${base} ${repository ? `in ${repository} ` : ''}to ${placeOf(stoppedAt)} in ${seconds.toFixed(1)} s`,
    `connect${onHost(host)}: psql ${quoted(connection)}`,
    ...tableLines(recovered),
    ...notes,
    ...warnings.map((warning) => `warning: ${warning}`),
    discardLine({ source, instance }),
  ]
}

const placeOf = ({ time = '', lsn = '', sequence }: RecoveryReport['stoppedAt']) =>
  sequence === undefined ? `${time} ${lsn}` : `event ${sequence}`
