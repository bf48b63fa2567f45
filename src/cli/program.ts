/** Assembles the complete command-line program from all command groups. */
import { buildProgram, type Family, type Program } from './build.ts'
import { addAdoptCommand } from './commands/adopt.ts'
import { addBackupCommands } from './commands/backup.ts'
import { addCopyCommand } from './commands/copy.ts'
import { addDiffCommand } from './commands/diff.ts'
import { addFailoverCommands } from './commands/failover.ts'
import { addKeyCommands } from './commands/keys.ts'
import { addMcpCommand } from './commands/mcp.ts'
import { addMigrateCommand } from './commands/migrate.ts'
import { addNotifyCommand } from './commands/notify.ts'
import { addPointCommands } from './commands/points.ts'
import { addRebuildCommand } from './commands/rebuild.ts'
import { addRestoreCommands } from './commands/restore.ts'
import { addServeCommand } from './commands/serve.ts'
import { addSetCommands } from './commands/sets.ts'
import { addSetupCommands } from './commands/setup.ts'
import { addStatsCommand } from './commands/stats.ts'
import { addStatusCommands } from './commands/status.ts'
import { addSteeringCommands } from './commands/steering.ts'
import { addTokenCommands } from './commands/tokens.ts'
import { WAL_FAMILY } from './commands/wal.ts'
import type { Wiring } from './context.ts'
import type { Streams } from './output.ts'

export { type Action, EXIT_MEANINGS } from './build.ts'

const FAMILIES: Readonly<Record<string, Family>> = {
  'Setting up:': addSetupCommands,
  'Backups:': (program, action) => {
    addBackupCommands(program, action)
    addCopyCommand(program, action)
    addAdoptCommand(program, action)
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
  'Runs:': addSteeringCommands,
  'State:': (program, action) => {
    addStatusCommands(program, action)
    addServeCommand(program, action)
    addTokenCommands(program, action)
    addMcpCommand(program, action)
    addNotifyCommand(program, action)
  },
  ...WAL_FAMILY,
}

/** Creates the `holdfast` program. `streams` defaults to the stdout and stderr of the process. */
export const createProgram = (wiring: Wiring, streams?: Streams): Program => buildProgram(FAMILIES, wiring, streams)
