/** BLAKE3 digests of files and of unordered collections. */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { readChunks } from '../../process/local-files.ts'

/**
 * Returns the BLAKE3 of a file as 64 hex digits, without loading the file into memory.
 *
 * @throws PROCESS_FAILED if the file cannot be read.
 * @throws CANCELLED if the signal is aborted.
 */
export async function digestOfFile(path: string, signal?: AbortSignal): Promise<string> {
  const hasher = new Blake3Hasher()
  try {
    for await (const chunk of readChunks(path, signal)) hasher.update(chunk)
  } catch (error) {
    if (signal?.aborted) throw new HoldfastError('CANCELLED', `reading ${path} was cancelled`, { object: path, cause: error })
    throw new HoldfastError('PROCESS_FAILED', `Cannot read ${path}: ${messageOf(error)}`, { object: path, cause: error })
  }
  return hasher.digest('hex')
}
