/**
 * Installs the test servers, and runs the harness of `npm run crash` or `npm run mischief`. The first argument is its
 * name.
 */
import { join } from 'node:path'
import { messageOf } from '../src/core/errors.ts'
import { launch } from '../src/util/process/launch.ts'
import { shareCompileCache } from './compile-cache.ts'
import { ensureToolbox } from './toolbox/ensure.ts'

const ROOT = join(import.meta.dirname, '..')
const [name = '', ...args] = process.argv.slice(2)
/** The harness runs as a child process, because scripts must not import test code. */
const HARNESS = join(ROOT, 'test', 'support', name, 'main.ts')

shareCompileCache()
const stop = new AbortController()
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP'] as const) process.on(signal, () => stop.abort())

try {
  await ensureToolbox({ progress: (line) => process.stderr.write(`${line}\n`), signal: stop.signal })
  const command = { program: process.execPath, args: [HARNESS, ...args], cwd: ROOT }
  const rounds = launch(command, ['ignore', 'inherit', 'inherit'])
  const end = () => process.kill(rounds.pid, 'SIGTERM')
  stop.signal.addEventListener('abort', end, { once: true })
  process.exitCode = (await rounds.exited).code ?? 1
} catch (error) {
  process.stderr.write(`${messageOf(error)}\n`)
  process.exitCode = stop.signal.aborted ? 130 : 1
}
