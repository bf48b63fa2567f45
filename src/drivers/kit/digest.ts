/** BLAKE3 digests of files and of unordered collections. */
import { type FileHandle, open } from 'node:fs/promises'
import { blake3, Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, messageOf } from '../../core/errors.ts'
import { noteProgress } from '../../process/watchdog.ts'

/**
 * Yields the content of a file in chunks of up to 256 KiB. Each chunk is overwritten by the next one, which saves an allocation, and counts as
 * progress.
 */
export async function* readIntoOneBuffer(file: FileHandle, signal?: AbortSignal): AsyncGenerator<Buffer> {
  const buffer = Buffer.allocUnsafeSlow(256 * 1024)
  for (;;) {
    signal?.throwIfAborted()
    const { bytesRead } = await file.read(buffer)
    if (bytesRead === 0) return
    noteProgress()
    yield buffer.subarray(0, bytesRead)
  }
}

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
      for await (const chunk of readIntoOneBuffer(file, signal)) hasher.update(chunk)
    } finally {
      await file.close()
    }
  } catch (error) {
    if (signal?.aborted) throw errors.cancelled(`reading ${path} was cancelled`, { object: path, cause: error })
    throw errors.processFailed(`Cannot read ${path}: ${messageOf(error)}`, { object: path, cause: error })
  }
  return hasher.digest('hex')
}

export interface UnorderedDigest {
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
