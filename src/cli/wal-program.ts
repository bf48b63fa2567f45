/**
 * A minimal program with only the WAL commands. It starts once per WAL segment while the database waits, so it must load as little as
 * possible.
 */
import { buildProgram, type Program } from './build.ts'
import { WAL_FAMILY } from './commands/wal.ts'
import type { Wiring } from './context.ts'

export const createWalProgram = (wiring: Wiring): Program => buildProgram(WAL_FAMILY, wiring)
