/**
 * What a capture found, kept in the repository between the steps of a backup: the history carries references, not data.
 * Gone when the point is published; removed with everything else when it is not.
 */
import { blake3 } from '@napi-rs/blake-hash'
import { HoldfastError } from '../core/errors.ts'
import type { Manifest } from '../core/records.ts'
import type { BackupOutput } from '../drivers/driver.ts'
import { readObject, type Store } from '../storage/store.ts'

/** A driver's backup result. It waits in the repository until publication, so that the workflow history carries only a reference to it. */
export type StagedBackup = BackupOutput & {
  versions: Record<string, string>
  startedAt: string
  /** Set only for imported backups. Other backups complete at the time of publication. */
  completedAt?: string
  adopted?: Manifest['adopted']
}

export const stagedKey = (source: string, id: string, attempt: number): string => `holdfast/v1/${source}/${id}/capture.${attempt}.json`

/** Stores the result of a backup attempt. Returns the digest that `readStagedBackup` checks, so that a tampered result is never signed. */
export async function writeStagedBackup(
  store: Store,
  ref: { source: string; id: string; attempt: number },
  captured: StagedBackup,
): Promise<string> {
  const bytes = Buffer.from(JSON.stringify(captured))
  await store.put(stagedKey(ref.source, ref.id, ref.attempt), bytes, { ifAbsent: false })
  return blake3(bytes).toString('hex')
}

/**
 * Reads the staged result of a backup attempt.
 *
 * @throws NOT_FOUND if the attempt did not finish or its result was deleted.
 * @throws INTEGRITY if the content does not match the digest.
 */
export async function readStagedBackup(
  store: Store,
  ref: { source: string; id: string; attempt: number; digest: string },
): Promise<StagedBackup> {
  const key = stagedKey(ref.source, ref.id, ref.attempt)
  if (!(await store.head(key)))
    throw new HoldfastError('NOT_FOUND', `Cannot publish ${ref.id}: what was captured is no longer in the repository`, {
      object: key,
      next: 'start the backup again',
    })
  const bytes = await readObject(store, key)
  if (blake3(bytes).toString('hex') !== ref.digest)
    throw new HoldfastError('INTEGRITY', `${key} was changed after it was captured`, {
      object: key,
      next: 'find out who else writes to the repository, then start the backup again',
    })
  return JSON.parse(bytes.toString()) as StagedBackup
}
