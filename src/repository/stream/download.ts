/**
 * Downloads the stored bytes of an artifact, resumes after connection failures, and checks the result against the
 * manifest.
 */
import { Readable } from 'node:stream'
import { setTimeout as delay } from 'node:timers/promises'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { StoredObject } from '../../core/records/schemas.ts'
import { reclaimBuffers } from '../../util/process/reclaim-buffers.ts'
import type { StoreReader } from '../stores/store.ts'

export interface DownloadOptions {
  signal?: AbortSignal
  /** Maximum number of times that an interrupted download is resumed; 8 by default. */
  resumes?: number
  /** Receives the size of each downloaded chunk. */
  onBytes?(bytes: number): void
}

interface ArtifactDownload {
  stream: Readable
  /** Returns the INTEGRITY error if the download has detected a wrong size or digest, and otherwise undefined. */
  problem(): HoldfastError | undefined
}

/**
 * Compares an object's size and stored CRC32 with the manifest, without downloading it.
 *
 * @throws INTEGRITY if the object is missing or differs.
 */
export async function requireStoredObject(store: StoreReader, artifact: StoredObject): Promise<void> {
  const info = await store.head(artifact.key)
  if (!info) throw damagedArtifactError(artifact, `${artifact.key} is missing from the repository`)
  if (info.size !== artifact.storedBytes)
    throw damagedArtifactError(
      artifact,
      `${artifact.key} has ${info.size} bytes, but its manifest says ${artifact.storedBytes}`,
    )
  const expected = artifact.storeChecksum?.value
  if (expected && info.crc32 && info.crc32 !== expected)
    throw damagedArtifactError(
      artifact,
      `${artifact.key} has the checksum ${info.crc32}, but its manifest says ${expected}`,
    )
}

/**
 * Streams the stored bytes of an artifact. The last chunk is withheld until the size and BLAKE3 digest match; otherwise
 * the stream fails with INTEGRITY.
 */
export function downloadArtifact(
  store: StoreReader,
  artifact: StoredObject,
  options: DownloadOptions = {},
): ArtifactDownload {
  let problem: HoldfastError | undefined
  async function* verified(): AsyncGenerator<Buffer> {
    const hasher = new Blake3Hasher()
    let size = 0
    let withheld: Buffer | undefined
    for await (const chunk of readWithResume(store, artifact, options)) {
      hasher.update(chunk)
      size += chunk.length
      reclaimBuffers(chunk.length)
      options.onBytes?.(chunk.length)
      if (withheld) yield withheld
      withheld = chunk
    }
    const digest = hasher.digest('hex')
    if (size !== artifact.storedBytes)
      problem = damagedArtifactError(
        artifact,
        `${artifact.key} has ${size} bytes, but its manifest says ${artifact.storedBytes}`,
      )
    else if (digest !== artifact.blake3)
      problem = damagedArtifactError(
        artifact,
        `${artifact.key} has the BLAKE3 ${digest}, but its manifest says ${artifact.blake3}`,
      )
    if (problem) throw problem
    if (withheld) yield withheld
  }
  const stream = Readable.from(verified(), { objectMode: false })
  // Consumers still receive errors. This handler keeps an error from crashing the worker after the consumer has stopped
  // reading.
  stream.on('error', () => {})
  return { stream, problem: () => problem }
}

/** Yields the object's bytes and resumes from the current offset after a retryable error. */
async function* readWithResume(
  store: StoreReader,
  artifact: StoredObject,
  { signal, resumes = 8 }: DownloadOptions,
): AsyncGenerator<Buffer> {
  let at = 0
  for (let failures = 0; ; ) {
    try {
      const stream = await store.get(artifact.key, { start: at, signal })
      for await (const chunk of stream as AsyncIterable<Buffer>) {
        at += chunk.length
        yield chunk
      }
      return
    } catch (error) {
      if (signal?.aborted)
        throw errors.cancelled(`the download of ${artifact.key} was cancelled`, { object: artifact.key, cause: error })
      if (error instanceof HoldfastError && !error.retryable) throw error
      failures += 1
      if (failures > resumes) {
        throw errors.storeUnreachable(
          `the download of ${artifact.key} was interrupted ${failures} times, last after ${at} of ${artifact.storedBytes} bytes: ${messageOf(error)}`,
          { object: artifact.key, cause: error },
        )
      }
      await delay(Math.min(100 * 2 ** failures, 5_000), undefined, { signal })
    }
  }
}

function damagedArtifactError(artifact: StoredObject, message: string): HoldfastError {
  return errors.integrity(message, { object: artifact.key, details: { isDamaged: true } })
}
