/** Implements `point history`, which shows a table in all recovery points and in the WAL. It does not need Temporal. */
import {
  describeChange,
  describeMinutes,
  describeSearchRange,
  formatCommitTime,
  formatUndoCommand,
  formatRemarks,
  type TableTransactions,
} from '../../contract/undo.ts'
import { getSourceConfig } from '../../config/lookup.ts'
import type { Progress } from '../../core/progress.ts'
import { listTableTransactions } from '../../restore/undo/search-wal.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { formatBytes, formatColumns, plural, printable } from '../../core/format.ts'
import { formatTableHistoryCommand, formatTableRestoreCommand } from '../../core/shell.ts'
import { adviseOnTableChange, describeTableDrop } from '../../core/retention/table-changes.ts'
import { describeTableState, formatActivity, readTableReport } from '../../monitoring/status/table-report.ts'
import { AS_OF_OPTION, withInterruptSignal, withServices } from '../context.ts'
import { formatUntrustedRecords } from '../format-status.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

/** Registers `history` as a subcommand of `point`. */
export function addHistoryCommand(point: CliCommand): void {
  point
    .command('history <source> [table]')
    .description('show the largest changes of a database, or the history of one table')
    .option(...AS_OF_OPTION)
    .handle<{ source: string; table?: string }>(async (context, { source, table: typed }) => {
      const onProgress = ({ phase, bytes = 0, totalBytes = 0 }: Progress) =>
        context.output.progress(
          context.output.live ? `${phase}: ${formatBytes(bytes)} of at most ${formatBytes(totalBytes)}` : phase,
        )
      const tables = typed === undefined ? [] : [typed]
      const { wal, report } = await withServices(context, async (services, config) => {
        getSourceConfig(config, source)
        const wal = await withInterruptSignal((signal) =>
          listTableTransactions({ services, config, signal, onProgress }, { source, tables }),
        )
        return {
          wal,
          report: typed === undefined ? undefined : await readTableReport(services, config, source, typed, wal),
        }
      })
      if (!report) {
        if (!wal || wal.problem !== undefined)
          throw errors.inputInvalid(wal?.problem ?? `${source} has no walSource, so its transactions are unknown`, {
            object: source,
            next: `name a table: ${formatTableHistoryCommand(source, 'TABLE')}`,
          })
        context.output.result({ source, wal }, formatTransactions(source, [], wal))
        return EXIT.ok
      }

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
          `${describeTableDrop(drop)} after ${drop.from.id}. To restore it: ${formatTableRestoreCommand(source, wal ? undefined : drop.from.id, table)}`,
        ...unusualChanges
          .filter(({ kind, heldId }) => kind === 'updated' || heldId !== drop?.from.id)
          .map((change) => adviseOnTableChange(source, change, wal !== undefined)),
        ...(wal ? ['', ...formatTransactions(source, [table], wal)] : []),
        ...formatUntrustedRecords(problems),
      ])
      return problems.length > 0 ? EXIT.degraded : EXIT.ok
    })
}

function formatTransactions(source: string, tables: string[], wal: TableTransactions): string[] {
  if (wal.problem !== undefined) return [wal.problem]
  const { candidates, proposed, minutes } = wal
  if (candidates.length === 0) return ['No transaction has changed any rows', ...describeSearchRange(wal)]

  const rows = candidates
    .toReversed()
    .map((candidate) => [
      candidate.undo.join(' '),
      formatCommitTime(candidate.time),
      (candidate.first ? `${plural(candidate.transactions, 'transaction')} ` : '') +
        describeChange(candidate) +
        formatRemarks(candidate) +
        (candidate.xid === proposed ? ' (stands out)' : ''),
    ])
  const loop = [
    'No transaction stands out. These minutes had the most deletions; --undo takes a range of times, as FIRST..LAST:',
    ...describeMinutes(wal),
  ]
  return [
    'The largest transactions, oldest first',
    ...formatColumns([['transaction', 'committed', 'change'], ...rows]),
    ...(proposed === undefined && minutes.length > 0 ? loop : []),
    ...describeSearchRange(wal),
    `To undo one: ${formatUndoCommand({ source, tables }, candidates.find(({ xid }) => xid === proposed) ?? 'NUMBER')}`,
  ]
}
