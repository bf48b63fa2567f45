/** What is said of an object between here and the other host. */
import { createHash } from 'node:crypto'
import { HoldfastError } from '../core/errors.ts'
import type { ObjectInfo } from './store.ts'

export const sha256 = (body: Buffer): string => createHash('sha256').update(body).digest('hex')

/** Parses the output of `stat`: the size in bytes and the modification time in seconds. */
export function parseStatOutput(key: string, printed: string): ObjectInfo {
  const [size, modified] = printed.trim().split(' ').map(Number)
  return { key, size: size ?? 0, modified: new Date((modified ?? 0) * 1000) }
}

/** Creates the error for a SHA-256 mismatch. It is reported as STORE_UNREACHABLE, because a broken connection truncates the input. */
export function truncatedTransferError(key: string, body: Buffer): HoldfastError {
  return new HoldfastError('STORE_UNREACHABLE', `${key} arrived damaged: ${body.length} bytes were sent`, {
    object: key,
  })
}
