/** Headers of what goes into an archive, kept beside the point in a class that can be read: a rotation of keys needs no thaw then. */
import type { Catalog } from '../src/catalog/catalog.ts'
import { mapConcurrently } from '../src/catalog/concurrent.ts'
import { listOwnEncryptedArtifacts } from '../src/catalog/rotated.ts'
import { HoldfastError } from '../src/core/errors.ts'
import type { Manifest } from '../src/core/records.ts'
import { readAgeHeader } from '../src/pipeline/age-header.ts'
import type { StoreReader } from '../src/storage/store.ts'

interface HeaderBackupContext {
  store: StoreReader
  catalog: Pick<Catalog, 'keysOf' | 'addKeys'>
  run: { workflowId: string; runId: string }
}

/**
 * Saves the encryption headers of a recovery point in a readable storage class before it is archived, so that a key rotation needs no
 * retrieval. Does nothing if a key note exists already. Unreadable headers do not prevent the move.
 */
export async function saveEncryptionHeaders({ store, catalog, run }: HeaderBackupContext, manifest: Manifest): Promise<void> {
  const { source, id, encryption } = manifest
  const own = listOwnEncryptedArtifacts(manifest)
  if (own.length === 0 || (await catalog.keysOf(source, id)).length > 0) return
  try {
    const headers = await mapConcurrently(own, async ({ key }) => ({ key, header: (await readAgeHeader(store, key)).toString() }))
    const note = { format: 'holdfast/v1', type: 'keys', source, id, at: new Date().toISOString(), headers } as const
    await catalog.addKeys({ ...note, recipients: encryption.recipients, ...run })
  } catch (error) {
    if (!(error instanceof HoldfastError) || !['INTEGRITY', 'NOT_FOUND', 'POINT_ARCHIVED'].includes(error.code)) throw error
  }
}
