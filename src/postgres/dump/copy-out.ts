/**
 * Reads the output of `COPY … TO STDOUT` from the socket of a session. The server sends one message for each row, and
 * pg-copy-streams creates several objects for each message, which takes longer than all other work on a row.
 *
 * @see https://www.postgresql.org/docs/current/protocol-flow.html#PROTOCOL-COPY
 */
import type { Duplex } from 'node:stream'
import type { Connection } from 'pg'
import type { Client } from '../connection/client.ts'
import { interceptReads } from '../connection/socket-reads.ts'

/** Receives COPY text, in parts that may end anywhere. */
export interface CopyReceiver {
  /**
   * Receives the bytes of `chunk` from `from` up to but excluding `to`. It may overwrite all bytes before `to`.
   *
   * @param view - A view of the whole chunk.
   */
  add(chunk: Buffer, view: DataView, from: number, to: number): void
  /** Called at the end of each chunk. If it returns a promise, the socket is not read until that has resolved. */
  pause(): Promise<unknown> | undefined
}

/** A message begins with its type and its length, which includes the four bytes of the length itself. */
const HEADER_BYTES = 5
const COPY_DATA = 0x64
/** ErrorResponse and ReadyForQuery. */
const LAST_MESSAGES = [0x45, 0x5a]

/**
 * Runs one COPY statement, and returns the number of rows that the server reports.
 *
 * @throws The error of the server, of the connection or of `receiver`. The last of these closes the session.
 */
export function copyOut(client: Client, text: string, receiver: CopyReceiver): Promise<number> {
  const { promise, resolve, reject } = Promise.withResolvers<number>()
  let rows = Number.NaN
  const query = {
    text,
    submit(connection: Connection): void {
      interceptCopyData(connection.stream, receiver, reject)
      connection.query(query.text)
    },
    handleCommandComplete(tag: { text: string }): void {
      rows = Number(tag.text.split(' ')[1])
    },
    handleReadyForQuery: () => resolve(rows),
    handleError: reject,
  }
  client.query(query)
  return promise
}

/** Passes the content of CopyData messages to `receiver`, and all other messages to pg, until the statement ends. */
function interceptCopyData(socket: Duplex, receiver: CopyReceiver, fail: (error: unknown) => void): void {
  const { passToPg, stop } = interceptReads(socket, read)
  const parser = new CopyParser(receiver, passToPg)

  function read(chunk: Buffer): void {
    try {
      const rest = parser.push(chunk)
      const paused = receiver.pause()
      if (rest) {
        stop()
        passToPg(rest)
      } else if (paused) {
        socket.pause()
        void paused.then(() => socket.resume())
      }
    } catch (error) {
      fail(error)
      socket.destroy()
    }
  }
}

class CopyParser {
  readonly #receiver: CopyReceiver
  readonly #passToPg: (bytes: Buffer) => void
  /** The header of the current message, and the number of its bytes so far if it is incomplete. */
  readonly #header = Buffer.alloc(HEADER_BYTES)
  #headerBytes = 0
  /** The missing bytes of the current message. */
  #remaining = 0
  #isData = false

  constructor(receiver: CopyReceiver, passToPg: (bytes: Buffer) => void) {
    this.#receiver = receiver
    this.#passToPg = passToPg
  }

  /** If the last message of the statement begins in the chunk, returns all bytes from its start. */
  push(chunk: Buffer): Buffer | undefined {
    const view = new DataView(chunk.buffer, chunk.byteOffset, chunk.length)
    for (let at = 0; at < chunk.length; ) {
      // The usual case is a row whose header is in one chunk.
      if (
        this.#remaining === 0 &&
        this.#headerBytes === 0 &&
        chunk[at] === COPY_DATA &&
        at + HEADER_BYTES < chunk.length
      ) {
        this.#isData = true
        this.#remaining = view.getInt32(at + 1) - 4
        at += HEADER_BYTES
      }

      // pg gets copies, because it keeps an incomplete message, and the receiver may overwrite the chunk.
      if (this.#remaining > 0) {
        const to = Math.min(at + this.#remaining, chunk.length)
        if (this.#isData) this.#receiver.add(chunk, view, at, to)
        else this.#passToPg(Buffer.from(chunk.subarray(at, to)))
        this.#remaining -= to - at
        at = to
        continue
      }

      // Any other header is collected byte by byte.
      this.#header[this.#headerBytes++] = chunk[at++] as number
      if (this.#headerBytes < HEADER_BYTES) continue
      const type = this.#header[0] as number
      if (LAST_MESSAGES.includes(type)) return Buffer.concat([this.#header, chunk.subarray(at)])
      this.#headerBytes = 0
      this.#isData = type === COPY_DATA
      this.#remaining = this.#header.readInt32BE(1) - 4
      if (!this.#isData) this.#passToPg(Buffer.from(this.#header))
    }
    return undefined
  }
}
