/**
 * Runs the command line in tests: in the test's process where possible, because starting Node costs more than most
 * commands.
 */
import { spawn } from 'node:child_process'
import { fileURLToPath } from 'node:url'
import { expect } from 'vitest'
import { createProgram } from '../../src/cli/program.ts'
import { findCommandWords } from '../../src/cli/argv.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { openServices } from '../../workers/services.ts'
import { catchStreams } from './cli-streams.ts'

const ENTRY = fileURLToPath(new URL('../../workers/holdfast.ts', import.meta.url))
const ANY_EXIT = Array.from({ length: 256 }, (_, code) => code)

/** Long-running commands. Only the executable sets them up as in production. */
const STANDALONE_COMMANDS = ['worker', 'up']

/** An environment that changes nothing, for a command that must run in its own process. */
export const OWN_PROCESS = { HOLDFAST_LOG_LEVEL: 'warn' }

export interface CliResult {
  code: number
  stdout: string
  stderr: string
}

/**
 * Runs a command to its end. It gets its own process if it has its own environment or is one of
 * {@link STANDALONE_COMMANDS}.
 */
export async function holdfast(args: string[], env: Record<string, string> = {}): Promise<CliResult> {
  const needsProcess = Object.keys(env).length > 0 || STANDALONE_COMMANDS.includes(findCommandWords(args)[0] ?? '')
  return needsProcess ? runAsChild(args, env) : runInProcess(args)
}

async function runInProcess(args: string[]): Promise<CliResult> {
  const streams = catchStreams()
  const unsupported = () => Promise.reject(new Error('this command needs its own process'))
  const code = await createProgram({ openServices, serve: unsupported, up: unsupported }, streams).run(args)
  return { code, stdout: streams.stdout, stderr: streams.stderr }
}

async function runAsChild(args: string[], env: Record<string, string>): Promise<CliResult> {
  const { exitCode, stdout, stderr } = await run(
    { program: process.execPath, args: [ENTRY, ...args], env: { HOLDFAST_LOG_LEVEL: 'warn', ...env } },
    { accept: ANY_EXIT, timeoutMs: 600_000 },
  )
  return { code: exitCode, stdout, stderr }
}

/** Runs a command with --json and returns the parsed output. Asserts the exit code and an empty stderr. */
export async function answer<T = Record<string, unknown>>(
  args: string[],
  code = 0,
  env: Record<string, string> = {},
): Promise<T> {
  const said = await holdfast(['--json', ...args], env)
  expect(said, args.join(' ')).toMatchObject({ code, stderr: '' })
  return JSON.parse(said.stdout) as T
}

/** Runs a failing command with --json and returns the parsed error. Asserts an empty stdout. */
export async function refusal(
  args: string[],
  env: Record<string, string> = {},
): Promise<{ code: string; exitCode: number; object: string; next: string; message: string }> {
  const said = await holdfast(['--json', ...args], env)
  expect(said.stdout, args.join(' ')).toBe('')
  const { error } = JSON.parse(said.stderr)
  expect(error.exitCode).toBe(said.code)
  return error
}

export interface Interrupt {
  signal?: NodeJS.Signals
  env?: Record<string, string>
  /** Runs after the output matches and before the signal is sent. Receives the stdout so far. */
  meanwhile?(stdout: string): Promise<void>
}

/** Starts a command, sends it a signal once its output matches `word`, and returns its exit code and full output. */
export async function interrupt(
  args: string[],
  word: RegExp,
  { signal = 'SIGINT', env, meanwhile }: Interrupt = {},
): Promise<CliResult> {
  const child = spawn(process.execPath, [ENTRY, ...args], {
    stdio: ['ignore', 'pipe', 'pipe'],
    env: { ...process.env, HOLDFAST_LOG_LEVEL: 'warn', ...env },
  })
  const said = { stdout: '', stderr: '' }
  child.stdout.on('data', (chunk) => {
    said.stdout += chunk
  })
  child.stderr.on('data', (chunk) => {
    said.stderr += chunk
  })
  const ended = new Promise<number>((resolve) => child.once('close', (code) => resolve(code ?? -1)))
  const early = ended.then((code) => {
    throw new Error(`${args.join(' ')} ended with ${code}: ${said.stderr}`)
  })
  early.catch(() => {})
  try {
    const spoken = until(() => word.test(said.stdout + said.stderr), {
      timeoutMs: 180_000,
      label: `${args.join(' ')} to say ${word}`,
    })
    await Promise.race([spoken, early])
    await meanwhile?.(said.stdout)
    child.kill(signal)
    return { code: await ended, ...said }
  } finally {
    child.kill('SIGTERM')
    await ended
  }
}

/**
 * Runs a command in a pseudo-terminal created by `script`. In `text()`, `<replaced>` marks where a line was
 * overwritten.
 */
export function inTerminal(args: string[]): {
  pid?: number
  text(): string
  type(text: string): void
  ended: Promise<number>
} {
  const words = [process.execPath, ENTRY, ...args].map((word) => `'${word}'`).join(' ')
  // Without `exec`, dash stays in the terminal's foreground, and Ctrl-C ends it with code 130 whatever the command
  // returns.
  const child = spawn('script', ['-qefc', `exec ${words}`, '/dev/null'], {
    stdio: ['pipe', 'pipe', 'ignore'],
    env: { ...process.env, SHELL: '/bin/sh', HOLDFAST_LOG_LEVEL: 'warn' },
  })
  const said: string[] = []
  child.stdout.on('data', (chunk) => said.push(String(chunk)))
  return {
    pid: child.pid,
    text: () => said.join('').replaceAll('\r\u001b[K', '<replaced>'),
    type: (text) => void child.stdin.write(text),
    ended: new Promise((resolve) => child.once('close', (code) => resolve(code ?? -1))),
  }
}
