import { join } from 'node:path'

export const getIndexPath = (dir: string): string => join(dir, 'index.ndjson')
export const getObjectsDir = (dir: string): string => join(dir, 'objects')

/** Longer names are split into nested directories. File systems allow 255 bytes per name. */
const MAX_NAME_BYTES = 200

/**
 * Maps an object key to a readable relative path that is unique and cannot escape its directory. Directory names end in `%`, so that the
 * keys `a` and `a/b` can coexist. Unsafe bytes are encoded as `%XX`.
 */
export function keyToPath(key: string): string {
  return key
    .split('/')
    .map((segment, at, all) => {
      const pieces = splitLongName(escapeSegment(segment))
      const last = at === all.length - 1
      // The suffix `%~` distinguishes a split segment from a segment that ends here.
      return pieces.map((piece, index) => (index < pieces.length - 1 ? `${piece}%~` : last ? piece : `${piece}%`)).join('/')
    })
    .join('/')
}

function escapeSegment(segment: string): string {
  if (segment === '') return '%-'
  if (segment === '.' || segment === '..') return segment.replaceAll('.', '%2E')
  return [...Buffer.from(segment)]
    .map((byte) =>
      /[A-Za-z0-9._ -]/.test(String.fromCharCode(byte))
        ? String.fromCharCode(byte)
        : `%${byte.toString(16).toUpperCase().padStart(2, '0')}`,
    )
    .join('')
}

const splitLongName = (name: string): string[] => name.match(new RegExp(`.{1,${MAX_NAME_BYTES}}`, 'g')) ?? []
