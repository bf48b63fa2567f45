/** What every store accepts as a key: plain enough to be an object's name, a file's path and a line of a listing. */
import { HoldfastError } from '../core/errors.ts'

const MAX_KEY_LENGTH = 900
const MAX_SEGMENT_LENGTH = 250

/**
 * Checks that a key is valid as an S3 object name, as a file path and as a line of a listing.
 *
 * @throws INPUT_INVALID if some store cannot hold the key, or if it would escape the repository's root.
 */
export function validateObjectKey(key: string): void {
  const problem = findKeyProblem(key)
  if (problem)
    throw new HoldfastError('INPUT_INVALID', `the object key ${JSON.stringify(key)} ${problem}`, {
      object: key,
      next: 'use letters, digits, ".", "_", "-" and single "/"',
    })
}

function findKeyProblem(key: string): string | undefined {
  if (key === '' || key.length > MAX_KEY_LENGTH) return `has ${key.length} characters; 1 to ${MAX_KEY_LENGTH} are possible`
  if (!/^[\x20-\x7e]+$/.test(key) || key.includes('\\')) return 'has characters other than printable ASCII'
  const segments = key.split('/')
  if (segments.some((segment) => segment === '')) return 'has an empty segment'
  if (segments.some((segment) => segment.startsWith('.'))) return 'has a segment that begins with "."'
  if (segments.some((segment) => segment.length > MAX_SEGMENT_LENGTH)) return `has a segment of more than ${MAX_SEGMENT_LENGTH} characters`
  return undefined
}

/** Compares keys in byte order, as S3 lists them. */
export function compareKeys(a: string, b: string): number {
  return a < b ? -1 : a > b ? 1 : 0
}
