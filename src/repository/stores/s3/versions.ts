/** Lists, reads and restores the older versions of objects in an S3 bucket. */
import {
  CopyObjectCommand,
  DeleteObjectCommand,
  GetBucketVersioningCommand,
  GetObjectRetentionCommand,
  HeadObjectCommand,
  ListObjectVersionsCommand,
  type ObjectVersion as ListedVersion,
} from '@aws-sdk/client-s3'
import { errors } from '../../../core/errors.ts'
import { parseS3Error, type S3Context, type S3Options, toStorageClassField } from './client.ts'
import { incompleteListingError, readVersionPages } from './pages.ts'
import { COPY_PART_BYTES, copyInParts, formatCopySource } from './copy.ts'
import {
  compareKeys,
  type ObjectHistory,
  type ObjectLockOperations,
  objectNotFoundError,
  type ObjectVersion,
  type Store,
  type VersionOperations,
} from '../store.ts'
import { noVersionsError, selectVersion } from '../versions.ts'

/**
 * The metadata field of a copy that `restore` made. Deleting only such a copy would uncover the versions that it
 * replaced.
 */
export const RESTORED_FIELD = 'holdfast-restored'

/** Creates the version operations of a bucket. `locks` supplies the default retention for `restore`. */
export function createS3Versions(
  context: S3Context,
  { copyPartBytes: partBytes = COPY_PART_BYTES, versionsPerPage }: Partial<S3Options> = {},
  locks?: ObjectLockOperations,
): VersionOperations {
  const { client, bucket: Bucket, name, fullKey, toError } = context
  const fail = (action: string, key: string) => (error: unknown) => Promise.reject(toError(error, action, key))
  const remove = (key: string, VersionId?: string) =>
    client.send(new DeleteObjectCommand({ Bucket, Key: fullKey(key), VersionId }))
  let isVersioned = false

  async function copy({ key, id: VersionId, size }: ObjectVersion) {
    const Key = fullKey(key)
    const { StorageClass, ObjectLockLegalHoldStatus: hold } = await client.send(
      new HeadObjectCommand({ Bucket, Key, VersionId }),
    )
    // versitygw omits the retention from a HEAD response. A version without one causes a client error.
    const found = await client
      .send(new GetObjectRetentionCommand({ Bucket, Key, VersionId }))
      .catch((error: unknown) => {
        if (![400, 403, 404].includes(parseS3Error(error).status ?? 0)) throw error
      })
    const { Mode: ObjectLockMode, RetainUntilDate: ObjectLockRetainUntilDate } = found?.Retention ?? {}
    // The copy gets the later of its own and the default retention, so that it outlasts the versions that it covers.
    const days = (ObjectLockMode && (await locks?.getDefault())?.days) || 0
    const lock = Number(ObjectLockRetainUntilDate) > Date.now() + days * 86_400_000 && {
      ObjectLockMode,
      ObjectLockRetainUntilDate,
    }
    // Even the value OFF would need the permission to set a legal hold.
    const ObjectLockLegalHoldStatus = hold === 'ON' ? hold : undefined
    const create = {
      Bucket,
      Key,
      StorageClass,
      ObjectLockLegalHoldStatus,
      ...lock,
      Metadata: { [RESTORED_FIELD]: VersionId },
    }
    const source = { CopySource: formatCopySource(Bucket, Key, VersionId) }
    if (size > partBytes) await copyInParts({ client, create, source, size, partBytes, signal: undefined })
    else await client.send(new CopyObjectCommand({ ...create, ...source, MetadataDirective: 'REPLACE' }))

    // Ceph 18 ignores the retention in a multipart upload, and applies the bucket's default.
    if (size > partBytes && lock && ObjectLockMode && ObjectLockRetainUntilDate)
      await locks?.set(key, { mode: ObjectLockMode, until: ObjectLockRetainUntilDate })
  }

  return {
    async *list(prefix) {
      isVersioned ||= !!(
        await client.send(new GetBucketVersioningCommand({ Bucket })).catch(fail('read', 'the versioning state'))
      ).Status
      if (!isVersioned) throw noVersionsError(name)
      const histories = await listHistories(context, prefix, versionsPerPage).catch(
        fail('list the versions of', prefix),
      )
      yield* histories.sort((a, b) => compareKeys(a.key, b.key))
    },

    async restore({ key, versions, markers }, version) {
      // Removing delete markers moves no data, and also works for archived objects. If that is not allowed, a copy has
      // the same effect.
      const uncover = async () => {
        for (const { id, modified, isCurrent } of markers)
          if (isCurrent || modified >= version.modified) await remove(key, id)
      }
      const copyIfDenied = (error: unknown) =>
        parseS3Error(error).status === 403 ? copy(version) : Promise.reject(error)
      await (version === versions[0] ? uncover().catch(copyIfDenied) : copy(version)).catch(fail('restore', key))
    },

    hide: async (key) => void (await remove(key).catch(fail('hide', key))),
  }
}

const SEAWEEDFS_ID = /^[\da-f]{32}$/
const ULID = /^0[\dA-HJKMNP-TV-Z]{25}$/

/**
 * Returns the time at which a version was created. Two servers report other dates, but encode that time in the version
 * ID: versitygw 1.8 dates a version to the moment it was replaced (findings/versitygw-version-dates.sh), and SeaweedFS
 * 4.18 to the last change of its lock.
 */
function getCreationTime(id: string, reported: Date): Date {
  let time = 0
  if (ULID.test(id))
    for (const digit of id.slice(0, 10)) time = time * 32 + '0123456789ABCDEFGHJKMNPQRSTVWXYZ'.indexOf(digit)
  // SeaweedFS counts nanoseconds down from the largest 64-bit integer.
  if (SEAWEEDFS_ID.test(id)) time = Number((2n ** 63n - BigInt(`0x${id.slice(0, 16)}`)) / 1_000_000n)
  // A random ID of another server can have the same form.
  return time > Date.UTC(2020) && time < Date.now() + 86_400_000 ? new Date(time) : reported
}

/** Reads all pages before it returns, because servers split the history of a key between pages, and repeat entries. */
async function listHistories({ client, bucket: Bucket, name, fullKey }: S3Context, prefix: string, MaxKeys?: number) {
  const histories = new Map<string, ObjectHistory>()
  const seen = new Set<string>()
  const add = (kind: 'versions' | 'markers', listed: ListedVersion[] = []) => {
    for (const {
      Key = '',
      VersionId: id = 'null',
      Size: size = 0,
      ETag: etag,
      IsLatest: isCurrent,
      ...rest
    } of listed) {
      if (seen.size === seen.add(`${id} ${Key}`).size) continue
      const key = Key.slice(fullKey('').length)
      const history = histories.get(key) ?? { key, versions: [], markers: [] }
      const modified = getCreationTime(id, rest.LastModified ?? new Date(0))
      history[kind].push({ key, id, size, etag, isCurrent, modified, ...toStorageClassField(rest.StorageClass) })
      histories.set(key, history)
    }
  }
  const prefixes = new Set([fullKey(prefix)])
  for (const Prefix of prefixes) {
    const request = (position: object) =>
      client.send(new ListObjectVersionsCommand({ Bucket, Prefix, MaxKeys, ...position }))
    for await (const page of readVersionPages({
      request,
      createError: incompleteListingError(name, `the versions of ${prefix}`),
    })) {
      add('versions', page.Versions)
      add('markers', page.DeleteMarkers)
      const { NextKeyMarker: KeyMarker = '', NextVersionIdMarker: VersionIdMarker = '' } = page.IsTruncated ? page : {}
      // If a page ends inside `orders/`, SeaweedFS 4.18 skips `orders-eu/`: findings/seaweedfs-version-pages.sh.
      for (const { index } of SEAWEEDFS_ID.test(VersionIdMarker) ? KeyMarker.matchAll(/\//g) : [])
        if (index >= Prefix.length) for (const separator of '-.') prefixes.add(KeyMarker.slice(0, index) + separator)
    }
  }
  return [...histories.values()]
}

/** Returns the history of one key, or undefined if it never existed. */
export async function findHistory(versions: VersionOperations, key: string): Promise<ObjectHistory | undefined> {
  for await (const history of versions.list(key)) if (history.key === key) return history
}

/**
 * Turns a store into a read-only view of its bucket at the time `asOf` (ISO 8601). Every read of the store's client
 * gets the ID of the version that was current then, and every write throws STORE_DENIED.
 */
export function viewS3AsOf(
  store: Store,
  { client, name, fullKey }: S3Context,
  versions: VersionOperations,
  asOf: string,
): Store {
  const time = Date.parse(asOf)
  client.middlewareStack.add(
    (next, { commandName = '' }) =>
      async (args) => {
        const input = args.input as { Key: string }
        if (/^(List|GetBucket)/.test(commandName)) return next(args)
        if (!/^(Head|Get|Restore)ObjectCommand$/.test(commandName))
          throw errors.storeDenied(`${name} is read-only with --as-of`)
        const key = input.Key.slice(fullKey('').length)
        const history = await findHistory(versions, key)
        const VersionId = history && selectVersion(history, time)?.id
        if (VersionId) return next({ ...args, input: { ...input, VersionId } as typeof args.input })
        throw Object.assign(objectNotFoundError(`${name} as of ${asOf}`, key), { $metadata: { httpStatusCode: 404 } })
      },
    { step: 'initialize' },
  )
  return {
    ...store,
    listPage: undefined,
    async *list(prefix) {
      for await (const history of versions.list(prefix)) {
        const version = selectVersion(history, time)
        if (version) yield version
      }
    },
  }
}
