/** Implements `database`, for the databases that server sources have discovered. */
import { requireInventories } from '../../config/discovery/server-sources.ts'
import { formatColumns, printable } from '../../core/format.ts'
import { loadCommandConfig } from '../context.ts'
import type { CliCommand } from '../global-options-and-errors.ts'

/** Registers `database list`. */
export function addDatabaseCommands(program: CliCommand): void {
  const database = program.command('database').description('list the databases of server sources')
  database
    .command('list')
    .description('list the source of each discovered database')
    .handle(async (context) => {
      const config = await loadCommandConfig(context)
      requireInventories(config)
      const databases = [...(config.discovered?.values() ?? [])]
      const rows = databases.map(({ source, server, database: name, droppedAt = '-' }) => [
        source,
        server,
        printable(name),
        droppedAt,
      ])
      const table = formatColumns([['source', 'server source', 'database', 'dropped'], ...rows])
      context.output.result(
        { databases },
        rows.length > 0 ? table : ['No source with allDatabases has discovered a database'],
      )
    })
}
