/**
 * Keeps the garbage of large streams cheap.
 *
 * Node allocates a buffer for each read. V8 collects its young generation when that is full of objects, and such buffers
 * hardly fill it. Their memory triggers collections of the whole heap instead, which took two thirds of the worker's CPU
 * time in a restore with Node 24.
 */
import { setFlagsFromString } from 'node:v8'
import { runInNewContext } from 'node:vm'

/** With a shorter interval, more buffers are still in use after two collections, and move to the old generation. */
const INTERVAL_BYTES = 4 * 1024 ** 2

let allocatedBytes = 0
let collect = globalThis.gc

/** Counts the bytes of a short-lived buffer, and collects the young generation after every 4 MiB. */
export function reclaimBuffers(bytes: number): void {
  allocatedBytes += bytes
  if (allocatedBytes < INTERVAL_BYTES) return
  allocatedBytes = 0
  collect ??= exposeCollector()
  collect?.({ type: 'minor' })
}

/**
 * Frees a buffer that has its own memory now, because V8 starts a collection only after 64 MB of such garbage. No I/O
 * may still use it.
 */
export function releaseMemory({ buffer }: Buffer): void {
  ;(buffer as ArrayBuffer).transfer(0)
}

/** Returns undefined if another thread has reset the flag meanwhile, which all threads share. */
function exposeCollector(): NodeJS.GCFunction | undefined {
  setFlagsFromString('--expose-gc')
  const exposed = runInNewContext('globalThis.gc')
  setFlagsFromString('--no-expose-gc')
  return exposed
}
