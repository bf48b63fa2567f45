/**
 * Implements `point history`, which shows a table in all recovery points. The command reads only manifests, and does
 * not need Temporal.
 */
import { EXIT } from '../../core/errors.ts'
import { formatColumns, printable } from '../../core/format.ts'
import { formatTableRestoreCommand } from '../../core/shell.ts'
import { describeTableLoss } from '../../core/retention/table-shrinks.ts'
import { describeTableState, readTableReport } from '../../monitoring/status/table-report.ts'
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
      const { table, states, drop, problems } = report
      const lines = states.map((state, index) => [
        state.id,
        state.createdAt,
        state.rows?.toLocaleString('en') ?? 'missing',
        describeTableState(state, states[index - 1]).join('; '),
      ])
      context.output.result(report, [
        `${printable(table)} in ${source}, oldest first`,
        ...formatColumns([['recovery point', 'taken', 'rows', 'changes'], ...lines]),
        drop &&
          `${describeTableLoss(drop)} after ${drop.from.id}. To restore it: ${formatTableRestoreCommand(source, drop.from.id, table)}`,
        ...formatUntrustedRecords(problems),
      ])
      return problems.length > 0 ? EXIT.degraded : EXIT.ok
    })
}
