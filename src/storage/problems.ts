/** What can be wrong with an object, in the same words in every store. */
import { HoldfastError } from '../core/errors.ts'

export function objectNotFoundError(store: string, key: string, cause?: unknown): HoldfastError {
  return new HoldfastError('NOT_FOUND', `${store} has no object ${key}`, { object: key, cause })
}

/** Creates the error for an upload that was already completed or aborted. */
export function uploadNotFoundError(store: string, key: string, cause?: unknown): HoldfastError {
  return new HoldfastError(
    'NOT_FOUND',
    `Cannot continue the upload of ${key}: ${store} no longer has it, because it was completed or aborted`,
    {
      object: key,
      cause,
      retryable: true,
      next: 'start the run again',
    },
  )
}

export function objectExistsError(key: string, cause?: unknown): HoldfastError {
  return new HoldfastError('STORE_CONFLICT', `Cannot write ${key}: the repository already has an object there; it was kept`, {
    object: key,
    cause,
  })
}

/** Creates the error for an upload whose stored size or CRC32 differs from the data that was sent. */
export function uploadMismatchError(
  key: string,
  arrived: { size: number; crc32: string | undefined },
  sent: { size: number; crc32: string },
): HoldfastError {
  return new HoldfastError(
    'INTEGRITY',
    `${key} arrived damaged in the repository: ${sent.size} bytes with CRC32 ${sent.crc32} were sent, and ${arrived.size} bytes with CRC32 ${arrived.crc32 ?? '?'} arrived`,
    {
      object: key,
      next: 'nothing was published; start the backup again',
      retryable: true,
    },
  )
}
