/** Implements `warm-standby`, for a database on another server that the backups keep up to date. */
import { Option } from 'commander'
import { DETACH_OPTION, REASON_OPTION, SCENARIO_OPTION, byOption } from '../context.ts'
import { runAndPrint } from '../follow.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

/** Registers `warm-standby update` and `warm-standby promote`. */
export function addWarmStandbyCommands(program: CliCommand): void {
  const standby = program
    .command('warm-standby')
    .description('update or promote the warm standby of a PostgreSQL dump source')
  standby
    .command('update <source>')
    .description('bring the warm standby to the newest backup now, as each backup does')
    .option('--compare', 'also compare all rows with the backup, as the daily update does')
    .option(...DETACH_OPTION)
    .startsWorkflow('updateWarmStandby')

  standby
    .command('promote <source> [recoveryPoint]')
    .description('open the warm standby to applications, by default with the newest backup')
    .option(
      '--confirm <fingerprint>',
      'do not ask: the fingerprint of the preview; without its /ID, any recovery point',
    )
    .addOption(
      new Option('--offline', 'promote from this machine, without Temporal, a worker or an audit record').conflicts([
        'reason',
        'scenario',
      ]),
    )
    .option(...SCENARIO_OPTION)
    .option(...REASON_OPTION)
    .addOption(byOption())
    .handle(async (context, { offline, ...input }) => {
      if (offline) await (await import('../promote-offline.ts')).promoteOffline(context, input)
      else await runAndPrint(context, 'promoteWarmStandby', input)
    })
}
