/**
 * Creates a pipe, and reads it into one buffer. Node allocates a buffer for each read from a child's stdout, and can
 * reuse one only for a pipe that it opens itself.
 */
import { randomUUID } from 'node:crypto'
import { closeSync, constants, openSync, rmSync } from 'node:fs'
import { Socket, type SocketConstructorOpts } from 'node:net'
import { join } from 'node:path'
import { run } from './run.ts'

/**
 * Returns the file descriptors of a new pipe, which the caller must close.
 *
 * @param folder - Has a named pipe until that is opened. Other users must be unable to replace its files.
 */
export async function openPipe(folder: string, { signal, readers = 1 }: { signal: AbortSignal; readers?: number }) {
  const path = join(folder, `holdfast-pipe-${randomUUID()}`)
  const readFds: number[] = []
  try {
    await run({ program: 'mkfifo', args: ['-m', '600', path] }, { signal })
    // A reader that opens the pipe after its writer has exited is not told of the end.
    while (readFds.length < readers) readFds.push(openSync(path, constants.O_RDONLY | constants.O_NONBLOCK))
    return { readFds, writeFd: openSync(path, constants.O_WRONLY) }
  } catch (error) {
    for (const fd of readFds) closeSync(fd)
    throw error
  } finally {
    rmSync(path, { force: true })
  }
}

/** The capacity of a pipe on Linux. */
const PIPE_BYTES = 64 * 1024

/**
 * Takes over the file descriptor of a pipe, which is read only while a chunk is requested. Each chunk is overwritten
 * when the next one is requested.
 */
export function readPipe(fd: number): { chunks: AsyncGenerator<Buffer>; close(): void } {
  let next = Promise.withResolvers<number>()
  const buffer = Buffer.allocUnsafeSlow(PIPE_BYTES)
  const callback = (length: number): boolean => {
    next.resolve(length)
    return false
  }
  const socket = new Socket({ fd, writable: false, onread: { buffer, callback } } as SocketConstructorOpts).pause()
  socket.on('close', () => next.resolve(0))
  // A read error closes the socket, and is thrown from `socket.errored`.
  socket.on('error', () => {})

  async function* read(): AsyncGenerator<Buffer> {
    while (!socket.destroyed) {
      next = Promise.withResolvers()
      socket.resume()
      const length = await next.promise
      if (length > 0) yield buffer.subarray(0, length)
    }
    if (socket.errored) throw socket.errored
  }
  return { chunks: read(), close: () => void socket.destroy() }
}
