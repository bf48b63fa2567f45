/** Uploads a stream of unknown length in parts, with bounded memory and an optional bandwidth limit. */
import type { Readable } from 'node:stream'
import { setTimeout as delay } from 'node:timers/promises'
import { crc32 } from 'node:zlib'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, HoldfastError } from '../../core/errors.ts'
import { allowSilence } from '../../util/concurrency/watchdog.ts'
import { releaseMemory } from '../../util/process/reclaim-buffers.ts'
import { type Store, type MultipartUpload, encodeCrc32 } from '../stores/store.ts'

export interface UploadOptions {
  signal?: AbortSignal
  bandwidth?: BandwidthLimiter
  /** Called with the running totals after each part is stored. */
  onStored?(stored: { bytes: number; parts: number }): void
  /** Size of the first part in bytes; 8 MiB by default. */
  firstPartBytes?: number
}

/**
 * Stores a stream at the key. The object becomes visible only after its last byte. On an error or abort, the stream is
 * destroyed and the upload is aborted.
 *
 * @returns The size in bytes, the BLAKE3 digest in hex, and the CRC32 in base64.
 * @throws STORE_CONFLICT if an object already exists at the key.
 */
export async function uploadStream(store: Store, key: string, stream: Readable, options: UploadOptions = {}) {
  const sender = createPartUploader(store, key, options)
  const hasher = new Blake3Hasher()
  let runningCrc = 0
  let size = 0
  try {
    for await (const chunk of stream as AsyncIterable<Buffer>) {
      options.signal?.throwIfAborted()
      hasher.update(chunk)
      runningCrc = crc32(chunk, runningCrc)
      size += chunk.length
      await sender.write(chunk)
    }
    const whole = { size, crc32: encodeCrc32(runningCrc) }
    await sender.finish(whole)
    return { ...whole, blake3: hasher.digest('hex') }
  } catch (error) {
    stream.destroy()
    await sender.abort()
    throw options.signal?.aborted && !(error instanceof HoldfastError)
      ? errors.cancelled(`the upload of ${key} was cancelled`, { object: key, cause: error })
      : error
  }
}

function createPartUploader(store: Store, key: string, options: UploadOptions) {
  const failed = new AbortController()
  const signal = options.signal ? AbortSignal.any([options.signal, failed.signal]) : failed.signal
  const inFlight = new Set<Promise<void>>()
  const freeBuffers: Buffer[] = []
  const stored = { bytes: 0, parts: 0 }
  let upload: MultipartUpload | undefined
  let failure: unknown
  let number = 1
  let filled = 0
  let buffer: Buffer | undefined

  const getBufferSize = (part: number) => getPartSize(part, store.minPartBytes, options.firstPartBytes)

  // Allocate outside Node's buffer pool and reuse the buffers, because the garbage collector frees them too slowly.
  const acquireBuffer = (part: number): Buffer => {
    const bytes = getBufferSize(part)
    if (freeBuffers[0] && freeBuffers[0].length !== bytes) freeBuffers.splice(0).forEach(releaseMemory)
    return freeBuffers.pop() ?? takeSpareBuffer(bytes) ?? Buffer.allocUnsafeSlow(bytes)
  }

  const send = async (part: number, whole: Buffer, bytes: number): Promise<void> => {
    try {
      await options.bandwidth?.take(bytes, signal)
      await upload?.part(part, whole.subarray(0, bytes), signal)
      if (whole.length === getBufferSize(number)) freeBuffers.push(whole)
      else releaseMemory(whole)
      stored.bytes += bytes
      stored.parts += 1
      options.onStored?.({ ...stored })
    } catch (error) {
      failure ??= error
      failed.abort(error)
    }
  }

  const flush = async (): Promise<void> => {
    if (!buffer) return
    upload ??= await store.startUpload(key)
    while (inFlight.size >= getPartConcurrency(buffer.length)) await Promise.race(inFlight)
    if (failure) throw failure
    const sending: Promise<void> = send(number, buffer, filled).finally(() => inFlight.delete(sending))
    inFlight.add(sending)
    number += 1
    buffer = undefined
    filled = 0
  }

  return {
    async write(chunk: Buffer) {
      for (let at = 0; at < chunk.length; ) {
        // Flush a full buffer only when more data follows, so that a stream that fits in one part needs only one
        // request.
        if (buffer && filled === getBufferSize(number)) await flush()
        buffer ??=
          number === 1 ? Buffer.allocUnsafeSlow(Math.min(SMALL_STREAM_BYTES, getBufferSize(1))) : acquireBuffer(number)
        if (filled === buffer.length) {
          const small = buffer
          buffer = acquireBuffer(number)
          small.copy(buffer)
        }
        const taken = Math.min(chunk.length - at, buffer.length - filled)
        chunk.copy(buffer, filled, at, at + taken)
        filled += taken
        at += taken
      }
      if (failure) throw failure
    },

    async finish(whole: { size: number; crc32: string }) {
      if (!upload) {
        await putSinglePart(store, key, buffer?.subarray(0, filled) ?? Buffer.alloc(0), options)
        if (buffer?.length === FIRST_PART_BYTES) keepSpareBuffer(buffer)
        return
      }
      await flush()
      await Promise.all(inFlight)
      freeBuffers.splice(0).forEach(keepSpareBuffer)
      if (failure) throw failure
      signal.throwIfAborted()
      await upload.complete(whole)
    },

    async abort() {
      failed.abort()
      await Promise.all(inFlight)
      await upload?.abort()
    },
  }
}

/**
 * Buffers of completed uploads. A backup with many objects would otherwise allocate as much memory as it uploads, and
 * each allocation of this size can start a full garbage collection.
 */
const spareBuffers: Buffer[] = []
const MAX_SPARE_BUFFERS = 4
const SPARE_BUFFER_MS = 5_000
let spareTimer: NodeJS.Timeout | undefined

const takeSpareBuffer = (bytes: number) => (bytes === FIRST_PART_BYTES ? spareBuffers.pop() : undefined)

function keepSpareBuffer(buffer: Buffer): void {
  if (buffer.length === FIRST_PART_BYTES && spareBuffers.length < MAX_SPARE_BUFFERS) spareBuffers.push(buffer)
  else releaseMemory(buffer)
  clearTimeout(spareTimer)
  spareTimer = setTimeout(() => spareBuffers.splice(0).forEach(releaseMemory), SPARE_BUFFER_MS).unref()
}

async function putSinglePart(store: Store, key: string, body: Buffer, options: UploadOptions): Promise<void> {
  await options.bandwidth?.take(body.length, options.signal)
  options.signal?.throwIfAborted()
  if ((await store.put(key, body, { ifAbsent: true })) === 'exists') {
    throw errors.storeConflict(`Cannot upload ${key}: a different object already exists at this key`, { object: key })
  }
  options.onStored?.({ bytes: body.length, parts: 1 })
}

/** A limit on bytes per second that several uploads share. */
export interface BandwidthLimiter {
  /** Waits until the bandwidth limit allows sending this number of bytes. */
  take(bytes: number, signal?: AbortSignal): Promise<void>
}

/**
 * Creates a bandwidth limiter that spaces uploads evenly, and allows no burst after an idle period.
 *
 * @param limit - Bytes per second. A function is evaluated for every request and may return undefined for no limit.
 * @param now - A clock in milliseconds.
 */
export function createBandwidthLimiter(
  limit: number | (() => number | undefined),
  now: () => number = () => performance.now(),
): BandwidthLimiter {
  const limitNow = typeof limit === 'number' ? () => limit : limit
  let nextFreeAt = 0
  return {
    async take(bytes, signal) {
      const bytesPerSecond = limitNow()
      if (bytesPerSecond === undefined) return
      const start = Math.max(nextFreeAt, now())
      nextFreeAt = start + (bytes / bytesPerSecond) * 1000
      const wait = start - now()
      if (wait > 0) await allowSilence(delay(wait, undefined, { signal }))
    },
  }
}

const MIB = 1024 * 1024
const FIRST_PART_BYTES = 8 * MIB
/**
 * An upload begins with a buffer of this size, because allocating a whole part for a small object causes a garbage
 * collection.
 */
const SMALL_STREAM_BYTES = 64 * 1024
/** Memory limit for all parts that one upload sends at once. A part that exceeds the limit is sent alone. */
const MAX_IN_FLIGHT_BYTES = 32 * MIB
const MAX_PARTS_IN_FLIGHT = 4

/**
 * Returns the size in bytes of a part, numbered from 1. Sizes grow every 500 parts, so that 10,000 parts hold about 0.8
 * TiB.
 */
export function getPartSize(number: number, minBytes = 0, first = FIRST_PART_BYTES): number {
  return Math.max(minBytes, first * (1 + Math.floor((number - 1) / 500)))
}

/** Returns how many parts of this size may be uploaded concurrently. */
export function getPartConcurrency(bytes: number): number {
  return Math.max(1, Math.min(MAX_PARTS_IN_FLIGHT, Math.floor(MAX_IN_FLIGHT_BYTES / bytes)))
}
