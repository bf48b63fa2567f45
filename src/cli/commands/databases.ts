/** Implements `database`, for the databases that server sources have discovered. */
import { requireInventories } from '../../config/server-sources.ts'
import { printable } from '../../core/format.ts'
import { byOption, loadCommandConfig, REASON_OPTION, withServices } from '../context.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { formatColumns } from '../output.ts'

/** Registers `database list` and `database accept-drop`. */
export function addDatabaseCommands(program: CliCommand): void {
  const database = program.command('database').description('list the databases of server sources, and accept that one was dropped')
  database
    .command('list')
    .description('list the source of each discovered database')
    .handle(async (context) => {
      const config = await loadCommandConfig(context)
      requireInventories(config)
      const databases = [...(config.discovered?.values() ?? [])]
      const rows = databases.map(({ source, server, database: name, droppedAt = '-' }) => [source, server, printable(name), droppedAt])
      const table = formatColumns([['source', 'server source', 'database', 'dropped'], ...rows])
      context.output.result({ databases }, rows.length > 0 ? table : ['No source with allDatabases has discovered a database'])
    })
  database
    .command('accept-drop <source>')
    .description('close the incident of a dropped database; its recovery points stay')
    .option(...REASON_OPTION)
    .addOption(byOption())
    .handle(async (context, { source, requestedBy: actor, reason }) => {
      const { acceptDrop } = await import('../../storage/discover-databases.ts')
      await withServices(context, (services, config) => acceptDrop(config, services, source, { actor, reason }))
      context.output.result({ source }, [`Accepted that the database of ${source} was dropped. Its recovery points stay`])
    })
}
