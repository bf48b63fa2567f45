/** restore --table and copy-back: bringing single tables back. */
import type { Command } from 'commander'
import { HoldfastError } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { formatCopyBackResult, formatDiscardHint, formatWorkflowResult } from '../../runs/outcome.ts'
import { collectRepeated, byOption, type CommandContext } from '../context.ts'
import type { ActionWrapper } from '../program.ts'
import { runWorkflow } from '../run-workflow.ts'

interface TableOptions {
  table: string[]
  into?: string
  by: string
}

export function addCopyBackCommand(program: Command, action: ActionWrapper): void {
  program
    .command('copy-back <source> <instance>')
    .description('copy dropped tables or missing rows from a restored instance')
    .requiredOption('--table <name>', 'copy this table into the live database; repeatable', collectRepeated)
    .option('--into <name>', 'create a table of this name with all rows; leave the live one alone')
    .option('--no-triggers', 'fire no triggers and check no foreign keys; needs a superuser')
    .addOption(byOption())
    .action(
      action(async (context, source: string, instance: string, { table, into, triggers, by }: TableOptions & { triggers: boolean }) => {
        const { result } = await runWorkflow(context, 'copyBack', { source, instance, tables: table, into, triggers, requestedBy: by })
        context.output.result(result, formatWorkflowResult('copyBack', result))
      }),
    )
}

/**
 * Restores tables to a new instance and shows what a copy-back would change. With `into`, it also copies the rows to that new table, which
 * leaves existing data untouched, and discards the instance.
 */
export async function restoreTables(
  context: CommandContext,
  source: string,
  point: string | undefined,
  {
    table: tables,
    into,
    by: requestedBy,
    time,
    timeline,
    repository,
  }: TableOptions & { time?: string; timeline?: number; repository?: string },
): Promise<void> {
  if (time !== undefined && point !== undefined)
    throw new HoldfastError('INPUT_INVALID', '--time cannot be combined with a recovery point', {
      object: point,
      next: `leave ${point} out`,
    })
  if (into !== undefined && tables.length > 1)
    throw new HoldfastError('INPUT_INVALID', '--into takes the rows of one table only', { object: '--into', next: 'name one --table' })
  const type = time === undefined ? 'restore' : 'pointInTimeRecovery'
  const moment = time === undefined ? { recoveryPoint: point ?? 'latest', requestedBy } : { target: { time, timeline } }
  const { result: restored } = await runWorkflow(context, type, { source, tables, repository, ...moment })
  if (into === undefined || !restored?.tables?.length) return context.output.result(restored, formatWorkflowResult(type, restored))
  const place = { source, instance: restored.instance, host: restored.host }
  const { result } = await runWorkflow(context, 'copyBack', { ...place, tables, into, requestedBy }).catch((error: unknown) => {
    context.output.note(`to try again: ${restored.tables?.[0]?.copyBack} --into ${quoteShellArg(into)}\n${formatDiscardHint(place)}`)
    throw error
  })
  await runWorkflow(context, 'discardInstance', place)
  const combined = result && { ...result, warnings: [...(restored.warnings ?? []), ...result.warnings] }
  context.output.result(combined, combined ? formatCopyBackResult(combined) : [])
}
