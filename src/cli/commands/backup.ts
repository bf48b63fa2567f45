/** Implements the commands that run scheduled work on demand: `backup`, `verify`, `prune` and `copy`. */
import type { Command } from 'commander'
import { getSourceConfig } from '../../config/lookup.ts'
import type { BackupResult, ReplicationReport, PruneSummary, RetentionReport, VerificationResult } from '../../contract/results.ts'
import { VERIFICATION_DEPTHS } from '../../contract/constants.ts'
import { formatBytes, plural } from '../../core/format.ts'
import { errors, EXIT } from '../../core/errors.ts'
import type { LogPrunePlan } from '../../core/log-segments.ts'
import { omissionLines } from '../../core/omissions.ts'
import { getDepthRank, newestFirst } from '../../core/select-point.ts'
import type { PointSummary, VerificationDepth } from '../../core/records.ts'
import { doubleQuote } from '../../core/shell.ts'
import { findArchiveClass } from '../../core/storage-classes.ts'
import { failureOf } from '../../temporal/runs/failure.ts'
import { validateWorkflowInput } from '../../temporal/runs/control.ts'
import { listRecoveryPoints } from '../../status/points.ts'
import { collectRepeated, type CommandContext, DETACH_OPTION, RETRIEVE_OPTION, withServices } from '../context.ts'
import { Detached, runWorkflow } from '../follow.ts'
import type { ActionWrapper } from '../build-program.ts'

interface BackupCommandOptions {
  kind: string
  tag?: string[]
  description?: string
  schemaVersion?: string
  verify?: string
  detach: boolean
}
interface VerifyCommandOptions {
  depth: string
  unverified: boolean
  repository?: string
  keep: boolean
  retrieve: boolean
  detach: boolean
}

const DEPTHS = VERIFICATION_DEPTHS.join(', ')

/** Registers `backup`, `verify` and `prune`. */
export function addBackupCommands(program: Command, action: ActionWrapper): void {
  program
    .command('backup <source>')
    .description('back up a source: create a recovery point')
    .option('-k, --kind <kind>', 'set the kind, like full, incremental or pre_migration', 'manual')
    .option('-t, --tag <tag>', 'add a tag to find it by; repeatable', collectRepeated)
    .option('-d, --description <text>', 'say what it is for')
    .option('--schema-version <version>', "record the version of the application's schema")
    .option('--verify <depth>', `verify it right away: ${DEPTHS}`)
    .option(...DETACH_OPTION)
    .action(action(runBackup))
  program
    .command('verify <source> [point]')
    .description('verify a recovery point (the newest, or "random") by restoring it')
    .option('--depth <depth>', `choose ${DEPTHS}; the last two restore it`, 'full')
    .option('--unverified', 'verify every unverified recovery point; continue after a failure', false)
    .option('--keep', 'leave the restored instance running', false)
    .option('--repository <name>', 'verify the replica in this repository')
    .option(...RETRIEVE_OPTION)
    .option(...DETACH_OPTION)
    .action(action(runVerify))
  program
    .command('prune [source]')
    .description('apply the retention rules')
    .option('--dry-run', 'show what would be deleted', false)
    .option('--repository <name>', 'prune the replicas in this repository by its own rules')
    .action(
      action(async (context, source: string | undefined, o: { dryRun: boolean; repository?: string }) => {
        const { result } = await runWorkflow(context, 'retention', { source, ...o })
        context.output.result(
          result,
          (result ?? []).flatMap((one) => formatRetentionReport(one, o.dryRun)),
        )
      }),
    )
}

async function runBackup(context: CommandContext, source: string, o: BackupCommandOptions): Promise<void> {
  const { kind, tag: tags, description, schemaVersion, verify, detach } = o
  const input = { source, kind, tags, description, schemaVersion, verify }
  const { workflowId, result } = await runWorkflow(context, 'backup', input, { detach })
  context.output.result(result ?? { workflowId }, result ? formatBackupResult(result) : [workflowId])
}

async function runVerify(context: CommandContext, source: string, point: string | undefined, o: VerifyCommandOptions): Promise<number> {
  if (o.unverified) return runVerifyUnverified(context, source, point, o)
  const input = { source, recoveryPoint: point, depth: o.depth, keep: o.keep, repository: o.repository, retrieve: o.retrieve }
  const { workflowId, result } = await runWorkflow(context, 'verifyRestore', input, { detach: o.detach })
  context.output.result(result ?? { workflowId }, result ? formatVerificationResult(source, result) : [workflowId])
  return result?.ok === false ? EXIT.integrity : EXIT.ok
}

async function runVerifyUnverified(
  context: CommandContext,
  source: string,
  point: string | undefined,
  o: VerifyCommandOptions,
): Promise<number> {
  if (point !== undefined || o.keep || o.detach)
    throw errors.inputInvalid('--unverified cannot be combined with a recovery point, --keep or --detach', {
      object: source,
      next: `holdfast verify ${source} --unverified`,
    })
  const { depth, repository, retrieve } = o
  validateWorkflowInput('verifyRestore', { source, depth })
  return verifyUnverifiedPoints(context, { source, depth, repository, retrieve }, async (recoveryPoint) => {
    const { result } = await runWorkflow(context, 'verifyRestore', { source, recoveryPoint, depth, repository, retrieve })
    return result as VerificationResult
  })
}

function formatBackupResult({
  id,
  storedBytes,
  seconds,
  warnings,
  omissions,
  notes = [],
  verification,
  replicas = [],
  pruned,
}: BackupResult): (string | undefined)[] {
  return [
    `Recovery point ${id}: ${formatBytes(storedBytes)} in ${seconds.toFixed(1)} s`,
    ...warnings.map((warning) => `warning: ${warning}`),
    ...omissionLines(omissions),
    ...notes.map((note) => `note: ${note}`),
    verification && `Verification (${verification.depth}): ${verification.ok ? 'passed' : 'FAILED'}`,
    replicas.length > 0 ? `Copied to ${replicas.join(', ')}` : undefined,
    ...formatPruned(pruned),
  ]
}

function formatVerificationResult(source: string, result: VerificationResult): string[] {
  const { id, depth, passed, checks, seconds, failures = [], notes = [], warnings = [], kept, instance } = result
  return [
    `${id}${result.repository ? ` in ${result.repository}` : ''}: ${passed} of ${checks} checks passed in ${seconds.toFixed(1)} s (${depth})`,
    ...failures.map((failure) => `FAILED ${failure}`),
    ...notes.map((note) => `note: ${note}`),
    ...warnings.map((warning) => `warning: ${warning}`),
    ...(kept && instance
      ? [`The restored instance is running: psql ${doubleQuote(kept)}`, `To remove it: holdfast discard ${source} ${instance}`]
      : []),
  ]
}

/** Registers `copy`, which replicates missing recovery points to the other repositories of a source. */
export function addCopyCommand(program: Command, action: ActionWrapper): void {
  program
    .command('copy <source>')
    .description('copy missing recovery points to the other repositories of a source')
    .option('--to <repository>', 'copy only to this repository')
    .option(...RETRIEVE_OPTION)
    .option(...DETACH_OPTION)
    .action(
      action(async (context, source: string, { to, retrieve, detach }: { to?: string; retrieve: boolean; detach: boolean }) => {
        const { workflowId, result } = await runWorkflow(context, 'replicate', { source, to, ...(retrieve && { retrieve }) }, { detach })
        context.output.result(result ?? { workflowId }, result ? formatReplicationReport(result) : [workflowId])
      }),
    )
}

function formatReplicationReport({ replicas, warnings }: ReplicationReport): string[] {
  return [
    ...replicas.flatMap(({ to, copied, bytes: sent, verified, skipped, unnamed = 0, logs = [], pruned }) => [
      `${to}: ${copied.length} copied, ${formatBytes(sent)}, ${verified} verified there`,
      ...copied.map((id) => `  copied ${id}`),
      ...logs.map(({ archive, segments, bytes: size }) => `  log    ${archive}: ${segments} segments, ${formatBytes(size)}`),
      ...skipped.map(({ id, why }) => `  skipped ${id}  ${why}`),
      ...(unnamed > 0 ? [`  skipped ${unnamed} more`] : []),
      ...formatPruned(pruned),
    ]),
    ...warnings.map((warning) => `warning: ${warning}`),
  ]
}

export function formatRetentionReport(report: RetentionReport, dryRun: boolean): string[] {
  return [
    `${report.source}${report.repository ? ` in ${report.repository}` : ''}: ${report.keep.length} kept, ${report.delete.length} ${dryRun ? 'would be deleted' : 'deleted'}`,
    ...(report.failed ?? []).map(
      (id) =>
        `  FAILED ${id}  its verification: nothing is deleted until a newer one passes: holdfast backup ${report.source} --verify full`,
    ),
    ...report.keep.map(({ id, reasons }) => `  keep   ${id}  ${reasons.join(', ')}`),
    ...report.delete.map(({ id, reason }) => `  delete ${id}  ${reason}`),
    ...report.locked.map((id) => `  locked ${id}`),
    ...report.held.map((id) => `  held   ${id}`),
    ...(report.needed ?? []).map(
      ({ id, by }) => `  needed ${id}  by ${by.join(', ')}, which Holdfast did not take. To delete one: pgbackrest expire --set=…`,
    ),
    ...(report.move ?? []).map(({ id, storageClass }) => `  ${dryRun ? 'move  ' : 'moved '} ${id}  to ${storageClass}`),
    ...(report.stay ?? []).map(({ id, why }) => `  stays  ${id}  not moved to the archive storage class: ${why}`),
    ...(report.moved ? formatMovedObjects(report.moved) : []),
    ...(report.archive ? [formatWalPruning(report.archive, dryRun)] : []),
    ...(report.logs ?? []).map((log) => formatLogPruning(log, dryRun)),
  ]
}

/** Returns one line per deleted recovery point, and one for deleted WAL or log segments. */
function formatPruned(pruned: readonly PruneSummary[] = []): string[] {
  return pruned.flatMap(({ repository, recoveryPoints, segments }) => {
    const place = repository === undefined ? '' : ` in ${repository}`
    const lines = recoveryPoints.map(({ id, reason }) => `Pruned ${id}${place}: ${reason}`)
    return segments > 0 ? [...lines, `Pruned ${plural(segments, 'log segment')}${place}`] : lines
  })
}

function formatMovedObjects({ objects, bytes: size, locked, unlike }: NonNullable<RetentionReport['moved']>): string[] {
  const stay = locked > 0 ? `; ${locked} objects are moved when their lock ends` : ''
  const left = unlike
    ? [`  left   ${unlike.objects} objects that differ from what was stored; verify their recovery points: ${unlike.first}`]
    : []
  return [`  moved  ${objects} objects, ${formatBytes(size)}${stay}`, ...left]
}

function formatWalPruning({ segments, bytes: size, left }: NonNullable<RetentionReport['archive']>, dryRun: boolean): string {
  if (left !== undefined) return `  WAL    nothing deleted: ${left}`
  return `  WAL    ${segments} segments, ${formatBytes(size)}, ${dryRun ? 'would be deleted' : 'deleted'}`
}

function formatLogPruning(log: LogPrunePlan, dryRun: boolean): string {
  const { archive, keep, segments, bytes: size, first, last, needed, left, locked } = log
  if (left !== undefined) return `  log    ${archive}: nothing deleted: ${left}`
  const which = first && last ? `, ${first} to ${last}` : ''
  const stay = needed ? `; ${needed.segments} more are older than ${keep}, but ${needed.by} needs them` : ''
  const gone =
    locked === undefined
      ? `${dryRun ? 'would be deleted unless locked' : 'deleted'}${which}`
      : `LOCKED at ${locked}, so only older ones were deleted`
  return `  log    ${archive}: ${segments} segments, ${formatBytes(size)}, ${gone}${stay}`
}

interface BulkVerifyOptions {
  source: string
  depth: string
  /** If set, verifies the replicas in this repository. */
  repository?: string | undefined
  /** If true, also retrieves and verifies recovery points in an archive storage class, waiting for each retrieval. */
  retrieve: boolean
}
interface VerifiedPoint {
  id: string
  depth: string
  passed: number
  checks: number
  warnings?: string[]
}

/**
 * Verifies every unverified recovery point of a source, newest first, and returns the exit code. A failed verification does not stop the
 * others, but an unreachable Temporal server or Ctrl-C does.
 */
export async function verifyUnverifiedPoints(
  context: CommandContext,
  options: BulkVerifyOptions,
  verifyPoint: (id: string) => Promise<VerifiedPoint>,
): Promise<number> {
  const { source, depth } = options
  const { points, problems } = await listPointsToVerify(context, options)
  const unverified = points.filter((point) => !isVerifiedAtDepth(point, depth as VerificationDepth)).sort(newestFirst)
  const archived =
    options.retrieve || depth === 'list'
      ? []
      : unverified.filter((point) => findArchiveClass(point, points) !== undefined).map(({ id }) => id)
  const verified: VerifiedPoint[] = []
  const failed: { id: string; code: string; message: string; next: string }[] = []
  let exitCode: number = EXIT.ok
  for (const { id } of unverified) {
    if (archived.includes(id)) continue
    try {
      verified.push(await verifyPoint(id))
    } catch (error) {
      const { code, message, next, exitCode: pointExitCode } = failureOf(error)
      if (error instanceof Detached || code === 'TEMPORAL_UNREACHABLE') throw error
      failed.push({ id, code, message, next })
      // A failed verification takes precedence over a verification that could not run.
      exitCode = [exitCode, pointExitCode].includes(EXIT.integrity) ? EXIT.integrity : exitCode || pointExitCode
    }
  }
  context.output.result({ source, depth, points: points.length, verified, failed, archived, problems }, [
    ...verified.flatMap(({ id, passed, checks, warnings = [] }) => [
      `${id}: ${passed} of ${checks} checks passed (${depth})`,
      ...warnings.map((warning) => `  warning: ${warning}`),
    ]),
    ...failed.map(({ id, code, message }) => `FAILED ${id}: ${code}: ${message}`),
    ...archived.map((id) => `Skipped ${id}: it is in an archive storage class. To retrieve it, add --retrieve`),
    ...problems.map(({ key, code, message }) => `NOT TRUSTED ${key}: ${code}: ${message}`),
    `${source}: ${points.length} recovery points; ${points.length - unverified.length} were verified before, ${verified.length} now, ${failed.length} failed`,
  ])
  return exitCode || (archived.length + problems.length > 0 ? EXIT.degraded : EXIT.ok)
}

function listPointsToVerify(context: CommandContext, { source, repository }: BulkVerifyOptions) {
  return withServices(context, async (services, config) => {
    getSourceConfig(config, source)
    if (repository === undefined) return listRecoveryPoints(services, config, source)
    return (await services.catalog(repository)).survey(source)
  })
}

/**
 * Returns true if the recovery point passed a verification of at least this depth. The depths `restore` and `full` both require a verified
 * restore.
 */
const isVerifiedAtDepth = ({ verified, verification }: PointSummary, depth: VerificationDepth): boolean =>
  depth === 'restore' || depth === 'full' ? verified : verification?.ok === true && getDepthRank(verification) >= getDepthRank({ depth })
