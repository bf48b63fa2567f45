/**
 * Implements `point history`, which shows a table in all recovery points. The command reads only manifests, and does
 * not need Temporal.
 */
import { EXIT } from '../../core/errors.ts'
import { formatColumns, printable } from '../../core/format.ts'
import { formatTableRestoreCommand } from '../../core/shell.ts'
import { adviseOnTableChange, describeTableDrop } from '../../core/retention/table-changes.ts'
import { describeTableState, formatActivity, readTableReport } from '../../monitoring/status/table-report.ts'
import { AS_OF_OPTION, withServices } from '../context.ts'
import { formatUntrustedRecords } from '../format-status.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

/** Registers `history` as a subcommand of `point`. */
export function addHistoryCommand(point: CliCommand): void {
  point
    .command('history <source> <table>')
    .description('show the rows and the column changes of a table in all recovery points')
    .option(...AS_OF_OPTION)
    .handle<{ source: string; table: string }>(async (context, { source, table: typed }) => {
      const report = await withServices(context, (services, config) => readTableReport(services, config, source, typed))
      const { table, states, drop, problems, unusualChanges = [] } = report
      const lines = states.map((state, index) => [
        state.id,
        state.createdAt,
        state.rows?.toLocaleString('en') ?? 'missing',
        ...formatActivity(state),
        describeTableState(state, states[index - 1], unusualChanges).join('; '),
      ])
      context.output.result(report, [
        `${printable(table)} in ${source}, oldest first`,
        ...formatColumns([['recovery point', 'taken', 'rows', 'inserted', 'updated', 'deleted', 'changes'], ...lines]),
        drop &&
          `${describeTableDrop(drop)} after ${drop.from.id}. To restore it: ${formatTableRestoreCommand(source, drop.from.id, table)}`,
        ...unusualChanges
          .filter(({ kind, heldId }) => kind === 'updated' || heldId !== drop?.from.id)
          .map((change) => adviseOnTableChange(source, change)),
        ...formatUntrustedRecords(problems),
      ])
      return problems.length > 0 ? EXIT.degraded : EXIT.ok
    })
}
