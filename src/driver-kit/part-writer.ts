/** Writes an artifact piece by piece while it is being uploaded. */
import { once } from 'node:events'
import { PassThrough, type Readable } from 'node:stream'
import type { Artifact } from '../core/records/schemas.ts'

/** The writing end of an upload. The caller must call `end` or `abort`. */
export interface PartWriter {
  /** Resolves when the upload can accept more data. Rejects with the upload's error if it failed. */
  write(piece: Buffer | string): Promise<void>
  end(): Promise<Artifact>
  /** Aborts the upload without storing the artifact. Resolves when the upload has ended. */
  abort(reason: unknown): Promise<void>
}

/** Minimum size of a write to the upload stream. Smaller pieces are buffered and combined. */
const WRITE_BUFFER_BYTES = 256 * 1024

/** Starts `upload`, which must read the stream to its end, and returns the writer for that stream. */
export function openPartWriter(upload: (stream: Readable) => Promise<Artifact>): PartWriter {
  const stream = new PassThrough({ highWaterMark: 1024 * 1024 })
  // The upload reports stream errors. This listener only prevents an unhandled `error` event.
  stream.on('error', () => {})
  const failed = new AbortController()
  const stored = upload(stream)
  stored.catch(() => {
    failed.abort()
    stream.destroy()
  })
  const pieces: Buffer[] = []
  let bufferedBytes = 0
  return {
    async write(piece) {
      const bytes = typeof piece === 'string' ? Buffer.from(piece) : piece
      pieces.push(bytes)
      bufferedBytes += bytes.length
      if (bufferedBytes < WRITE_BUFFER_BYTES) return
      bufferedBytes = 0
      if (!stream.write(Buffer.concat(pieces.splice(0))))
        await once(stream, 'drain', { signal: failed.signal }).catch(() => stored)
    },
    end() {
      stream.end(Buffer.concat(pieces.splice(0)))
      return stored
    },
    async abort(reason) {
      stream.destroy(reason instanceof Error ? reason : new Error(String(reason)))
      await stored.catch(() => {})
    },
  }
}
