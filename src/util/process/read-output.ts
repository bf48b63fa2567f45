/** Reads gigabytes of a program's output with little CPU time and no garbage. */
import { randomUUID } from 'node:crypto'
import { closeSync, constants, openSync, unlinkSync } from 'node:fs'
import { Socket, type SocketConstructorOpts } from 'node:net'
import { join } from 'node:path'
import type { Command } from './command.ts'
import { type Chain, startChain } from './pipeline.ts'
import { run } from './run.ts'

/** The capacity of a pipe on Linux. */
const PIPE_BYTES = 64 * 1024

interface ProgramOutput {
  /**
   * Yields the output, and throws at its end if the program failed. Each chunk is overwritten when the next one is
   * requested.
   */
  chunks: AsyncGenerator<Buffer>
  /** The running program. Its `stdout` carries no data. */
  chain: Chain
}

/**
 * Runs a program while `use` reads its output, and stops it afterwards. Node allocates a buffer for each read from a
 * child's stdout, and can reuse one only for a pipe that it opens itself, so the output goes through a named pipe.
 *
 * @param options.folder - A private folder, in which the named pipe exists until it is opened.
 */
export async function withProgramOutput<T>(
  command: Command,
  { folder, signal }: { folder: string; signal: AbortSignal },
  use: (output: ProgramOutput) => Promise<T>,
): Promise<T> {
  const path = join(folder, randomUUID())
  await run({ program: 'mkfifo', args: ['-m', '600', path] }, { signal })
  let next = Promise.withResolvers<number>()
  const buffer = Buffer.allocUnsafeSlow(PIPE_BYTES)
  const callback = (length: number): boolean => {
    next.resolve(length)
    return false
  }
  const options = {
    fd: openSync(path, constants.O_RDONLY | constants.O_NONBLOCK),
    writable: false,
    onread: { buffer, callback },
  }
  const socket = new Socket(options as SocketConstructorOpts).pause()
  socket.on('close', () => next.resolve(0))
  // A read error closes the socket, and is thrown from `socket.errored`.
  socket.on('error', () => {})

  async function* read(chain: Chain): AsyncGenerator<Buffer> {
    while (!socket.destroyed) {
      next = Promise.withResolvers()
      socket.resume()
      const length = await next.promise
      if (length > 0) yield buffer.subarray(0, length)
    }
    if (socket.errored) throw socket.errored
    await chain.done
  }

  let chain: Chain | undefined
  try {
    const stdoutFd = openSync(path, 'w')
    try {
      unlinkSync(path)
      chain = startChain([command], { signal, stdoutFd })
    } finally {
      closeSync(stdoutFd)
    }
    return await use({ chunks: read(chain), chain })
  } finally {
    socket.destroy()
    await chain?.stop()
  }
}
