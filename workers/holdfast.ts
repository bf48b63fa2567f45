#!/usr/bin/env -S node --max-semi-space-size=2
/** The `holdfast` executable: connects the command line to workers and services, and sets the exit code. */
import type { CliWiring } from '../src/cli/context.ts'
import { findCommandWords, getExitCodeOffset } from '../src/cli/argv.ts'

const args = process.argv.slice(2)
const errorExitCode = getExitCodeOffset(args)
if (errorExitCode > 0) {
  // Node exits with 1 on an uncaught error, such as a broken installation. For this command, 1 is a regular result.
  process.on('uncaughtException', (error) => {
    process.stderr.write(`${error.stack}\n`)
    process.exit(errorExitCode + 1)
  })
}
// Imports are dynamic from here on, so that the handler above also covers missing modules.
;(await import('../src/process/compile-cache.ts')).setUpCompileCache()
// A reader that closes the pipe early, such as `head`, is not an error.
process.stdout.on('error', (error: NodeJS.ErrnoException) => {
  if (error.code === 'EPIPE') process.exit(0)
  throw error
})

// Loaded lazily, because the worker's libraries and the Temporal client take longer to load than most commands take to run.
const wiring: CliWiring = {
  openServices: async (config) => (await import('./services.ts')).openServices(config),
  serve: async (options) => (await import('./worker-command.ts')).serve(options),
  up: async (options) => (await import('./up.ts')).up(options),
}
// A database runs the WAL commands once per segment and waits for them, so they start without loading the other commands.
const { createProgram } = await (findCommandWords(args)[0] === 'wal'
  ? import('../src/cli/commands/wal.ts')
  : import('../src/cli/program.ts'))
process.exitCode = await createProgram(wiring).run(args)
