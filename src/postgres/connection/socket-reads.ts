/** Lets a caller parse what the server sends instead of pg, with as few allocations as the socket allows. */
import { Socket, type SocketConstructorOpts } from 'node:net'
import type { Duplex } from 'node:stream'
import { reclaimBuffers } from '../../util/process/reclaim-buffers.ts'

/** The event of a buffered socket for each read. While it has no listener, pg gets a copy as the event `data`. */
const READ_EVENT = 'read'
const BUFFER_BYTES = 256 * 1024

/**
 * Creates a socket for pg that reads into one buffer. Node otherwise allocates a buffer for each read, and collecting
 * those took a tenth of the time of a thread that reads a table. TLS on top of the socket still allocates them.
 */
export function createBufferedSocket(): Socket {
  const buffer = Buffer.allocUnsafeSlow(BUFFER_BYTES)
  function callback(length: number): boolean {
    const chunk = buffer.subarray(0, length)
    if (!socket.emit(READ_EVENT, chunk)) socket.emit('data', Buffer.from(chunk))
    return true
  }
  const socket: Socket = new Socket({ onread: { buffer, callback } } as SocketConstructorOpts)
  return socket
}

/**
 * Passes each read of a session's socket to `read` instead of pg, until `stop` is called. A chunk may be overwritten
 * by the next read. `passToPg` keeps the bytes that it gets.
 */
export function interceptReads(socket: Duplex, read: (chunk: Buffer) => void) {
  const [passToPg] = socket.listeners('data') as [(bytes: Buffer) => void]
  function readAllocated(chunk: Buffer): void {
    read(chunk)
    reclaimBuffers(chunk.length)
  }
  socket.off('data', passToPg).on('data', readAllocated).on(READ_EVENT, read)
  return {
    passToPg,
    stop: () => void socket.off(READ_EVENT, read).off('data', readAllocated).on('data', passToPg).resume(),
  }
}
