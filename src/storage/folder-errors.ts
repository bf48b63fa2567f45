/** Errors of the file system, as errors of a store. */
import { ERRORS, type ErrorCode, HoldfastError, messageOf } from '../core/errors.ts'

const CODE_BY_ERRNO: Record<string, ErrorCode> = {
  EACCES: 'STORE_DENIED',
  EPERM: 'STORE_DENIED',
  EROFS: 'STORE_DENIED',
  ENOSPC: 'SPACE_SHORT',
  EDQUOT: 'SPACE_SHORT',
  ENOENT: 'NOT_FOUND',
  // A path is used both as a file and as a directory.
  ENOTDIR: 'STORE_CONFLICT',
  EISDIR: 'STORE_CONFLICT',
  EEXIST: 'STORE_CONFLICT',
  ENOTSUP: 'STORE_UNSUPPORTED',
  EMLINK: 'STORE_UNSUPPORTED',
}

export function hasErrnoCode(error: unknown, ...codes: string[]): boolean {
  return error instanceof Error && 'code' in error && codes.includes(String(error.code))
}

/** Converts a file system error to a `HoldfastError` with a store error code. Returns a `HoldfastError` or `AbortError` unchanged. */
export function toFolderStoreError(error: unknown, action: string, object: string, next?: string): unknown {
  if (error instanceof HoldfastError || (error instanceof Error && error.name === 'AbortError')) return error
  const found = Object.keys(CODE_BY_ERRNO).find((name) => hasErrnoCode(error, name))
  const code = found ? (CODE_BY_ERRNO[found] as ErrorCode) : 'STORE_UNREACHABLE'
  return new HoldfastError(code, `Cannot ${action} ${object}: ${messageOf(error)}`, {
    object,
    cause: error,
    next: next ?? ERRORS[code].next,
  })
}
