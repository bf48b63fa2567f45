/** Assembles the complete command-line program from all command groups. */
import { buildProgram, type CommandGroup, type Program } from './build-program.ts'
import { addImportCommand, addPointCommands, addStatsCommand } from './commands/points.ts'
import { addBackupCommands, addCopyCommand } from './commands/backup.ts'
import { addDiffCommand } from './commands/diff.ts'
import { addFailoverCommands } from './commands/failover.ts'
import { addKeyCommands } from './commands/keys.ts'
import { addMcpCommand, addServeCommand, addTokenCommands } from './commands/serve.ts'
import { addMigrateCommand } from './commands/migrate.ts'
import { addNotifyCommand } from './commands/notify.ts'
import { addRebuildCommand, addRestoreCommands } from './commands/restore.ts'
import { addSetCommands } from './commands/sets.ts'
import { addSetupCommands } from './commands/setup.ts'
import { addStatusCommands } from './commands/status.ts'
import { addRunCommands } from './commands/runs.ts'
import { WAL_COMMAND_GROUP } from './commands/wal.ts'
import type { CliWiring } from './context.ts'
import type { Streams } from './output.ts'

export { EXIT_MEANINGS } from './build-program.ts'

const COMMAND_GROUPS: Readonly<Record<string, CommandGroup>> = {
  'Setting up:': addSetupCommands,
  'Backups:': (program, action) => {
    addBackupCommands(program, action)
    addCopyCommand(program, action)
    addImportCommand(program, action)
    addMigrateCommand(program, action)
  },
  'Recovery points:': (program, action) => {
    addPointCommands(program, action)
    addStatsCommand(program, action)
    addKeyCommands(program, action)
  },
  'Recovery sets:': addSetCommands,
  'Restores:': (program, action) => {
    addRestoreCommands(program, action)
    addDiffCommand(program, action)
    addRebuildCommand(program, action)
  },
  'Failover groups:': addFailoverCommands,
  'Runs:': addRunCommands,
  'State:': (program, action) => {
    addStatusCommands(program, action)
    addServeCommand(program, action)
    addTokenCommands(program, action)
    addMcpCommand(program, action)
    addNotifyCommand(program, action)
  },
  ...WAL_COMMAND_GROUP,
}

/** Creates the `holdfast` program. `streams` defaults to the stdout and stderr of the process. */
export const createProgram = (wiring: CliWiring, streams?: Streams): Program => buildProgram(COMMAND_GROUPS, wiring, streams)
