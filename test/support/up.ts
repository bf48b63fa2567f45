/** Runs `holdfast up` as a child process. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { join } from 'node:path'
import { until } from '../../src/util/concurrency/wait.ts'

const ENTRY = join(import.meta.dirname, '../../workers/holdfast.ts')
/** Options for `expect.poll`. */
export const WAIT = { timeout: 120_000, interval: 200 }

export type RunningUp = ReturnType<typeof spawnServer>

/** Starts `holdfast` with these arguments, and collects its output. */
export function spawnServer(args: string[], env: NodeJS.ProcessEnv = {}) {
  const child = spawn(process.execPath, [ENTRY, ...args], { env: { ...process.env, HOLDFAST_LOG_LEVEL: '', ...env } })
  const closed = once(child, 'close')
  let output = ''
  for (const stream of [child.stdout, child.stderr])
    stream.on('data', (chunk) => {
      output += chunk
    })
  const waitFor = (text: string) =>
    until(() => output.includes(text), { timeoutMs: WAIT.timeout, label: text }).catch(() => {
      throw new Error(`holdfast did not print "${text}":\n${output}`)
    })
  const stop = (signal: NodeJS.Signals) => {
    child.kill(signal)
    return closed.then(([code]) => code)
  }
  return { pid: child.pid, output: () => output, waitFor, stop, closed, getExitCode: () => child.exitCode }
}

/** Like {@link spawnServer}, but waits until `holdfast up` is ready. */
export async function startServer(args: string[], env?: NodeJS.ProcessEnv): Promise<RunningUp> {
  const started = spawnServer(args, env)
  const { output, getExitCode } = started
  await until(() => output().includes('Ctrl-C') || getExitCode() !== null, {
    timeoutMs: 180_000,
    label: 'holdfast up to be ready',
  })
  if (getExitCode() !== null) throw new Error(`holdfast up exited with ${getExitCode()}:\n${output()}`)
  return started
}
