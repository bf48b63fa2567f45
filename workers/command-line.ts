/** Connects the command line to workers and services. Loads only the code that the command needs. */
import { findCommandWords } from '../src/cli/argv.ts'
import type { CliWiring } from '../src/cli/context.ts'
import { buildProgram, type Program } from '../src/cli/global-options-and-errors.ts'

// Loaded lazily, because the worker's libraries and the Temporal client take longer to load than most commands take to run.
const wiring: CliWiring = {
  openServices: async (config) => (await import('./services.ts')).openServices(config),
  serve: async (options) => (await import('./worker-command.ts')).serve(options).finally(exitSoon),
  up: async (options) => (await import('./up.ts')).up(options).finally(exitSoon),
}

/** Ends a server process that has shut down, even if an abandoned activity or a request to an unreachable host is still open. */
function exitSoon(): void {
  setTimeout(() => process.exit(), 3_000).unref()
}

/** Runs a command and returns its exit code. */
export const runCommand = async (args: string[]): Promise<number> => (await loadProgram(findCommandWords(args)[0])).run(args)

/** Databases and deployment scripts wait for `wal` and `backup`, so these start without the other commands. */
async function loadProgram(command: string | undefined): Promise<Program> {
  if (command === 'wal') return buildProgram({ 'Backup:': [(await import('../src/cli/commands/wal.ts')).addWalCommands] }, wiring)
  if (command !== 'backup') return (await import('../src/cli/program.ts')).createProgram(wiring)
  const [{ buildTemporalTypesLazily }, { z }] = await Promise.all([import('../src/temporal/lazy-protobuf.ts'), import('zod')])
  buildTemporalTypesLazily()
  // The command uses most schemas once, so compiling them costs more than it saves.
  z.config({ jitless: true })
  return buildProgram({ 'Backup:': [(await import('../src/cli/commands/backup-verify-migrate.ts')).addBackupCommands] }, wiring)
}
