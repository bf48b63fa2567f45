/**
 * Receives WAL over a physical replication connection.
 *
 * @see https://www.postgresql.org/docs/current/protocol-replication.html
 */
import { errors } from '../../core/errors.ts'
import { formatLsn, parseLsn } from '../../core/wal/lsns.ts'
import { waitAtMost } from '../../util/process/output.ts'
import { type Client, withClient } from '../connection/client.ts'
import { WAL_RECEIVER_NAME } from '../../contract/wal-stream.ts'

/** The server ends the connection if the receiver is silent for this long, and so delays its shutdown no longer. */
const SENDER_TIMEOUT = '30s'
/**
 * The connection counts as lost after this many pings without any message. The consumer then stores the WAL received so
 * far.
 */
const MAX_SILENT_PINGS = 15
const PING_INTERVAL_MS = 1_000
/** A message has at most 128 KiB. Beyond this limit, the WAL waits on the server. */
const MAX_QUEUED_MESSAGES = 64
const POSTGRES_EPOCH_MS = Date.UTC(2000, 0, 1)

/**
 * Runs `use` with a WAL sender that belongs to no database. Throws the errors of `connect`.
 *
 * @param slot - Appears in `pg_stat_replication`, so that other installations can tell that this slot is in use.
 */
export function withWalSender<T>(
  connection: string,
  signal: AbortSignal,
  use: (sender: Client) => Promise<T>,
  slot?: string,
): Promise<T> {
  const applicationName = slot ? `${WAL_RECEIVER_NAME} ${slot}` : WAL_RECEIVER_NAME
  return withClient(connection, { signal, applicationName, physicalReplication: { timeout: SENDER_TIMEOUT } }, use)
}

/** Returns the server's system identifier, its timeline, and the end of its durable WAL. */
export async function identifySystem(sender: Client): Promise<{ systemId: string; timeline: number; lsn: bigint }> {
  const [{ systemid, timeline, xlogpos }] = (await sender.query('IDENTIFY_SYSTEM')).rows
  return { systemId: systemid, timeline: Number(timeline), lsn: parseLsn(xlogpos) }
}

/** Returns the contents of a timeline's history file. Throws the server's error 58P01 if the file is missing. */
export const readTimelineHistory = async (sender: Client, timeline: number): Promise<string> =>
  String((await sender.query(`TIMELINE_HISTORY ${timeline}`)).rows[0].content)

/** A message from the server. `bytes` continues the WAL, and is empty in a keepalive. */
interface WalMessage {
  bytes: Buffer
  /** The server had WAL at least up to this position. */
  serverLsn: bigint
  /** True if the server waits for a confirmation of all that it has sent, as it does during a shutdown. */
  isUrgent: boolean
}

/**
 * Yields the WAL of a timeline from the position `from`, and a keepalive each second while the server is idle. Returns
 * when the server shuts down. The connection is unusable afterwards.
 *
 * It uses no slot and reports no flush position, so the server never counts it as a synchronous standby.
 *
 * @param getStoredLsn - Returns the position that the server shows as `write_lsn`.
 * @throws The server's error 58P01 if it has removed that WAL, or the error of a lost connection.
 */
export async function* receiveWal(
  sender: Client,
  { timeline, from, getStoredLsn }: { timeline: number; from: bigint; getStoredLsn(): bigint },
): AsyncGenerator<WalMessage> {
  const { connection } = sender
  const queue: Buffer[] = []
  let arrival = Promise.withResolvers<void>()
  let silentPings = 0
  let end: { error?: unknown } | undefined
  const finish = (error?: unknown) => {
    end ??= { error }
    arrival.resolve()
  }
  sender.query({
    submit: () => connection.query(`START_REPLICATION PHYSICAL ${formatLsn(from)} TIMELINE ${timeline}`),
    handleCopyData({ chunk }: { chunk: Buffer }) {
      silentPings = 0
      // The parser reuses its buffer.
      if (queue.push(Buffer.from(chunk)) >= MAX_QUEUED_MESSAGES) connection.stream.pause()
      arrival.resolve()
    },
    handleError: finish,
    handleCommandComplete: () => finish(),
    handleRowDescription() {},
    handleDataRow() {},
    handleReadyForQuery() {},
  })

  // A status is sent only between two messages, so the server notices a consumer that is stuck.
  let pingedAt = performance.now()
  const ping = () => {
    pingedAt = performance.now()
    if (queue.length === 0 && ++silentPings > MAX_SILENT_PINGS) finish(new Error('the server does not answer'))
    if (!end) sendStatus(sender, getStoredLsn())
  }

  try {
    for (let position = from; !end || queue.length > 0; ) {
      if (performance.now() - pingedAt >= PING_INTERVAL_MS) ping()
      const next = queue.shift()
      if (next) {
        const message = decodeMessage(next, position)
        position += BigInt(message.bytes.length)
        yield message
        if (message.isUrgent) ping()
      } else {
        arrival = Promise.withResolvers()
        connection.stream.resume()
        await waitAtMost(PING_INTERVAL_MS, arrival.promise)
      }
    }
    if (end.error) throw end.error
  } finally {
    connection.stream.destroy()
  }
}

/** Tells the server, during `receiveWal`, how far the WAL is stored. Does nothing if the connection is closed. */
export function sendStatus({ connection }: Client, storedLsn: bigint): void {
  const copying = connection as Client['connection'] & { sendCopyFromChunk(chunk: Buffer): void }
  copying.sendCopyFromChunk(encodeStatus(storedLsn))
}

/** Decodes an XLogData message, which must begin at `position`, or a keepalive. */
function decodeMessage(message: Buffer, position: bigint): WalMessage {
  if (message.toString('latin1', 0, 1) !== 'w')
    return { bytes: Buffer.alloc(0), serverLsn: message.readBigUInt64BE(1), isUrgent: message[17] === 1 }
  const start = message.readBigUInt64BE(1)
  if (start === position) return { bytes: message.subarray(25), serverLsn: message.readBigUInt64BE(9), isUrgent: false }
  throw errors.integrity(`The server sent the WAL at ${formatLsn(start)} instead of ${formatLsn(position)}`)
}

/** Encodes a standby status update that asks for a keepalive. Its flush and replay positions stay zero. */
function encodeStatus(written: bigint): Buffer {
  const status = Buffer.alloc(34)
  status.write('r')
  status.writeBigUInt64BE(written, 1)
  status.writeBigInt64BE(BigInt(Date.now() - POSTGRES_EPOCH_MS) * 1000n, 25)
  status[33] = 1
  return status
}
