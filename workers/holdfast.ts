#!/usr/bin/env -S node --max-semi-space-size=2 --heap-growing-percent=30
/** The `holdfast` executable: runs a command and sets the exit code. */
import { getExitCodeOffset } from '../src/cli/argv.ts'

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
;(await import('../src/util/process/compile-cache.ts')).setUpCompileCache()
// A reader that closes the pipe early, such as `head`, is not an error.
process.stdout.on('error', (error: NodeJS.ErrnoException) => {
  if (error.code === 'EPIPE') process.exit(0)
  if (error.code !== 'EIO') throw error
})
// After a hangup, the terminal or pipe is gone, and the command must still clean up.
process.stderr.on('error', () => {})
if (args.length === 1 && args[0] === '--version')
  process.stdout.write(`${(await import('../src/core/version.ts')).VERSION}\n`)
else process.exitCode = await (await import('./command-line.ts')).runCommand(args)
