/** Reads the metadata of objects in Google Cloud Storage, including their retention and holds. */
import type { FileMetadata } from '@google-cloud/storage'
import type { ObjectInfo, ObjectLock } from '../store.ts'
import { type GcsClient, hasStatus, invalidResponseError } from './client.ts'

/** Returns the body of a response. Throws STORE_UNREACHABLE if it does not describe an object. */
export function requireMetadata({ name }: GcsClient, key: string, body: unknown): FileMetadata {
  if ((body as FileMetadata | null)?.kind === 'storage#object') return body as FileMetadata
  throw invalidResponseError(name, key, 'the metadata of an object')
}

/** Omits the storage class, because objects of all classes can be read at once. */
export const toObjectInfo = (key: string, { size = 0, timeCreated }: FileMetadata): ObjectInfo => ({
  key,
  size: Number(size),
  modified: new Date(timeCreated ?? 0),
})

/** Returns the metadata of an object and whether it is protected from deletion, or undefined if it is missing. */
export async function headObject(client: GcsClient, key: string) {
  try {
    const { data } = await client.send('check', key, { url: client.getObjectUrl(key) })
    const found = requireMetadata(client, key, data)
    const lock = findLock(found)
    const isLocked = Boolean(found.temporaryHold || found.eventBasedHold || (lock && lock.until > new Date()))
    return { info: { ...toObjectInfo(key, found), ...(lock && { lock }) }, isLocked }
  } catch (error) {
    if (hasStatus(error, 404)) return undefined
    throw error
  }
}

/** Returns the longer of the object's and the bucket's retention. An object does not show if the latter is locked. */
function findLock({ retention, retentionExpirationTime }: FileMetadata): ObjectLock | undefined {
  const own = new Date(retention?.retainUntilTime ?? 0).getTime()
  const until = Math.max(own, new Date(retentionExpirationTime ?? 0).getTime())
  if (until === 0) return undefined
  return { until: new Date(until), mode: until === own && retention?.mode === 'Locked' ? 'COMPLIANCE' : 'GOVERNANCE' }
}

/**
 * Returns true if a create-only write failed because the object exists. A caller that may not replace the object can
 * get 403 instead of 412.
 */
export const isExistsError = async (client: GcsClient, key: string, error: unknown): Promise<boolean> =>
  hasStatus(error, 412) || (hasStatus(error, 403) && (await headObject(client, key)) !== undefined)
