/** Wraps a store with retries for transient errors, including the case that an attempt succeeded but its response was lost. */
import { Readable } from 'node:stream'
import { HoldfastError } from '../../core/errors.ts'
import { allowSilence, watchRequest } from '../../process/watchdog.ts'
import { measureStream, type MultipartUpload, type ObjectInfo, readObject, type StorageClassOperations, type Store } from './store.ts'
import { type BackoffFactory, createBackoffFactory, type BackoffOptions } from './backoff.ts'

/** Extra time allowed for completing an upload, at 10 MB/s. A store may read the whole object again without reporting progress. */
const COMPLETE_BYTES_PER_MS = 10_000

export function createRetryingStore(store: Store, retryOptions: BackoffOptions = {}): Store {
  const startBackoff = createBackoffFactory(store.name, retryOptions)

  return {
    name: store.name,
    minPartBytes: store.minPartBytes,
    list: (prefix) =>
      retryListing(
        startBackoff,
        `list ${prefix}`,
        () => store.list(prefix),
        ({ key }) => key,
      ),
    pendingUploads: (prefix) =>
      retryListing(
        startBackoff,
        `list the uploads of ${prefix}`,
        () => store.pendingUploads(prefix),
        ({ id }) => id,
      ),
    head: (key) => retryRequest(startBackoff, `check ${key}`, () => store.head(key)),
    get: (key, get) => getWithResume(store, startBackoff, key, get),

    put: (key, body, put) =>
      retryRequest(startBackoff, `write ${key}`, async (number) => {
        const outcome = await store.put(key, body, put)
        return outcome === 'exists' && number > 1 && (await readObject(store, key)).equals(body) ? 'created' : outcome
      }),

    async startUpload(key) {
      return withUploadRetries(
        store,
        startBackoff,
        await retryRequest(startBackoff, `start an upload of ${key}`, () => store.startUpload(key)),
      )
    },

    abortUpload: (upload) => retryRequest(startBackoff, `abort the upload of ${upload.key}`, () => store.abortUpload(upload)),

    delete: (key) =>
      retryRequest(startBackoff, `delete ${key}`, async (number) => {
        const outcome = await store.delete(key)
        return outcome === 'absent' && number > 1 ? 'deleted' : outcome
      }),

    ...(store.classes && { classes: withStorageClassRetries(store.classes, startBackoff) }),
    close: () => store.close(),
  }
}

const withStorageClassRetries = (classes: StorageClassOperations, startBackoff: BackoffFactory): StorageClassOperations => ({
  // Copies a large object in many requests, each of which has its own timeout.
  moveTo: (key, storageClass, signal) =>
    retryRequest(startBackoff, `move ${key} to ${storageClass}`, () => allowSilence(classes.moveTo(key, storageClass, signal)), signal),
  retrieve: (key, how) => retryRequest(startBackoff, `retrieve ${key}`, () => classes.retrieve(key, how)),
})

async function retryRequest<T>(
  startBackoff: BackoffFactory,
  what: string,
  call: (number: number) => Promise<T>,
  signal?: AbortSignal,
): Promise<T> {
  const backoff = startBackoff(what, signal)
  for (let number = 1; ; number++) {
    try {
      return await watchRequest({ label: `the repository to ${what}` }, call(number))
    } catch (error) {
      await backoff.failed(error)
    }
  }
}

/** Restarts a listing after a failure and skips the items that it has already yielded. */
async function* retryListing<T>(
  startBackoff: BackoffFactory,
  what: string,
  open: () => AsyncIterable<T>,
  nameOf: (item: T) => string,
): AsyncIterable<T> {
  const backoff = startBackoff(what)
  const yielded = new Set<string>()
  for (;;) {
    try {
      for await (const item of open()) {
        if (yielded.has(nameOf(item))) continue
        backoff.progressed()
        yielded.add(nameOf(item))
        yield item
      }
      return
    } catch (error) {
      await backoff.failed(error)
    }
  }
}

/** Opens a download that resumes from the current offset after a lost connection. */
async function getWithResume(
  store: Store,
  startBackoff: BackoffFactory,
  key: string,
  { signal, start = 0 }: { signal?: AbortSignal; start?: number } = {},
): Promise<Readable> {
  let current = await retryRequest(startBackoff, `read ${key}`, () => store.get(key, { signal, start }), signal)
  // Consumers still receive errors. This handler keeps an early error, such as an abort, from crashing the process.
  current.on('error', () => {})
  let at = start

  async function* bytes(): AsyncIterable<Buffer> {
    const backoff = startBackoff(`read ${key}`, signal)
    for (let lost = false; ; lost = true) {
      try {
        if (lost) current = await store.get(key, { signal, start: at })
        for await (const chunk of current as AsyncIterable<Buffer>) {
          backoff.progressed()
          at += chunk.length
          yield chunk
        }
        return
      } catch (error) {
        await backoff.failed(error)
      }
    }
  }

  const stream = Readable.from(bytes(), { objectMode: false, signal, highWaterMark: 1024 * 1024 })
  // Without this, a consumer that stops reading would wait for a stalled connection.
  stream.once('close', () => current.destroy())
  return stream
}

function withUploadRetries(store: Store, startBackoff: BackoffFactory, upload: MultipartUpload): MultipartUpload {
  const { key, id } = upload
  return {
    key,
    id,
    part: (number, body, signal) =>
      retryRequest(startBackoff, `write part ${number} of ${key}`, () => upload.part(number, body, signal), signal),
    complete: (whole) =>
      retryRequest(startBackoff, `complete the upload of ${key}`, async (number) => {
        try {
          return await allowSilence(upload.complete(whole), whole.size / COMPLETE_BYTES_PER_MS)
        } catch (error) {
          const own = number > 1 && isAlreadyCompletedError(error) ? await findCompletedUpload(store, key, whole) : undefined
          if (own) return own
          throw error
        }
      }),
    abort: () => retryRequest(startBackoff, `abort the upload of ${key}`, () => upload.abort()),
  }
}

/** Returns true for the errors that a repeated `complete` gets if the first call succeeded but its response was lost. */
function isAlreadyCompletedError(error: unknown): boolean {
  return error instanceof HoldfastError && (error.code === 'STORE_CONFLICT' || error.code === 'NOT_FOUND')
}

async function findCompletedUpload(store: Store, key: string, whole: { size: number; crc32: string }): Promise<ObjectInfo | undefined> {
  const found = await store.head(key)
  if (!found || found.size !== whole.size) return undefined
  const crc32 = found.crc32 ?? (await measureStream(await store.get(key))).crc32
  return crc32 === whole.crc32 ? found : undefined
}
