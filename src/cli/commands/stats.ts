/** stats: the recovery points of a source in numbers, and which of them are alarming. */
import type { Command } from 'commander'
import { loadConfig } from '../../config/load.ts'
import { EXIT } from '../../core/errors.ts'
import type { ActionWrapper } from '../program.ts'
import { computeSourceStats } from '../../state/source-stats.ts'
import { formatSourceStats } from '../status-lines.ts'
import { formatUntrustedRecords, loadPointListing } from './points.ts'

/** Registers `stats`, which prints statistics and alerts for the recovery points of a source. */
export function addStatsCommand(program: Command, action: ActionWrapper): void {
  program
    .command('stats <source>')
    .description('show number, size, age and verification of the recovery points')
    .action(
      action(async (context, source: string) => {
        const { points, problems } = await loadPointListing(context, source)
        const { sources } = await loadConfig(context.options.config)
        const stats = computeSourceStats(points, sources[source])
        context.output.result({ ...stats, problems }, [...formatSourceStats(source, stats), ...formatUntrustedRecords(problems)])
        return stats.alerts.length + problems.length > 0 ? EXIT.degraded : EXIT.ok
      }),
    )
}
