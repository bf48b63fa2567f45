/** import: backups from before Holdfast become recovery points. */
import type { Command } from 'commander'
import type { ImportResult } from '../../contract/results.ts'
import { byOption, type CommandContext, DETACH_OPTION } from '../context.ts'
import { formatBytes } from '../../core/readable.ts'
import type { ActionWrapper } from '../program.ts'
import { runWorkflow } from '../run-workflow.ts'

interface ImportCommandOptions {
  dryRun: boolean
  by: string
  detach: boolean
}

/** Registers `import`, which turns backups taken before Holdfast into recovery points. */
export function addImportCommand(program: Command, action: ActionWrapper): void {
  program
    .command('import <source> [from...]')
    .description('import backups that were taken before Holdfast; the originals stay')
    .option('--dry-run', 'show what would be imported, and change nothing', false)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .action(action(runImport))
}

async function runImport(
  context: CommandContext,
  source: string,
  from: string[],
  { dryRun, by, detach }: ImportCommandOptions,
): Promise<void> {
  const { workflowId, result } = await runWorkflow(context, 'adopt', { source, from, dryRun, requestedBy: by }, { detach })
  context.output.result(result ?? { workflowId }, result ? formatImportResult(result) : [workflowId])
}

function formatImportResult({ source, dryRun, adopted, already, more, left, leftCount }: ImportResult): string[] {
  return [
    `${source}: ${adopted.length} ${dryRun ? 'would be imported' : 'imported'}, ${already} imported before, ${leftCount} skipped`,
    ...adopted.flatMap(({ id, from, kind, createdAt, sizeBytes, warnings }) => [
      `  ${id ?? `${kind} of ${createdAt}`}  ${formatBytes(sizeBytes)}  ${from}`,
      ...warnings.map((warning) => `    ${warning}`),
    ]),
    ...left.map(({ from, why, broken }) => `  ${broken ? 'BROKEN ' : 'skipped'} ${from}  ${why}`),
    ...(leftCount > left.length ? [`  skipped ${leftCount - left.length} more`] : []),
    ...(more > 0 ? [`${more} more are left: run the command again to import them`] : []),
    ...(adopted.length > 0 && !dryRun
      ? [`To verify them: holdfast verify ${source} --unverified. To see which ones retention keeps: holdfast prune ${source} --dry-run`]
      : []),
  ]
}
