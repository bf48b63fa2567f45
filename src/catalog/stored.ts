/** The depth `list` of a proof: what the store says of each artifact, without reading any. */
import type { VerificationCheck, Manifest } from '../core/records.ts'
import type { StoreReader } from '../storage/store.ts'
import { mapConcurrently } from './concurrent.ts'

/** Returns one check per artifact without downloading it. Compares the size, and the CRC32 if both the manifest and the store have one. */
export async function checkStoredObjects(
  store: Pick<StoreReader, 'head'>,
  { artifacts }: Pick<Manifest, 'artifacts'>,
): Promise<VerificationCheck[]> {
  return mapConcurrently(artifacts, async ({ key, storedBytes, storeChecksum }) => {
    const found = await store.head(key)
    const canCompareCrc = storeChecksum !== undefined && found?.crc32 !== undefined
    const expected = `${storedBytes} bytes${canCompareCrc ? `, crc32 ${storeChecksum.value}` : ''}`
    const actual = found ? `${found.size} bytes${canCompareCrc ? `, crc32 ${found.crc32}` : ''}` : 'no object'
    return { name: key, ok: expected === actual, expected, actual }
  })
}
