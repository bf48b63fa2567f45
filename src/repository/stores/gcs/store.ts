/** A store in a bucket of Google Cloud Storage. */
import { addAbortSignal, finished, PassThrough, type Readable } from 'node:stream'
import type { BucketMetadata, FileMetadata } from '@google-cloud/storage'
import { errors } from '../../../core/errors.ts'
import { readAllPages } from '../../../util/network/pages.ts'
import {
  findFirstPage,
  type ObjectLockOperations,
  objectNotFoundError,
  type ReadOptions,
  type Store,
} from '../store.ts'
import {
  createGcsClient,
  type GcsClient,
  type GcsOptions,
  hasStatus,
  invalidResponseError,
  isLockedError,
  toGcsStoreError,
} from './client.ts'
import { gcs } from './config.ts'
import { headObject, toObjectInfo } from './metadata.ts'
import { putObject, startUpload } from './upload.ts'

const PAGE_SIZE = 1000
const DAY_SECONDS = 86_400

/** Opens the store, without sending a request. Throws CONFIG_INVALID if `caFile` cannot be read. */
export function openBackend(options: GcsOptions): Store {
  const client = createGcsClient(options)
  const { name, peer, close } = client
  return {
    name,
    peer,
    close,
    capabilities: gcs.capabilities,
    minPartBytes: 1,
    head: async (key) => (await headObject(client, key))?.info,
    get: (key, readOptions) => downloadObject(client, key, readOptions),

    async *list(prefix) {
      for await (const { objects } of listPages(client, prefix)) yield* objects
    },

    listPage: (prefix, startAfter) => findFirstPage(listPages(client, prefix, startAfter)),
    put: (key, body, { ifAbsent }) => putObject(client, key, body, ifAbsent),
    startUpload: (key) => startUpload(client, key),
    // Upload sessions cannot be listed. They expire after a week.
    async *pendingUploads() {},
    abortUpload: async () => {},
    delete: (key) => deleteObject(client, key),
    locks: createLockOperations(client),
  }
}

type Listing = { kind: string; items?: FileMetadata[]; nextPageToken?: string }

/** Yields one page per request. A page can be empty, also if more pages follow. */
async function* listPages({ name, root, bucketUrl, send }: GcsClient, prefix: string, startAfter = '') {
  const subject = prefix || 'the objects'
  const query = {
    prefix: root + prefix,
    startOffset: startAfter ? root + startAfter : undefined,
    maxResults: PAGE_SIZE,
    fields: 'kind,nextPageToken,items(name,size,timeCreated)',
  }
  const pages = readAllPages<Listing, { pageToken?: string }>({
    first: {},
    async request(position) {
      const request = { url: `${bucketUrl}/o`, queryParameters: { ...query, ...position } }
      const { data } = await send<Listing | null>('list', subject, request)
      if (data?.kind !== 'storage#objects') throw invalidResponseError(name, subject, 'a listing')
      return data
    },
    getNext: ({ nextPageToken }) => (nextPageToken ? { pageToken: nextPageToken } : undefined),
    createError: () => invalidResponseError(name, subject, 'the next page of the listing'),
  })
  for await (const { items = [], nextPageToken } of pages) {
    const objects = items.map((item) => toObjectInfo(String(item.name).slice(root.length), item))
    // `startOffset` is inclusive.
    yield { objects: objects.filter(({ key }) => key > startAfter), isLast: !nextPageToken }
  }
}

async function downloadObject(client: GcsClient, key: string, { signal, start }: ReadOptions = {}): Promise<Readable> {
  const output = new PassThrough()
  try {
    const { status, data: body } = await client.send<Readable>('read', key, {
      url: client.getObjectUrl(key),
      queryParameters: { alt: 'media' },
      headers: start ? { range: `bytes=${start}-` } : {},
      responseType: 'stream',
      signal,
    })
    if (start && status !== 206) {
      body.destroy()
      throw invalidResponseError(client.name, key, 'the requested range')
    }
    finished(body, (error) => {
      if (error) output.destroy(signal?.aborted ? signal.reason : toGcsStoreError(error, client.name, 'read', key))
    })
    output.once('close', () => body.destroy())
    return body.pipe(signal ? addAbortSignal(signal, output) : output)
  } catch (error) {
    // 416 means that a resumed download started at the end of the object.
    if (hasStatus(error, 416)) return output.end()
    throw hasStatus(error, 404) ? objectNotFoundError(client.name, key) : error
  }
}

async function deleteObject(client: GcsClient, key: string): ReturnType<Store['delete']> {
  // With versioning, the service accepts the deletion of a retained object, and only hides it.
  const found = await headObject(client, key)
  if (!found) return 'absent'
  if (found.isLocked) return 'locked'
  try {
    await client.send('delete', key, { method: 'DELETE', url: client.getObjectUrl(key) })
    return 'deleted'
  } catch (error) {
    if (hasStatus(error, 404)) return 'absent'
    if (isLockedError(error)) return 'locked'
    throw error
  }
}

/** Reports retention and holds. A bucket's retention policy cannot be extended for a single object. */
function createLockOperations(client: GcsClient): ObjectLockOperations {
  const { name, bucketUrl } = client
  return {
    isLocked: async (key) => (await headObject(client, key))?.isLocked ?? false,
    async set(key) {
      throw errors.storeUnsupported(`Holdfast cannot extend the retention of ${key} in ${name}`, {
        object: key,
        next: 'take only full backups in this repository',
      })
    },
    async getDefault() {
      const subject = 'the retention policy'
      const { data } = await client.send<BucketMetadata | null>('read', subject, { url: bucketUrl })
      if (data?.kind !== 'storage#bucket') throw invalidResponseError(name, subject, 'the metadata of a bucket')
      const { retentionPeriod, isLocked } = data.retentionPolicy ?? {}
      if (!retentionPeriod) return undefined
      return { days: Number(retentionPeriod) / DAY_SECONDS, mode: isLocked ? 'COMPLIANCE' : 'GOVERNANCE' }
    },
  }
}
