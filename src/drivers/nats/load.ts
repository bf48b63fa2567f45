/** Loads a snapshot into a server under an isolated stream configuration and recreates missing consumers. */
import { createReadStream } from 'node:fs'
import { HoldfastError } from '../../core/errors.ts'
import type { StreamConfig, StreamInfo, StreamState } from './answers.ts'
import { API_ERRORS, parseApiResponse, findStream, isApiError, type JetStream } from './jetstream.ts'
import { RESTORE_MARKER_KEY } from './quiet.ts'

export interface LoadStreamOptions {
  /** Its metadata must carry this attempt's marker, which identifies a partial stream as safe to delete. */
  config: StreamConfig
  state: StreamState
  /** Path of the complete snapshot. It is downloaded first, because the server aborts a restore after a pause of five seconds. */
  file: string
  signal: AbortSignal
  /** Called with the total number of bytes that the server has acknowledged. */
  onBytes(bytes: number): void
}

const CHUNK = 512 * 1024
const IN_FLIGHT = 8
const CHUNK_TIMEOUT_MS = 60_000

/**
 * Restores a stream from a snapshot file. A failed restore leaves a partial stream that accepts messages, so that stream is deleted if it
 * carries this attempt's marker.
 * @throws INTEGRITY if the server reports the snapshot as damaged.
 */
export async function loadStream(js: JetStream, load: LoadStreamOptions): Promise<StreamInfo> {
  const { config, state } = load
  const apiSubject = `STREAM.RESTORE.${config.name}`
  const { deliver_subject: subject } = await js.ask<{ deliver_subject: string }>(apiSubject, { config, state })
  try {
    await sendFile(js, subject, load)
    const made = await js.nc.request(subject, '', { timeout: CHUNK_TIMEOUT_MS * 10 })
    return parseApiResponse<StreamInfo>(made.string(), apiSubject)
  } catch (error) {
    if (!isApiError(error, API_ERRORS.exists)) await removePartial(js, config)
    throw restoreError(config.name, error)
  }
}

async function sendFile(js: JetStream, subject: string, { config, file, signal, onBytes }: LoadStreamOptions): Promise<void> {
  const chunkBytes = Math.min(CHUNK, (js.nc.info?.max_payload ?? CHUNK) - 4096)
  const sent: Promise<void>[] = []
  let taken = 0
  const send = async (chunk: Buffer) => {
    const reply = await js.nc.request(subject, chunk, { timeout: CHUNK_TIMEOUT_MS })
    // An empty reply is the acknowledgement. Any other reply carries an error.
    if (reply.data.length > 0) parseApiResponse(reply.string(), `STREAM.RESTORE.${config.name}`)
    taken += chunk.length
    onBytes(taken)
  }
  try {
    for await (const chunk of createReadStream(file, { highWaterMark: chunkBytes })) {
      signal.throwIfAborted()
      const sending = send(chunk as Buffer)
      // Avoid an unhandled rejection: the promise is awaited below, possibly after it has failed.
      sending.catch(() => {})
      sent.push(sending)
      if (sent.length >= IN_FLIGHT) await sent.shift()
    }
    await Promise.all(sent)
  } catch (error) {
    await Promise.allSettled(sent)
    throw error
  }
}

/** Deletes this attempt's partial stream. If the connection is closed, the next attempt finds the stream by its marker. */
async function removePartial(js: JetStream, { name, metadata }: StreamConfig): Promise<void> {
  if (js.nc.isClosed()) return
  const found = await findStream(js, name).catch(() => undefined)
  if (found && found.config.metadata?.[RESTORE_MARKER_KEY] === metadata?.[RESTORE_MARKER_KEY]) await js.ask(`STREAM.DELETE.${name}`)
}

const DAMAGED =
  /corrupt input|crc mismatch|invalid archive|truncated|unexpected EOF|: EOF|unexpected content|invalid tar header|out of order/i

function restoreError(stream: string, error: unknown): unknown {
  if (!(error instanceof HoldfastError) || error.details['errCode'] === undefined || !DAMAGED.test(error.message)) return error
  return new HoldfastError('INTEGRITY', `the snapshot of ${stream} is damaged: ${error.message}`, { object: stream, cause: error })
}
