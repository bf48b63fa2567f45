/** The record beside each archived file: signed, written once, last. What has no record is not archived. */
import { z } from 'zod'
import { misplacedRecordError, readRecord } from '../catalog/records.ts'
import type { Verifier } from '../catalog/signing.ts'
import { HoldfastError } from '../core/errors.ts'
import { artifactSchema } from '../core/records.ts'
import type { StoreReader } from '../storage/store.ts'
import { walRecordKey, type WalName } from './names.ts'

/** The signed record of an archived file. It is written once, after the data; a file without a record is not archived. */
export const walRecordSchema = z.looseObject({
  format: z.literal('holdfast/v1'),
  type: z.literal('wal'),
  archive: z.string(),
  name: z.string(),
  archivedAt: z.iso.datetime({ offset: true }),
  /** The file's modification time. Everything logged up to that time is in this file or an earlier one. Absent in older records. */
  writtenAt: z.iso.datetime({ offset: true }).optional(),
  holdfastVersion: z.string(),
  /** The plaintext digest and size are required to compare files, because the ciphertext differs for every push. */
  artifact: artifactSchema.required({ contentBlake3: true, plainBytes: true }),
  encryption: z.object({ recipients: z.array(z.string()) }),
  /** For a history file, the timeline's ancestry. It allows gap detection without a decryption key. */
  history: z.array(z.object({ timeline: z.number().int(), lsn: z.string() })).optional(),
})
export type WalRecord = z.infer<typeof walRecordSchema>

/** The name, store and signature verifier needed to read the records of a WAL archive. */
export interface ReadableWalArchive {
  archive: string
  store: StoreReader
  verifier: Verifier
}

/**
 * Returns the record of a file, or undefined if the file is not archived.
 *
 * @throws SIGNATURE_INVALID or INTEGRITY if the record is invalid or belongs to another file.
 */
export async function findWalRecord({ archive, store, verifier }: ReadableWalArchive, name: WalName): Promise<WalRecord | undefined> {
  const key = walRecordKey(archive, name)
  const record = await readRecord({ store, verifier }, walRecordSchema, key).then(
    (read) => read.record,
    (error: unknown) => {
      if (error instanceof HoldfastError && error.code === 'NOT_FOUND') return undefined
      throw error
    },
  )
  // A valid record that was copied from another name or archive would supply the wrong WAL.
  if (record && (record.archive !== archive || record.name !== name.name))
    throw misplacedRecordError(key, `it belongs to ${record.archive} ${record.name}`)
  return record
}
