import { PassThrough } from 'node:stream'
import type { Artifact } from '../../core/records.ts'
import type { ArtifactSink } from '../driver.ts'

/** Writes an artifact incrementally while it is being uploaded. */
export interface PartWriter {
  /** Resolves when the upload can accept more data. Rejects with the upload's error if it failed. */
  write(bytes: Buffer): Promise<void>
  end(): Promise<Artifact>
  /** Aborts the upload without storing the artifact. Resolves when the upload has ended. */
  abandon(why: unknown): Promise<void>
}

const WRITE_BUFFER_BYTES = 256 * 1024

export function openPart(sink: ArtifactSink, part: string, role: string): PartWriter {
  const stream = new PassThrough({ highWaterMark: 1024 * 1024 })
  stream.on('error', () => {})
  let failure: unknown
  const stored = sink.storeStream({ part, role, required: true, stream })
  stored.catch((error: unknown) => {
    failure = error
    stream.destroy()
  })
  let waiting: Buffer[] = []
  let bytes = 0
  const flush = async () => {
    const whole = Buffer.concat(waiting)
    waiting = []
    bytes = 0
    await new Promise<void>((done, failed) => stream.write(whole, (error) => (error ? failed(failure ?? error) : done())))
  }
  return {
    async write(piece) {
      waiting.push(piece)
      bytes += piece.length
      if (bytes >= WRITE_BUFFER_BYTES) await flush()
    },
    async end() {
      if (bytes > 0) await flush()
      stream.end()
      return stored
    },
    async abandon(why) {
      stream.destroy(why instanceof Error ? why : new Error(String(why)))
      await stored.catch(() => {})
    },
  }
}
