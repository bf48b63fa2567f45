/** Assembles the complete command-line program from all command groups. */
import { buildProgram, type CommandGroups, type Program } from './global-options-and-errors.ts'
import { addAcceptCommand } from './commands/accept.ts'
import { addAccessCommands } from './commands/access.ts'
import { addAuditCommands } from './commands/audit.ts'
import { addBackupCommands } from './commands/backup-verify-migrate.ts'
import { addDatabaseCommands } from './commands/databases.ts'
import { addDrillCommands } from './commands/drill.ts'
import { addFailoverCommands } from './commands/failover.ts'
import { addInitCommands } from './commands/init.ts'
import { addKeyCommands } from './commands/keys.ts'
import { addPgbackrestCommands } from './commands/pgbackrest.ts'
import { addPointCommands } from './commands/points.ts'
import { addPruneCommand } from './commands/prune.ts'
import { addRecoverCommand } from './commands/recover.ts'
import { addReportCommand } from './commands/report.ts'
import { addRestoreCommands } from './commands/restore.ts'
import { addRunCommands } from './commands/runs.ts'
import { addServerCommands } from './commands/servers.ts'
import { addServiceCommands } from './commands/service.ts'
import { addSetCommands } from './commands/sets.ts'
import { addSetupCommands } from './commands/doctor-and-apply.ts'
import { addStatusCommand } from './commands/status.ts'
import { addTakeOverCommand } from './commands/take-over.ts'
import { addWalCommands } from './commands/wal.ts'
import type { CliWiring } from './context.ts'
import type { Streams } from './output.ts'
import { addWarmStandbyCommands } from './commands/warm-standby.ts'

const COMMAND_GROUPS: CommandGroups = {
  'Setup:': [addInitCommands, addSetupCommands, addKeyCommands, addAccessCommands],
  'Services:': [addServerCommands, addServiceCommands],
  'Backup:': [
    addBackupCommands,
    addPruneCommand,
    addPointCommands,
    addDatabaseCommands,
    addSetCommands,
    addWalCommands,
    addPgbackrestCommands,
  ],
  'Restore:': [addRestoreCommands, addRecoverCommand],
  'Failover:': [addFailoverCommands, addWarmStandbyCommands, addTakeOverCommand, addDrillCommands],
  'Monitoring:': [addStatusCommand, addRunCommands, addReportCommand, addAuditCommands, addAcceptCommand],
}

/** Creates the `holdfast` program. `streams` defaults to the stdout and stderr of the process. */
export const createProgram = (wiring: CliWiring, streams?: Streams): Program =>
  buildProgram(COMMAND_GROUPS, wiring, streams)
