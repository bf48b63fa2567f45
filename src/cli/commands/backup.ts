/** Implements the commands that run scheduled work on demand: `backup`, `verify`, `prune` and `copy`. */
import type { Command } from 'commander'
import { omissionLines } from '../../core/omissions.ts'
import type { BackupResult, VerificationResult } from '../../contract/results.ts'
import { VERIFICATION_DEPTHS } from '../../contract/vocabulary.ts'
import { EXIT, HoldfastError } from '../../core/errors.ts'
import { collectRepeated, type CommandContext, DETACH_OPTION, RETRIEVE_OPTION } from '../context.ts'
import { formatBytes } from '../../core/readable.ts'
import { doubleQuote } from '../../core/shell.ts'
import type { ActionWrapper } from '../program.ts'
import { formatPruned, formatRetentionReport } from '../retention-report.ts'
import { validateWorkflowInput } from '../../runs/start.ts'
import { runWorkflow } from '../run-workflow.ts'
import { verifyUnverifiedPoints } from '../verify-unproved.ts'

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
  const input = { source, recoveryPoint: point, depth: o.depth, keep: o.keep, repository: o.repository, thaw: o.retrieve }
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
    throw new HoldfastError('INPUT_INVALID', '--unverified cannot be combined with a recovery point, --keep or --detach', {
      object: source,
      next: `holdfast verify ${source} --unverified`,
    })
  const { depth, repository, retrieve: thaw } = o
  validateWorkflowInput('verifyRestore', { source, depth })
  return verifyUnverifiedPoints(context, { source, depth, repository, thaw }, async (recoveryPoint) => {
    const { result } = await runWorkflow(context, 'verifyRestore', { source, recoveryPoint, depth, repository, thaw })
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
  proof,
  copies = [],
  pruned,
}: BackupResult): (string | undefined)[] {
  return [
    `Recovery point ${id}: ${formatBytes(storedBytes)} in ${seconds.toFixed(1)} s`,
    ...warnings.map((warning) => `warning: ${warning}`),
    ...omissionLines(omissions),
    ...notes.map((note) => `note: ${note}`),
    proof && `Verification (${proof.depth}): ${proof.ok ? 'passed' : 'FAILED'}`,
    copies.length > 0 ? `Copied to ${copies.join(', ')}` : undefined,
    ...formatPruned(pruned),
  ]
}

function formatVerificationResult(source: string, result: VerificationResult): string[] {
  const { id, depth, passed, assertions, seconds, failures = [], notes = [], warnings = [], kept, instance } = result
  return [
    `${id}${result.repository ? ` in ${result.repository}` : ''}: ${passed} of ${assertions} checks passed in ${seconds.toFixed(1)} s (${depth})`,
    ...failures.map((failure) => `FAILED ${failure}`),
    ...notes.map((note) => `note: ${note}`),
    ...warnings.map((warning) => `warning: ${warning}`),
    ...(kept && instance
      ? [`The restored instance is running: psql ${doubleQuote(kept)}`, `To remove it: holdfast discard ${source} ${instance}`]
      : []),
  ]
}
