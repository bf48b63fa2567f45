/**
 * Reads and writes annotations: the immutable verification, hold and key rotation records that are added to a published
 * recovery point.
 */
import type { z } from 'zod'
import {
  type Hold,
  holdSchema,
  type KeyRotationRecord,
  keyRotationRecordSchema,
  listStoredObjects,
  type Manifest,
} from '../../core/records/schemas.ts'
import type { RotatedHeaderLookup } from '../stream/key-rotation.ts'
import { putOnce, type Store } from '../stores/store.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import {
  dataPrefix,
  holdsPrefix,
  listOwnerIds,
  listOwnObjects,
  manifestKey,
  parsePointKey,
  rotationsPrefix,
  timestampedKey,
  verificationsPrefix,
} from './layout.ts'
import { readManifest, pointNotFoundError } from './manifests.ts'
import {
  type CatalogContext,
  misplacedRecordError,
  readRecord,
  signRecord,
  type CatalogReadContext,
} from './signed-records.ts'
import { isHoldOrRelease } from '../../core/records/record-features.ts'
import { ignoreErrorCodes } from '../../core/errors.ts'
import { verificationRecordSchema } from '../../core/records/verification-record.ts'

type PointRef = Pick<Manifest, 'source' | 'id'>

export const verificationRecords = defineAnnotation(
  verificationRecordSchema,
  verificationsPrefix,
  ({ completedAt }) => completedAt,
)
/**
 * Reads and writes holds, which protect a recovery point from deletion. A record with `held: false` releases earlier
 * holds.
 */
export const holdRecords = defineAnnotation(holdSchema, holdsPrefix, ({ at }) => at)
/** Reads and writes key rotation records. Each record allows additional recipients to decrypt a recovery point. */
export const keyRotationRecords = defineAnnotation(keyRotationRecordSchema, rotationsPrefix, ({ at }) => at)

/**
 * Creates the `read`, `list` and `append` functions for one type of record that is attached to recovery points, such as
 * holds. `getTimestamp` returns the timestamp to use in a record's object key.
 */
function defineAnnotation<T extends PointRef>(
  schema: z.ZodType<T>,
  getPrefix: (source: string, id: string) => string,
  getTimestamp: (record: T) => string,
) {
  async function read(context: CatalogReadContext, source: string, id: string, key: string): Promise<T> {
    const { record } = await readRecord(context, schema, key)
    requireAnnotationKey(key, { source, id, prefix: getPrefix(source, id) }, record, getTimestamp(record))
    return record
  }
  return {
    read,

    /**
     * Returns the records of a recovery point, oldest first. Throws if a record was altered, moved or signed with an
     * unknown key.
     */
    async list(context: CatalogReadContext, source: string, id: string): Promise<T[]> {
      return mapConcurrently(await listOwnObjects(context.store, getPrefix(source, id)), ({ key }) =>
        read(context, source, id, key),
      )
    },

    /**
     * Like `list`, but leaves out the records of a newer version. A listing reports those, and counts the recovery
     * point as unverified.
     */
    async listReadable(context: CatalogReadContext, source: string, id: string): Promise<T[]> {
      const objects = await listOwnObjects(context.store, getPrefix(source, id))
      const records = await mapConcurrently(objects, ({ key }) =>
        read(context, source, id, key).catch(ignoreErrorCodes('UPGRADE_REQUIRED')),
      )
      return records.filter((record) => record !== undefined)
    },

    /**
     * Stores a record and returns its key. Idempotent. Throws NOT_FOUND if the recovery point is not published.
     *
     * @param options - With `mayBeHidden`, a delete marker may hide the manifest. The record then applies once the
     *   manifest is back.
     */
    async append(context: CatalogContext, record: T, { mayBeHidden = false } = {}): Promise<string> {
      const { source, id } = record
      const prefix = getPrefix(source, id)
      if (!mayBeHidden && !(await context.store.head(manifestKey(source, id)))) throw pointNotFoundError(source, id)
      return putAnnotation(context.store, prefix, getTimestamp(record), signRecord(context, schema, record).bytes)
    },
  }
}

/**
 * Checks that a signed record is stored under the key for its recovery point and its timestamp `at`, and throws
 * INTEGRITY if not. Without this check, an attacker could release a hold by copying an old release record to a newer
 * key.
 */
export function requireAnnotationKey(
  key: string,
  expected: PointRef & { prefix: string },
  { source, id }: PointRef,
  at: string,
): void {
  if (source !== expected.source || id !== expected.id) throw misplacedRecordError(key, `it belongs to ${source} ${id}`)
  const stem = Number.isNaN(Date.parse(at)) ? undefined : timestampedKey(expected.prefix, at).replace(/\.json$/, '')
  if (stem === undefined || !(key === `${stem}.json` || key.startsWith(`${stem}-`)))
    throw misplacedRecordError(key, `its time is ${at}`)
}

/**
 * Writes a verification, hold or key rotation record under the first free key for its timestamp. Returns that key.
 * Idempotent.
 */
export async function putAnnotation(store: Store, prefix: string, at: string, bytes: Buffer): Promise<string> {
  for (let attempt = 1; ; attempt++) {
    const key = timestampedKey(prefix, at, attempt)
    if (await putOnce(store, key, bytes)) return key
  }
}

/**
 * Returns true if an operator has protected the recovery point from deletion and has not released it since. `holds` are
 * the recovery point's hold and release records, oldest first.
 */
export const hasManualHold = (holds: readonly Hold[]): boolean => holds.findLast(isHoldOrRelease)?.held ?? false

/**
 * Creates a function that finds the additional age encryption headers of an artifact. A key rotation does not
 * re-encrypt the data, but stores a new header with which the new keys can decrypt it. Each rotation record is read on
 * first use and then cached.
 */
export function createRotatedHeaderLookup(context: CatalogReadContext): RotatedHeaderLookup {
  const loadersByPrefix = new Map<string, ReturnType<typeof listHeaderLoaders>>()
  return async ({ key }) => {
    const point = parsePointKey(key)
    if (!point) return []
    const prefix = rotationsPrefix(point.source, point.id)
    const loaders = loadersByPrefix.get(prefix) ?? listHeaderLoaders(context, point)
    loadersByPrefix.set(prefix, loaders)
    return (await loaders).map((load) => async () => (await load()).get(key))
  }
}

/**
 * Returns a loader function for each key rotation of a recovery point, newest first. A loader returns the rotation's
 * encryption headers by object key.
 */
async function listHeaderLoaders(context: CatalogReadContext, { source, id }: PointRef) {
  const rotations = await listOwnObjects(context.store, rotationsPrefix(source, id))
  return rotations.reverse().map(({ key }) => {
    let headers: Promise<ReadonlyMap<string, string>> | undefined
    return () => (headers ??= keyRotationRecords.read(context, source, id, key).then(indexHeaders))
  })
}

const indexHeaders = ({ headers }: KeyRotationRecord) => new Map(headers.map(({ key, header }) => [key, header]))

/**
 * Returns the age recipients (public keys) that can decrypt the objects stored under a recovery point: the original
 * recipients and all that key rotations added.
 */
export function listPointRecipients(
  { encryption }: Pick<Manifest, 'encryption'>,
  rotations: readonly Pick<KeyRotationRecord, 'recipients'>[],
): string[] {
  return [...new Set([...encryption.recipients, ...rotations.flatMap(({ recipients }) => recipients)])]
}

/**
 * Returns the age recipients (public keys) that can decrypt every artifact of a recovery point, including artifacts
 * that it reuses from earlier recovery points. Empty if nothing is encrypted.
 */
export async function findCommonRecipients(context: CatalogReadContext, manifest: Manifest): Promise<string[]> {
  const encrypted = listStoredObjects(manifest).filter(({ encryption }) => encryption === 'age')
  const owners = listOwnerIds(encrypted.map(({ key }) => key))
  const lists = await mapConcurrently(owners, async (id) => {
    const owner = id === manifest.id ? manifest : (await readManifest(context, manifest.source, id)).manifest
    return listPointRecipients(owner, await keyRotationRecords.list(context, manifest.source, id))
  })
  return lists.length === 0
    ? []
    : lists.reduce((common, list) => common.filter((recipient) => list.includes(recipient)))
}

/**
 * Returns the encrypted artifacts stored under this recovery point, excluding the artifacts that it reuses from earlier
 * recovery points.
 */
export function listOwnEncryptedArtifacts({
  source,
  id,
  artifacts,
}: Pick<Manifest, 'source' | 'id' | 'artifacts'>): Manifest['artifacts'] {
  const own = dataPrefix(source, id)
  return artifacts.filter(({ key, encryption }) => encryption === 'age' && key.startsWith(own))
}
