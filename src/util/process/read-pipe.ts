/** Reads a named pipe into one buffer. */
import { Socket, type SocketConstructorOpts } from 'node:net'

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
