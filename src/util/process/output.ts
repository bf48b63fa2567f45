/**
 * Captures a bounded amount of a program's output, and builds the errors for failed programs.
 *
 * Output is always read to its end, because a full pipe would block the program. Errors never include the environment
 * or input.
 */
import type { Readable } from 'node:stream'
import { finished } from 'node:stream/promises'
import { setTimeout as delay } from 'node:timers/promises'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { maskSecrets } from '../logging/redaction.ts'
import { type Command, describeCommand } from './command.ts'
import type { Exit } from './launch.ts'

export interface CapturedOutput {
  text(): string
  truncated(): boolean
}

/** Keeps the first `maxBytes` of a stream. The text notes any truncation. */
export function keepHead(stream: Readable, maxBytes: number): CapturedOutput {
  const chunks: Buffer[] = []
  let totalBytes = 0
  stream.on('data', (chunk: Buffer) => {
    if (totalBytes < maxBytes) chunks.push(chunk.subarray(0, maxBytes - totalBytes))
    totalBytes += chunk.length
  })
  const truncated = () => totalBytes > maxBytes
  const text = () =>
    Buffer.concat(chunks).toString('utf8') + (truncated() ? `\n[truncated: ${totalBytes - maxBytes} more bytes]` : '')
  return { text, truncated }
}

/** Keeps the last `maxBytes` of a stream, where programs report why they failed. The text notes any truncation. */
export function keepTail(stream: Readable, maxBytes: number): CapturedOutput {
  let chunks: Buffer[] = []
  let size = 0
  let totalBytes = 0
  stream.on('data', (chunk: Buffer) => {
    chunks.push(chunk)
    size += chunk.length
    totalBytes += chunk.length
    if (size > 2 * maxBytes) {
      chunks = [Buffer.concat(chunks).subarray(-maxBytes)]
      size = maxBytes
    }
  })
  const truncated = () => totalBytes > maxBytes
  const text = () =>
    (truncated() ? `[truncated: ${totalBytes - maxBytes} bytes before]\n` : '') +
    Buffer.concat(chunks).subarray(-maxBytes).toString('utf8')
  return { text, truncated }
}

/** Yields the lines of a stream. Unlike `readline`, it throws if the stream fails. */
export async function* readLines(stream: Readable): AsyncGenerator<string> {
  let rest = ''
  for await (const chunk of stream.setEncoding('utf8')) {
    const lines = (rest + String(chunk)).split('\n')
    rest = lines.pop() ?? ''
    yield* lines
  }
}

const DRAIN_MS = 2_000

/**
 * Waits until the output streams of an exited program have ended, then destroys them. It waits at most two seconds,
 * because a server that the program started may keep them open.
 */
export async function drainStreams(...streams: (Readable | null)[]): Promise<void> {
  const open = streams.filter((stream) => stream !== null)
  await waitAtMost(DRAIN_MS, Promise.allSettled(open.map((stream) => finished(stream, { writable: false }))))
  for (const stream of open) stream.destroy()
}

/** Waits for `pending`, but no longer than `timeoutMs`. */
export async function waitAtMost(timeoutMs: number, pending: Promise<unknown>): Promise<void> {
  const timeout = new AbortController()
  await Promise.race([pending, delay(timeoutMs, undefined, { signal: timeout.signal }).catch(() => {})])
  timeout.abort()
}

const TAIL_LINES = 8
const TAIL_CHARS = 1500

export function describeExit({ code, signal }: Exit): string {
  if (signal) return `was ended by ${signal}`
  return code === null ? 'could not be started' : `exited with ${code}`
}

/** Returns the last lines of stderr, or the lines from its last error on, with the secrets from the command's environment masked. */
export function formatStderrTail(stderr: string, command: Command): string {
  const all = maskEnvironment(stderr, command).trimEnd().split('\n')
  // A quoted statement, with many lines or with a long one, must not push out the error message before it.
  const errorAt = all.findLastIndex((line) => /^[\w-]+: error: /.test(line))
  const lines =
    errorAt >= 0 && errorAt < all.length - TAIL_LINES
      ? all.slice(errorAt, errorAt + TAIL_LINES)
      : all.slice(-TAIL_LINES)
  const half = TAIL_CHARS / 4
  const tail = lines
    .map((line, at) => (at > 0 && line.length > 2 * half ? `${line.slice(0, half)}…${line.slice(-half)}` : line))
    .join('\n')
  return tail.length > TAIL_CHARS ? `…${tail.slice(-TAIL_CHARS)}` : tail
}

export function processFailedError(
  command: Command,
  exit: Exit,
  stderr: string,
  details: Record<string, unknown> = {},
): HoldfastError {
  const tail = formatStderrTail(stderr, command)
  return errors.processFailed(`${describeCommand(command)} ${describeExit(exit)}${tail ? `: ${tail}` : ''}`, {
    object: (command.displayed ?? command).program,
    details: { command: describeCommand(command), exitCode: exit.code, signal: exit.signal, stderr: tail, ...details },
  })
}

export function cancelledError(label: string, signal: AbortSignal | undefined): HoldfastError {
  return errors.cancelled(`${label} was cancelled`, { object: label, cause: signal?.reason })
}

// A program may print a secret from its environment, for example in an error about a connection string.
function maskEnvironment(text: string, { env = {} }: Command): string {
  const secrets = Object.entries(env).flatMap(([name, value = '']) =>
    /PASS|SECRET|TOKEN|KEY|CREDENTIAL/i.test(name) ? value : [],
  )
  return maskSecrets(text, secrets)
}
