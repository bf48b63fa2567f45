/**
 * Lets a session read its socket into one buffer. Node otherwise allocates a buffer for each read, and collecting those
 * took a tenth of the time of a thread that reads a table.
 */
import { type OnReadOpts, Socket, type SocketConstructorOpts } from 'node:net'
import type { Duplex } from 'node:stream'
import type pg from 'pg'

/**
 * The event of the session's socket for each read. Its buffer is overwritten by the next read. While the event has no
 * listener, pg gets a copy as the event `data`.
 */
export const READ_EVENT = 'read'

const BUFFER_BYTES = 256 * 1024

/**
 * Returns the options of pg for such a session.
 *
 * @param getSocket - Returns the session's current socket, which TLS replaces.
 */
export function withReadBuffer(ssl: pg.ClientConfig['ssl'], getSocket: () => Duplex): pg.ClientConfig {
  const buffer = Buffer.allocUnsafeSlow(BUFFER_BYTES)
  const onread: OnReadOpts = {
    buffer,
    callback(length) {
      const chunk = buffer.subarray(0, length)
      const socket = getSocket()
      if (!socket.emit(READ_EVENT, chunk)) socket.emit('data', Buffer.from(chunk))
      return true
    },
  }
  return {
    stream: () => new Socket({ onread } as SocketConstructorOpts),
    ssl: ssl && Object.assign({ onread }, ssl),
  }
}
