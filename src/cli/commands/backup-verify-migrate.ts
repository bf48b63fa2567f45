/** Implements the commands that create and test recovery points: `backup`, `verify` and `migrate`. */
import type { OptionValues } from 'commander'
import { getSourceConfig } from '../../config/lookup.ts'
import { VERIFICATION_DEPTHS } from '../../contract/queues-and-roles.ts'
import type { BackupSetResult, MigrationResult, VerificationResult, WorkflowResult } from '../../contract/results.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { formatTruncatedList, plural } from '../../core/format.ts'
import type { PointSummary, VerificationDepth } from '../../core/records/schemas.ts'
import { isRestoreDepth } from '../../core/points/verification-depths.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import { getDepthRank } from '../../core/points/verification-failures.ts'
import { formatConnectCommand } from '../../core/shell.ts'
import { findArchiveClass } from '../../core/retention/storage-classes.ts'
import { validateWorkflowInput } from '../../temporal/runs/control.ts'
import { type Failure, toFailure } from '../../temporal/runs/convert-failure.ts'
import { formatDiscardHint, formatWarnings, formatWorkflowResult } from '../../results/format-result.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import {
  AS_OF_OPTION,
  byOption,
  collectRepeated,
  type CommandContext,
  DETACH_OPTION,
  Detached,
  loadCommandConfig,
  RETRIEVE_OPTION,
  withServices,
  REASON_OPTION,
} from '../context.ts'
import { runAndPrint, runWorkflow } from '../follow.ts'

const DEPTHS = VERIFICATION_DEPTHS.join(', ')

/** Registers `backup`, `verify` and `migrate`. */
export function addBackupCommands(program: CliCommand): void {
  const backup = program.command('backup [source]')
  backup
    .description('create a recovery point of a source')
    .option('--all', 'back up every source, one after another, and continue after a failure', false)
    .option('--set <name>', 'back up all sources of this set at the same time')
    .option('-k, --kind <kind>', 'kind of backup, such as full, incremental or pre_migration', 'manual')
    .option('-t, --tag <tag>', 'add a tag; repeatable', collectRepeated)
    .option('-d, --description <text>', 'description of the recovery point')
    .option('--schema-version <version>', "record the version of the application's schema")
    .option('--verify <depth>', `verify the new recovery point: ${DEPTHS}`)
    .option('--repository <name>', 'store the backup only in this repository of the source')
    .option(...REASON_OPTION)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .handle(async (context, values) => {
      const { set, source, detach, requestedBy, reason } = values
      if (set === undefined) return runBackup(context, values)
      if (source) backup.error('--set cannot be combined with a source')
      backup.checkOptions('a set', ['--set', '--detach', '--by', '--reason'])
      await runAndPrint(context, 'backupSet', { set, requestedBy, reason }, { detach, format: formatBackupSetResult })
      return EXIT.ok
    })
  program
    .command('verify <source> [recovery-point]')
    .description('test a recovery point by restoring it: an ID, "random", or by default the newest')
    .option('--depth <depth>', `one of ${DEPTHS}; only the last two restore it`, 'full')
    .option('--unverified', 'verify every unverified recovery point, and continue after a failure', false)
    .option('--keep', 'leave the restored instance running', false)
    .option('--repository <name>', 'verify the replica in this repository')
    .option(...AS_OF_OPTION)
    .option(...RETRIEVE_OPTION)
    .option(...REASON_OPTION)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .handle(runVerify)
  program
    .command('migrate <source>')
    .description('back up, migrate the schema and check it; restore the backup on failure')
    .requiredOption('--to <schemaVersion>', 'schema version to migrate to')
    .option('--run <name>', 'migration to run, if the source has several')
    .option('--from <schemaVersion>', 'record the schema version before the migration')
    .option('-d, --description <text>', 'description of the recovery point')
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .handle(async (context, { source, to, run, detach, ...rest }) => {
      const input = { source, schemaVersion: to, run: run ?? (await selectOnlyMigration(context, source)), ...rest }
      await runAndPrint(context, 'migrate', input, {
        detach,
        format: (result) => formatMigrationResult(source, to, result),
      })
    })
}

async function runBackup(
  context: CommandContext,
  { all, detach, tag: tags, ...options }: OptionValues,
): Promise<number> {
  const input = { ...options, tags }
  if (all === (options['source'] !== undefined))
    throw errors.inputInvalid(
      all ? '--all cannot be combined with a source' : "missing required argument 'source', or --all",
      {
        next: 'holdfast backup --help',
      },
    )
  if (!all) return runAndPrint(context, 'backup', input, { detach }).then(() => EXIT.ok)
  if (detach)
    throw errors.inputInvalid('--all cannot be combined with --detach, because it starts one backup after another', {
      object: '--detach',
      next: 'leave --detach out, or define a set in holdfast.yaml and back up that',
    })
  return backUpAllSources(context, input)
}

/**
 * Backs up every source that does not await its recovery, and returns the exit code of the first failure. Stops if Temporal is unreachable or the user
 * presses Ctrl-C.
 */
async function backUpAllSources(context: CommandContext, options: OptionValues): Promise<number> {
  const config = await loadCommandConfig(context)
  const { isDropped, requireInventories } = await import('../../config/discovery/server-sources.ts')
  requireInventories(config)
  const all = Object.keys(config.sources).filter((source) => !isDropped(config, source))
  if (all.length === 0)
    throw errors.notFound('The configuration has no source', { next: 'add one to sources in holdfast.yaml' })
  validateWorkflowInput('backup', { ...options, source: all[0] })

  // The backup of a source without its data would become its newest recovery point.
  const waiting = all.filter((source) => config.sources[source]?.awaitingRecovery)
  const sources = all.filter((source) => !waiting.includes(source))
  const backups: WorkflowResult<'backup'>[] = []
  const failed: (Failure & { source: string })[] = []
  for (const source of sources) {
    try {
      // Wait for the source, because `holdfast up` may still be taking its first backup.
      backups.push(await runWorkflow(context, 'backup', { ...options, source, wait: true }))
    } catch (error) {
      const failure = toFailure(error)
      if (error instanceof Detached || failure.code === 'TEMPORAL_UNREACHABLE') throw error
      failed.push({ ...failure, source })
    }
  }
  const degraded = backups.filter(({ outcome }) => outcome === 'degraded').map(({ source }) => source)
  const remark = degraded.length > 0 ? `; degraded: ${formatTruncatedList(degraded, ', ')}` : ''
  context.output.result({ backups, failed, ...(waiting.length > 0 && { waiting }) }, [
    ...backups.flatMap((backup) => [
      `${backup.source}:`,
      ...formatWorkflowResult('backup', backup).map((line) => line && `  ${line}`),
    ]),
    ...failed.flatMap(({ source, code, message, next }) => [
      `${source}: FAILED: ${code}: ${message}`,
      `  next: ${next}`,
    ]),
    ...waiting.map((source) => `${source}: not backed up until you remove awaitingRecovery from its configuration`),
    `Backed up ${backups.length} of ${plural(all.length, 'source')}${remark}`,
  ])
  return failed[0]?.exitCode ?? (waiting.length > 0 ? EXIT.degraded : EXIT.ok)
}

function formatBackupSetResult({ id, members, warnings }: BackupSetResult): string[] {
  return [
    id,
    ...members.map(({ source, id: point, problem }) => `  ${source}  ${point ?? `FAILED ${problem}`}`),
    ...formatWarnings(warnings),
  ]
}

async function selectOnlyMigration(context: CommandContext, source: string): Promise<string> {
  const { sources } = await loadCommandConfig(context)
  const names = Object.keys(sources[source]?.migrations ?? {})
  if (names[0] !== undefined && names.length === 1) return names[0]
  throw errors.inputInvalid(
    `${source} has ${names.length === 0 ? 'no migration' : `the migrations ${names.join(', ')}`}`,
    {
      object: source,
      next:
        names.length === 0
          ? `add one to sources.${source}.migrations in holdfast.yaml`
          : `choose one: --run ${names[0]}`,
    },
  )
}

function formatMigrationResult(source: string, schemaVersion: string, result: MigrationResult): string[] {
  const { run, recoveryPoint, verification, output, seconds, warnings } = result
  const verificationNote = verification
    ? `, verification (${verification.depth}) ${verification.ok ? 'passed' : 'FAILED'}`
    : ''
  return [
    `${source} was migrated to ${schemaVersion} by ${run} in ${seconds.toFixed(1)} s`,
    ...(output ? output.split('\n').map((line) => `  ${line}`) : []),
    `pre-migration backup: ${recoveryPoint}${verificationNote}`,
    ...formatWarnings(warnings),
  ]
}

async function runVerify(context: CommandContext, { unverified, detach, ...input }: OptionValues): Promise<number> {
  const { source } = input
  if (!unverified) {
    const result = await runAndPrint(context, 'verifyRestore', input, {
      detach,
      format: (result) => formatVerification(source, result),
    })
    return result?.ok === false ? EXIT.integrity : EXIT.ok
  }
  if (input['recoveryPoint'] !== undefined || input['keep'] || detach)
    throw errors.inputInvalid('--unverified cannot be combined with a recovery point, --keep or --detach', {
      object: source,
      next: `holdfast verify ${source} --unverified`,
    })
  validateWorkflowInput('verifyRestore', input)
  const verifyPoint = (recoveryPoint: string) => runWorkflow(context, 'verifyRestore', { ...input, recoveryPoint })
  return verifyUnverifiedPoints(context, input as BulkVerifyOptions, verifyPoint)
}

function formatVerification(source: string, result: VerificationResult): string[] {
  const { connection, instance } = result
  const lines = formatWorkflowResult('verifyRestore', result)
  if (!connection || !instance) return lines
  return [
    ...lines,
    `The restored instance is running: ${formatConnectCommand({ connection })}`,
    formatDiscardHint({ source, instance }),
  ]
}

interface BulkVerifyOptions {
  source: string
  depth: string
  /** The repository that holds the backups to verify. Defaults to the repository that the source is backed up to. */
  repository?: string
  /** If true, also retrieves and verifies recovery points in an archive storage class, waiting for each retrieval. */
  retrieve: boolean
}
type VerifiedPoint = Pick<VerificationResult, 'id' | 'passed' | 'checks' | 'warnings'>

/**
 * Verifies every unverified recovery point of a source, newest first, and returns the exit code. Continues after a
 * failed verification. Stops if Temporal is unreachable or the user presses Ctrl-C.
 */
export async function verifyUnverifiedPoints(
  context: CommandContext,
  options: BulkVerifyOptions,
  verifyPoint: (id: string) => Promise<VerifiedPoint>,
): Promise<number> {
  const { source, depth } = options
  const { points, problems } = await listPointsToVerify(context, options)
  const unverified = points.filter((point) => !isVerifiedAtDepth(point, depth as VerificationDepth)).sort(newestFirst)
  const skipsArchived = !options.retrieve && depth !== 'list'
  const archived = unverified
    .filter((point) => skipsArchived && findArchiveClass(point, points) !== undefined)
    .map(({ id }) => id)
  const verified: VerifiedPoint[] = []
  const failed: { id: string; code: string; message: string; next: string }[] = []
  let exitCode: number = EXIT.ok
  for (const { id } of unverified) {
    if (archived.includes(id)) continue
    try {
      verified.push(await verifyPoint(id))
    } catch (error) {
      const { code, message, next, exitCode: pointExitCode } = toFailure(error)
      if (error instanceof Detached || code === 'TEMPORAL_UNREACHABLE') throw error
      failed.push({ id, code, message, next })
      // A failed verification takes precedence over a verification that could not run.
      exitCode = [exitCode, pointExitCode].includes(EXIT.integrity) ? EXIT.integrity : exitCode || pointExitCode
    }
  }
  // Loaded here, so that `holdfast backup` starts without the status code.
  const { formatUntrustedRecords } = await import('../format-status.ts')
  context.output.result({ source, depth, points: points.length, verified, failed, archived, problems }, [
    ...verified.flatMap(({ id, passed, checks, warnings = [] }) => [
      `${id}: ${passed} of ${checks} checks passed (${depth})`,
      ...formatWarnings(warnings).map((line) => `  ${line}`),
    ]),
    ...failed.map(({ id, code, message }) => `FAILED ${id}: ${code}: ${message}`),
    ...archived.map((id) => `Skipped ${id}: it is in an archive storage class. To retrieve it, add --retrieve`),
    ...formatUntrustedRecords(problems),
    `${source}: ${points.length} recovery points; ${points.length - unverified.length} were verified before, ${verified.length} now, ${failed.length} failed`,
  ])
  return exitCode || (archived.length + problems.length > 0 ? EXIT.degraded : EXIT.ok)
}

function listPointsToVerify(context: CommandContext, { source, repository }: BulkVerifyOptions) {
  return withServices(context, async (services, config) => {
    // Loaded here, so that `holdfast backup` starts without the repository code.
    const { includeIfRetired } = await import('../../config/discovery/retired-sources.ts')
    getSourceConfig(await includeIfRetired(services, config, source), source)
    const { listRecoveryPoints } = await import('../../history/list-points.ts')
    if (repository === undefined) return listRecoveryPoints(services, config, source)
    return (await services.catalog(repository)).scan(source)
  })
}

/**
 * Returns true if a backup has passed a verification that is at least as thorough as `depth`. The depths are, in
 * ascending order, `list`, `read`, `restore` and `full`. As an exception, a passed `restore` verification also
 * satisfies `full`.
 */
const isVerifiedAtDepth = ({ verified, verification }: PointSummary, depth: VerificationDepth): boolean =>
  isRestoreDepth(depth) ? verified : verification?.ok === true && getDepthRank(verification) >= getDepthRank({ depth })
