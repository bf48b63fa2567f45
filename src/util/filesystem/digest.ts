/** BLAKE3 digests of files and of unordered collections. */
import { open } from 'node:fs/promises'
import { blake3, Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, messageOf } from '../../core/errors.ts'
import { noteProgress } from '../concurrency/watchdog.ts'

/**
 * Returns the BLAKE3 of a file as 64 hex digits, without loading the file into memory.
 *
 * @throws PROCESS_FAILED if the file cannot be read.
 * @throws CANCELLED if the signal is aborted.
 */
export async function digestOfFile(path: string, signal?: AbortSignal): Promise<string> {
  const hasher = new Blake3Hasher()
  try {
    const file = await open(path)
    try {
      // One buffer serves all reads, because collecting new buffers costs as much CPU time as hashing them.
      const buffer = Buffer.allocUnsafeSlow(Math.min(1024 * 1024, (await file.stat()).size + 4096))
      for (let count = -1; count !== 0; noteProgress()) {
        signal?.throwIfAborted()
        count = (await file.read(buffer)).bytesRead
        hasher.update(buffer.subarray(0, count))
      }
    } finally {
      await file.close()
    }
  } catch (error) {
    if (signal?.aborted) throw errors.cancelled(`reading ${path} was cancelled`, { object: path, cause: error })
    throw errors.processFailed(`Cannot read ${path}: ${messageOf(error)}`, { object: path, cause: error })
  }
  return hasher.digest('hex')
}

interface UnorderedDigest {
  add(entry: string | Buffer): void
  /** Adds an entry whose BLAKE3 hash is already known, given in hex. */
  addDigest(blake3: string): void
  /** Returns the digest as 64 hex digits. */
  hex(): string
}

const MASK = (1n << 256n) - 1n

/** Creates a digest that does not depend on the order of its entries: the sum of their BLAKE3 hashes modulo 2^256. */
export function createUnorderedDigest(): UnorderedDigest {
  let sum = 0n
  const addDigest = (digest: string) => {
    sum = (sum + BigInt(`0x${digest}`)) & MASK
  }
  return {
    add: (entry) => addDigest(blake3(entry).toString('hex')),
    addDigest,
    hex: () => sum.toString(16).padStart(64, '0'),
  }
}
