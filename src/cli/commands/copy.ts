/** copy: what the schedules do for other repositories, by hand. */
import type { Command } from 'commander'
import type { CopyReport } from '../../contract/results.ts'
import { bytes } from '../../core/readable.ts'
import { DETACH, RETRIEVE } from '../context.ts'
import type { Action } from '../program.ts'
import { prunedLines } from '../retention-report.ts'
import { runWorkflow } from '../run-workflow.ts'

/** Registers `copy`, which replicates missing recovery points to the other repositories of a source. */
export function addCopyCommand(program: Command, action: Action): void {
  program
    .command('copy <source>')
    .description('copy missing recovery points to the other repositories of a source')
    .option('--to <repository>', 'copy only to this repository')
    .option(...RETRIEVE)
    .option(...DETACH)
    .action(
      action(async (context, source: string, { to, retrieve: thaw, detach }: { to?: string; retrieve: boolean; detach: boolean }) => {
        const { workflowId, result } = await runWorkflow(context, 'copyPoints', { source, to, ...(thaw && { thaw }) }, { detach })
        context.output.result(result ?? { workflowId }, result ? lines(result) : [workflowId])
      }),
    )
}

function lines({ copies, warnings }: CopyReport): string[] {
  return [
    ...copies.flatMap(({ to, copied, bytes: sent, proved, passedOver, unnamed = 0, logs = [], pruned }) => [
      `${to}: ${copied.length} copied, ${bytes(sent)}, ${proved} verified there`,
      ...copied.map((id) => `  copied ${id}`),
      ...logs.map(({ archive, segments, bytes: size }) => `  log    ${archive}: ${segments} segments, ${bytes(size)}`),
      ...passedOver.map(({ id, why }) => `  skipped ${id}  ${why}`),
      ...(unnamed > 0 ? [`  skipped ${unnamed} more`] : []),
      ...prunedLines(pruned),
    ]),
    ...warnings.map((warning) => `warning: ${warning}`),
  ]
}
