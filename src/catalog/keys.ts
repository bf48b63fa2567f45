/** Builds and parses the object keys of a repository, as specified in FORMAT.md. */
import { HoldfastError } from '../core/errors.ts'
import { parsePointId, stamp } from '../core/ids.ts'

export const ROOT = 'holdfast/v1/'
/** Top-level folders whose names cannot be used for sources. */
export const RESERVED_NAMES = ['sets', 'index', 'evidence', 'heads'] as const

const NAME = /^[a-z0-9][a-z0-9_-]{0,62}$/
const WIDTH = 12

export function sourcePrefix(source: string): string {
  if (!NAME.test(source) || RESERVED_NAMES.includes(source as 'sets')) {
    throw new HoldfastError(
      'INPUT_INVALID',
      `"${source}" cannot be the name of a source: use lower case letters, digits, "-" and "_", and none of ${RESERVED_NAMES.join(', ')}`,
      { object: source },
    )
  }
  return `${ROOT}${source}/`
}

/** Returns the key prefix of all objects of a recovery point. */
export function pointPrefix(source: string, id: string): string {
  const prefix = sourcePrefix(source)
  if (!parsePointId(id))
    throw new HoldfastError('INPUT_INVALID', `"${id}" is not the id of a recovery point, like 20251018_214530_manual`, { object: id })
  return `${prefix}${id}/`
}

export const manifestKey = (source: string, id: string): string => `${pointPrefix(source, id)}manifest.json`
/** Returns the key of the marker that reserves a recovery point ID during a backup. */
export const reservationKey = (source: string, id: string): string => `${pointPrefix(source, id)}reserved.json`
/**
 * Returns the key prefix of a recovery point's artifacts. Each attempt uses different keys below it, so a stale attempt cannot overwrite
 * data.
 */
export const dataPrefix = (source: string, id: string): string => `${pointPrefix(source, id)}data/`
export const proofsPrefix = (source: string, id: string): string => `${pointPrefix(source, id)}proofs/`
export const holdsPrefix = (source: string, id: string): string => `${pointPrefix(source, id)}holds/`
/** Returns the key prefix of the age headers that key rotations added to a recovery point. */
export const rotationsPrefix = (source: string, id: string): string => `${pointPrefix(source, id)}keys/`

/** Returns the key of an annotation: its timestamp, with a numeric suffix if `attempt` is greater than 1 to resolve a collision. */
export function timedKey(prefix: string, at: string, attempt = 1): string {
  return `${prefix}${stamp(new Date(at))}${attempt > 1 ? `-${attempt}` : ''}.json`
}

export const indexPrefix = `${ROOT}index/`
export const evidencePrefix = (writer: string): string => `${ROOT}evidence/${writerName(writer)}/`
export const headsPrefix = (writer: string): string => `${ROOT}heads/${writerName(writer)}/`
/** Pads the number with zeros so that keys sort in numeric order. */
export const numberedKey = (prefix: string, number: number): string => `${prefix}${String(number).padStart(WIDTH, '0')}.json`

/** Returns the number in a key built by `numberedKey`, or undefined for any other key. */
export function numberOf(prefix: string, key: string): number | undefined {
  const found = /^(\d{12})\.json$/.exec(key.slice(prefix.length))
  return found ? Number(found[1]) : undefined
}

export interface PointKey {
  source: string
  id: string
  kind: 'manifest' | 'reservation' | 'data' | 'proof' | 'hold' | 'keys' | 'other'
}

/** Returns the recovery point that a key belongs to and the kind of object, or undefined if the key is outside all recovery points. */
export function parseKey(key: string): PointKey | undefined {
  if (!key.startsWith(ROOT)) return undefined
  const [source = '', id = '', folder = '', ...rest] = key.slice(ROOT.length).split('/')
  if (RESERVED_NAMES.includes(source as 'sets') || !NAME.test(source) || !parsePointId(id)) return undefined
  return { source, id, kind: kindOf(folder, rest.length > 0) }
}

const FOLDERS: Readonly<Record<string, PointKey['kind']>> = { data: 'data', proofs: 'proof', holds: 'hold', keys: 'keys' }

function kindOf(folder: string, isFolder: boolean): PointKey['kind'] {
  if (!isFolder) return folder === 'manifest.json' ? 'manifest' : folder === 'reserved.json' ? 'reservation' : 'other'
  return FOLDERS[folder] ?? 'other'
}

function writerName(writer: string): string {
  if (NAME.test(writer)) return writer
  throw new HoldfastError(
    'INPUT_INVALID',
    `"${writer}" cannot be the name of a writer of records: use lower case letters, digits, "-" and "_"`,
    {
      object: writer,
    },
  )
}
