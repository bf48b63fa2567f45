/** The file names, object keys and signed records of a WAL archive, as specified in FORMAT.md. */
import { HoldfastError } from '../core/errors.ts'
import { validateObjectKey } from '../storage/keys.ts'

/** Outside the root of the recovery points, so that listing those does not scan WAL segments. */
const WAL_ROOT = 'holdfast/wal/v1/'
const RECORD_FILE = 'wal.json'
/** The folder for files whose names are not PostgreSQL WAL names. */
const OTHER_FOLDER = 'other'
const MAX_NAME_LENGTH = 200

export type WalKind = 'segment' | 'partial' | 'backup' | 'history' | 'other'

export interface WalName {
  name: string
  kind: WalKind
  /** Set only for PostgreSQL WAL names. */
  timeline?: number
}

const NAME_PATTERNS: [WalKind, RegExp][] = [
  ['segment', /^[0-9A-F]{24}$/],
  ['partial', /^[0-9A-F]{24}\.partial$/],
  ['backup', /^[0-9A-F]{24}\.[0-9A-F]{8}\.backup$/],
  ['history', /^[0-9A-F]{8}\.history$/],
]

/**
 * Classifies a file name and extracts its timeline. Names that PostgreSQL does not use have the kind `other`.
 *
 * @throws INPUT_INVALID unless the name is a valid key segment of at most 200 characters.
 */
export function parseWalName(name: string): WalName {
  if (name === '' || name.length > MAX_NAME_LENGTH || name.includes('/') || !isValidKey(name)) {
    throw new HoldfastError('INPUT_INVALID', `Cannot archive a file named ${JSON.stringify(name)}`, {
      object: name,
      next: `use 1 to ${MAX_NAME_LENGTH} printable ASCII characters without "/" and "\\", and not "." as the first one`,
    })
  }
  const [kind] = NAME_PATTERNS.find(([, form]) => form.test(name)) ?? ['other' as const]
  return kind === 'other' ? { name, kind } : { name, kind, timeline: Number.parseInt(name.slice(0, 8), 16) }
}

function isValidKey(name: string): boolean {
  try {
    validateObjectKey(name)
    return true
  } catch {
    return false
  }
}

export const archivePrefix = (archive: string): string => `${WAL_ROOT}${archive}/`

/** Returns the key prefix of a file's record and data objects. */
export function walFilePrefix(archive: string, { name, timeline }: WalName): string {
  return `${archivePrefix(archive)}${timeline === undefined ? OTHER_FOLDER : name.slice(0, 8)}/${name}/`
}

export const walRecordKey = (archive: string, name: WalName): string => `${walFilePrefix(archive, name)}${RECORD_FILE}`

/** Returns the file name that a key belongs to, and whether the key is its record. Returns undefined for unrelated keys. */
export function parseWalKey(archive: string, key: string): { name: string; isRecord: boolean } | undefined {
  const [, name, file] = /^[^/]+\/([^/]+)\/([^/]+)$/.exec(key.slice(archivePrefix(archive).length)) ?? []
  return name === undefined ? undefined : { name, isRecord: file === RECORD_FILE }
}
