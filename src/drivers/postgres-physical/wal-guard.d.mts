/** The file name of this program in the work directory of a restored instance. */
export const GUARD: string

/** The location of a CREATE TABLESPACE record in a WAL segment. */
export interface Creation {
  /** The offset of the record's checksum. */
  checksum: number
  /** The offset of the first byte of the tablespace's path. */
  pathStart: number
  /** The number of bytes that the record's checksum covers after the first byte of the tablespace path. */
  covered: number
}

export function findCreations(wal: Buffer): Creation[]
export function removeLocation(wal: Buffer, creation: Creation): void
