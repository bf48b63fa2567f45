/**
 * `npm run toolbox`: installs missing programs and prints the path of each. `npm run toolbox -- <name>…` selects
 * programs.
 */
import { HoldfastError, messageOf } from '../../src/core/errors.ts'
import { ensureToolbox } from './ensure.ts'
import { findProgram } from './find.ts'
import { ENGINES, QUICKSTART_PROGRAMS, PROGRAMS } from './programs.ts'

const stop = new AbortController()
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP'] as const) process.on(signal, () => stop.abort())

const names = process.argv.slice(2)
try {
  for (const name of names) if (!PROGRAMS.some((program) => program.name === name)) findProgram(name)
  const selected =
    names.length > 0 ? PROGRAMS.filter(({ name }) => names.includes(name)) : [...QUICKSTART_PROGRAMS, ...ENGINES]
  await ensureToolbox({ only: selected, signal: stop.signal })
  for (const { name } of selected) process.stdout.write(`${name.padEnd(18)} ${findProgram(name)}\n`)
} catch (error) {
  process.stderr.write(`${messageOf(error)}\n${error instanceof HoldfastError ? `next: ${error.next}\n` : ''}`)
  process.exitCode = stop.signal.aborted ? 130 : 1
}
