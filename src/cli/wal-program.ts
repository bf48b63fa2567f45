/**
 * A minimal program with only the WAL commands. It starts once per WAL segment while the database waits, so it must load as little as
 * possible.
 */
import { buildProgram, type Program } from './build-program.ts'
import { WAL_COMMAND_GROUP } from './commands/wal.ts'
import type { CliWiring } from './context.ts'

export const createWalProgram = (wiring: CliWiring): Program => buildProgram(WAL_COMMAND_GROUP, wiring)
