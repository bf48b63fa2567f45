/** import: backups from before Holdfast become recovery points. */
import type { Command } from 'commander'
import type { AdoptResult } from '../../contract/results.ts'
import { byOption, type CommandContext, DETACH } from '../context.ts'
import { bytes } from '../../core/readable.ts'
import type { Action } from '../program.ts'
import { runWorkflow } from '../run-workflow.ts'

interface AdoptOptions {
  dryRun: boolean
  by: string
  detach: boolean
}

/** Registers `import`, which turns backups taken before Holdfast into recovery points. */
export function addAdoptCommand(program: Command, action: Action): void {
  program
    .command('import <source> [from...]')
    .description('import backups that were taken before Holdfast; the originals stay')
    .option('--dry-run', 'show what would be imported, and change nothing', false)
    .addOption(byOption())
    .option(...DETACH)
    .action(action(adopt))
}

async function adopt(context: CommandContext, source: string, from: string[], { dryRun, by, detach }: AdoptOptions): Promise<void> {
  const { workflowId, result } = await runWorkflow(context, 'adopt', { source, from, dryRun, requestedBy: by }, { detach })
  context.output.result(result ?? { workflowId }, result ? doneLines(result) : [workflowId])
}

function doneLines({ source, dryRun, adopted, already, more, left, leftCount }: AdoptResult): string[] {
  return [
    `${source}: ${adopted.length} ${dryRun ? 'would be imported' : 'imported'}, ${already} imported before, ${leftCount} skipped`,
    ...adopted.flatMap(({ id, from, kind, createdAt, sizeBytes, warnings }) => [
      `  ${id ?? `${kind} of ${createdAt}`}  ${bytes(sizeBytes)}  ${from}`,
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
