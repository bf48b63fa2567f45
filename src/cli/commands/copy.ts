/** copy: what the schedules do for other repositories, by hand. */
import type { Command } from 'commander'
import type { CopyReport } from '../../contract/results.ts'
import { formatBytes } from '../../core/readable.ts'
import { DETACH_OPTION, RETRIEVE_OPTION } from '../context.ts'
import type { ActionWrapper } from '../program.ts'
import { formatPruned } from '../retention-report.ts'
import { runWorkflow } from '../run-workflow.ts'

/** Registers `copy`, which replicates missing recovery points to the other repositories of a source. */
export function addCopyCommand(program: Command, action: ActionWrapper): void {
  program
    .command('copy <source>')
    .description('copy missing recovery points to the other repositories of a source')
    .option('--to <repository>', 'copy only to this repository')
    .option(...RETRIEVE_OPTION)
    .option(...DETACH_OPTION)
    .action(
      action(async (context, source: string, { to, retrieve: thaw, detach }: { to?: string; retrieve: boolean; detach: boolean }) => {
        const { workflowId, result } = await runWorkflow(context, 'copyPoints', { source, to, ...(thaw && { thaw }) }, { detach })
        context.output.result(result ?? { workflowId }, result ? formatCopyReport(result) : [workflowId])
      }),
    )
}

function formatCopyReport({ copies, warnings }: CopyReport): string[] {
  return [
    ...copies.flatMap(({ to, copied, bytes: sent, proved, passedOver, unnamed = 0, logs = [], pruned }) => [
      `${to}: ${copied.length} copied, ${formatBytes(sent)}, ${proved} verified there`,
      ...copied.map((id) => `  copied ${id}`),
      ...logs.map(({ archive, segments, bytes: size }) => `  log    ${archive}: ${segments} segments, ${formatBytes(size)}`),
      ...passedOver.map(({ id, why }) => `  skipped ${id}  ${why}`),
      ...(unnamed > 0 ? [`  skipped ${unnamed} more`] : []),
      ...formatPruned(pruned),
    ]),
    ...warnings.map((warning) => `warning: ${warning}`),
  ]
}
