/** A store in a container of Azure Blob Storage. Objects are block blobs. */
import { hash, randomBytes, randomUUID } from 'node:crypto'
import { addAbortSignal, PassThrough, type Readable } from 'node:stream'
import { crc32 } from 'node:zlib'
import type { BlockBlobClient, ContainerClient } from '@azure/storage-blob'
import { errors, ignoreErrorCodes } from '../../../core/errors.ts'
import { AZURE_ARCHIVE_TIER } from '../../../core/retention/storage-classes.ts'
import { type AzureOptions, createAzureClient, parseAzureError, REHYDRATE_HINT, toAzureStoreError } from './client.ts'
import { streamSlices } from '../http.ts'
import {
  computeCrc32,
  encodeCrc32,
  type MultipartUpload,
  type ObjectInfo,
  type ObjectLockOperations,
  objectExistsError,
  type ReadOptions,
  type Store,
  uploadMismatchError,
  uploadNotFoundError,
  validateObjectKey,
  findFirstPage,
} from '../store.ts'
import { azure, type AzureRepositoryConfig } from './config.ts'
import { resolveSecret } from '../../../util/settings/secrets.ts'

interface AzureContext {
  name: string
  container: ContainerClient
  /** The repository's prefix with a final slash, or an empty string. */
  root: string
  blob(key: string): BlockBlobClient
}

const CREATE_ONLY = { ifNoneMatch: '*' }
const PAGE_SIZE = 1000

const isImmutableError = (error: unknown) => parseAzureError(error).code.startsWith('BlobImmutableDueTo')
/** Returns true if a write was refused because of an existing blob. */
const isExistsError = (error: unknown) =>
  isImmutableError(error) ||
  /^(BlobAlreadyExists|ConditionNotMet|BlobArchived|UnauthorizedBlobOverwrite)$/.test(parseAzureError(error).code)

/** Opens the store of a configured repository. */
export async function openBackend(config: AzureRepositoryConfig): Promise<Store> {
  const [accountKey, sasToken] = await Promise.all(
    [config.accountKey, config.sasToken].map((value) => value && resolveSecret(value)),
  )
  return createAzureStore({ ...config, accountKey, sasToken })
}

/** Opens the store, without sending a request. Throws CONFIG_INVALID if `caFile` cannot be read. */
export async function createAzureStore(options: AzureOptions): Promise<Store> {
  const { container, close, peer } = await createAzureClient(options)
  const prefix = options.prefix.replace(/^\/+|\/+$/g, '')
  const name = `azure://${options.account}/${options.container}${prefix && `/${prefix}`}`
  const root = prefix && `${prefix}/`
  const context: AzureContext = { name, container, root, blob: (key) => container.getBlockBlobClient(root + key) }
  const refuseTierChange = async (key: string): Promise<never> => {
    const message = `Cannot change the access tier of ${key}: Holdfast does not support storage classes or retrieval in ${name}`
    throw errors.storeUnsupported(message, { object: key, next: REHYDRATE_HINT })
  }
  return {
    name,
    peer,
    close,
    capabilities: azure.capabilities,
    minPartBytes: 1,
    head: async (key) => (await headBlob(context, key))?.info,
    get: (key, readOptions) => downloadBlob(context, key, readOptions),

    async *list(below) {
      for await (const { objects } of listPages(context, below)) yield* objects
    },

    listPage: (below, startAfter) => findFirstPage(listPages(context, below, startAfter)),

    put: (key, body, { ifAbsent }) => putBlob(context, key, body, ifAbsent),
    startUpload: async (key) => createBlockUpload(context, key),
    // Azure has no request that aborts an upload. It discards uncommitted blocks after seven days.
    async *pendingUploads() {},
    abortUpload: async () => {},

    async delete(key) {
      // With versioning, Azure accepts the deletion of an immutable blob, and only hides it.
      if ((await headBlob(context, key))?.isLocked) return 'locked'
      try {
        await context.blob(key).delete({ deleteSnapshots: 'include' })
        return 'deleted'
      } catch (error) {
        if (isImmutableError(error)) return 'locked'
        if (parseAzureError(error).status === 404) return 'absent'
        throw toAzureStoreError(error, name, 'delete', key)
      }
    },

    locks: createLockOperations(context),
    classes: { moveTo: refuseTierChange, retrieve: refuseTierChange },
  }
}

type BlobProperties = { contentLength?: number; lastModified?: Date; accessTier?: string }

const toObjectInfo = (
  key: string,
  { contentLength = 0, lastModified = new Date(0), accessTier }: BlobProperties,
): ObjectInfo => ({
  key,
  size: contentLength,
  modified: lastModified,
  ...(accessTier === AZURE_ARCHIVE_TIER && { storageClass: accessTier }),
})

async function headBlob({ name, blob }: AzureContext, key: string) {
  try {
    const found = await blob(key).getProperties()
    const { immutabilityPolicyExpiresOn: until, immutabilityPolicyMode: mode } = found
    const info = toObjectInfo(key, found)
    if (until) info.lock = { until, mode: mode?.toLowerCase() === 'locked' ? 'COMPLIANCE' : 'GOVERNANCE' }
    if (info.storageClass) info.retrieve = found.archiveStatus ? 'asked' : 'none'
    return { info, isLocked: found.legalHold === true || (until !== undefined && until > new Date()) }
  } catch (error) {
    if (parseAzureError(error).status === 404) return undefined
    throw toAzureStoreError(error, name, 'check', key)
  }
}

/** Yields one page per request. A page can be empty, also if more pages follow. */
async function* listPages({ name, container, root }: AzureContext, prefix: string, startAfter = '') {
  const blobs = container.listBlobsFlat({ prefix: root + prefix, ...(startAfter && { startFrom: root + startAfter }) })
  try {
    // `startFrom` is inclusive, so a page needs room for one more blob.
    for await (const { segment, continuationToken } of blobs.byPage({ maxPageSize: PAGE_SIZE + 1 })) {
      const objects = segment.blobItems.map((item) => toObjectInfo(item.name.slice(root.length), item.properties))
      yield { objects: objects.filter(({ key }) => key > startAfter), isLast: !continuationToken }
    }
  } catch (error) {
    throw toAzureStoreError(error, name, 'list', prefix)
  }
}

async function putBlob(
  context: AzureContext,
  key: string,
  body: Buffer,
  ifAbsent: boolean,
): Promise<'created' | 'exists'> {
  validateObjectKey(key)
  const settings = {
    conditions: ifAbsent ? CREATE_ONLY : {},
    blobHTTPHeaders: { blobContentMD5: hash('md5', body, 'buffer') },
  }
  try {
    await context.blob(key).upload(() => streamSlices(body), body.length, settings)
    return 'created'
  } catch (error) {
    if (!ifAbsent || !isExistsError(error)) throw toAzureStoreError(error, context.name, 'write', key)
  }
  if (await headBlob(context, key)) return 'exists'
  // Azurite takes uncommitted blocks for an existing blob, except in a commit: findings/azurite-uncommitted-blob.sh.
  const upload = createBlockUpload(context, key)
  if (body.length > 0) await upload.part(1, body)
  const stored = await upload
    .complete({ size: body.length, crc32: computeCrc32(body) })
    .catch(ignoreErrorCodes('STORE_CONFLICT'))
  return stored ? 'created' : 'exists'
}

async function downloadBlob(
  { name, blob }: AzureContext,
  key: string,
  { signal, start }: ReadOptions = {},
): Promise<Readable> {
  // The SDK also reports a lost connection as an AbortError, so only the signal identifies an abort.
  const toError = (error: unknown) => (signal?.aborted ? signal.reason : toAzureStoreError(error, name, 'read', key))
  const output = new PassThrough()
  try {
    const response = await blob(key).download(start, undefined, { abortSignal: signal, maxRetryRequests: 0 })
    const body = response.readableStreamBody as Readable
    body.on('error', (error) => output.destroy(toError(error)))
    output.once('close', () => body.destroy())
    return body.pipe(signal ? addAbortSignal(signal, output) : output)
  } catch (error) {
    // 416 means that a resumed download started at the end of the blob.
    if (parseAzureError(error).status === 416) return output.end()
    throw toError(error)
  }
}

/**
 * Stages each part as a block, whose MD5 the server checks. Azure computes no checksum of the whole blob, so `complete`
 * derives it.
 */
function createBlockUpload(context: AzureContext, key: string): MultipartUpload {
  validateObjectKey(key)
  const blob = context.blob(key)
  const blocks = new Map<number, { id: string; size: number; crc: number }>()
  let isAborted = false
  return {
    key,
    id: randomUUID(),

    async part(number, body, abortSignal) {
      if (isAborted) throw uploadNotFoundError(context.name, key)
      // All writers of a blob share its uncommitted blocks. With predictable IDs, a stale attempt could replace a block
      // of this upload.
      const id = randomBytes(18).toString('base64')
      try {
        await blob.stageBlock(id, () => streamSlices(body), body.length, {
          abortSignal,
          transactionalContentMD5: hash('md5', body, 'buffer'),
        })
      } catch (error) {
        abortSignal?.throwIfAborted()
        throw isExistsError(error)
          ? objectExistsError(key)
          : toAzureStoreError(error, context.name, `write part ${number} of`, key)
      }
      blocks.set(number, { id, size: body.length, crc: crc32(body) })
    },

    async complete(whole) {
      if (isAborted) throw uploadNotFoundError(context.name, key)
      const ordered = [...blocks].sort(([a], [b]) => a - b).map(([, block]) => block)
      const size = ordered.reduce((sum, block) => sum + block.size, 0)
      const checksum = encodeCrc32(ordered.reduce((crc, block) => shiftCrc32(crc, block.size) ^ block.crc, 0))
      if (size !== whole.size || checksum !== whole.crc32)
        throw uploadMismatchError(key, { size, crc32: checksum }, whole)
      const ids = ordered.map(({ id }) => id)
      try {
        const { lastModified } = await blob.commitBlockList(ids, { conditions: CREATE_ONLY })
        return toObjectInfo(key, { contentLength: size, lastModified })
      } catch (error) {
        if (isExistsError(error)) throw objectExistsError(key)
        if (parseAzureError(error).code !== 'InvalidBlockList')
          throw toAzureStoreError(error, context.name, 'complete the upload of', key)
        // Another write to the blob has discarded the blocks.
        throw (await headBlob(context, key)) ? objectExistsError(key) : uploadNotFoundError(context.name, key)
      }
    },

    async abort() {
      isAborted = true
    },
  }
}

/** Multiplies a CRC32 by x^(8 * bytes). The CRC32 of A followed by B is `shiftCrc32(crc32(A), B.length) ^ crc32(B)`. */
function shiftCrc32(crc: number, bytes: number): number {
  // Polynomials are bit-reversed: the highest bit is x^0.
  const multiply = (a: number, b: number) => {
    let product = 0
    for (let bits = a, term = b; bits !== 0; bits <<= 1, term = (term >>> 1) ^ (term & 1 ? 0xedb88320 : 0))
      if (bits >>> 31) product ^= term
    return product
  }
  let result = crc
  for (let rest = bytes, power = 1 << 23; rest > 0; rest >>>= 1, power = multiply(power, power))
    if (rest & 1) result = multiply(result, power)
  return result
}

/**
 * Reports immutability, but refuses to extend it, because the Blob service does not reveal the retention period of a
 * container.
 */
function createLockOperations(context: AzureContext): ObjectLockOperations {
  const { name, container } = context
  const refuse = (isLocked?: boolean) =>
    errors.storeUnsupported(`Holdfast cannot read or extend the immutability policy of ${name}`, {
      object: name,
      next: 'take only full backups in this repository',
      details: { isLocked },
    })
  return {
    isLocked: async (key) => (await headBlob(context, key))?.isLocked ?? false,
    set: () => Promise.reject(refuse(true)),
    async getDefault() {
      const found = await container.getProperties().catch((error: unknown) => {
        throw toAzureStoreError(error, name, 'read', 'the properties of the container')
      })
      if (found.hasImmutabilityPolicy || found.isImmutableStorageWithVersioningEnabled)
        throw refuse(found.hasImmutabilityPolicy)
      return undefined
    },
  }
}
