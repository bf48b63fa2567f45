/** Connects the command line to workers and services. Loads only the code that the command needs. */
import { findCommandWords } from '../src/cli/argv.ts'
import type { CliWiring } from '../src/cli/context.ts'
import { buildProgram, type Program } from '../src/cli/global-options-and-errors.ts'
import { stopProbes } from '../src/util/network/circuit-breaker.ts'
import { normalizeProxyVariables } from '../src/util/network/proxy.ts'

// Loaded lazily, because the worker's libraries and the Temporal client take longer to load than most commands take to
// run.
const wiring: CliWiring = {
  openServices: async (config) => (await import('./services.ts')).openServices(config),
  serve: async (options) => (await import('./worker-command.ts')).serve(options),
  up: async (options) => (await import('./up.ts')).up(options),
}

/**
 * Ends the process after its output is flushed, even if an abandoned activity or a connection to a silent host is still
 * open.
 */
function exitSoon(): void {
  const flush = (stream: NodeJS.WriteStream) => new Promise((resolve) => stream.write('', resolve))
  setTimeout(() => Promise.all([process.stdout, process.stderr].map(flush)).then(() => process.exit()), 2_000).unref()
}

/** Runs a command and returns its exit code. */
export async function runCommand(args: string[]): Promise<number> {
  normalizeProxyVariables()
  return (await loadProgram(findCommandWords(args)[0])).run(args).finally(stopProbes).finally(exitSoon)
}

/**
 * Databases and deployment scripts wait for `wal`, `pgbackrest` and `backup`, so these start without the other
 * commands.
 */
async function loadProgram(command: string | undefined): Promise<Program> {
  if (command === 'wal')
    return buildProgram({ 'Backup:': [(await import('../src/cli/commands/wal.ts')).addWalCommands] }, wiring)
  if (command === 'pgbackrest')
    return buildProgram(
      { 'Backup:': [(await import('../src/cli/commands/pgbackrest.ts')).addPgbackrestCommands] },
      wiring,
    )
  if (command !== 'backup') return (await import('../src/cli/program.ts')).createProgram(wiring)
  const { z } = await import('zod')
  // The command uses most schemas once, so compiling them costs more than it saves.
  z.config({ jitless: true })
  return buildProgram(
    { 'Backup:': [(await import('../src/cli/commands/backup-verify-migrate.ts')).addBackupCommands] },
    wiring,
  )
}
