/** Implements `kept-database`, for the old databases that restores in place have kept. */
import { formatBytes } from '../../core/format.ts'
import { byOption, REASON_OPTION, withServices } from '../context.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { CREDENTIALS_OPTION } from './instances.ts'

/** Registers `kept-database list` and `kept-database drop`. */
export function addKeptDatabaseCommands(program: CliCommand): void {
  const kept = program.command('kept-database').description('list and drop the old databases that restores in place have kept')
  kept
    .command('list <source>')
    .description('list the kept databases of a source')
    .handle(async (context, { source }) => {
      const { listKeptDatabases } = await import('../../status/kept-databases.ts')
      const databases = await withServices(context, (services, config) =>
        listKeptDatabases(services, config, source, () => services.liveConnection(source)),
      )
      const lines = databases.map(({ name, bytes, keptAt }) => `${name}  kept at ${keptAt}  ${bytes === null ? '' : formatBytes(bytes)}`)
      context.output.result({ databases }, lines.length > 0 ? lines : [`${source} has no kept databases`])
    })
  kept
    .command('drop <source> <database>')
    .description('drop a kept database')
    .option('--confirm <database>', 'do not ask: repeat the name of the database')
    .option(...CREDENTIALS_OPTION)
    .option(...REASON_OPTION)
    .addOption(byOption())
    .startsWorkflow('dropKeptDatabase')
}
