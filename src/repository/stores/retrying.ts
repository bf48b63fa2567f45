/** Wraps a store with retries for transient errors, including the case that an attempt succeeded but its response was lost. */
import { Readable } from 'node:stream'
import { hasErrorCode } from '../../core/errors.ts'
import { allowSilence, watchRequest } from '../../process/watchdog.ts'
import { measureStream, type MultipartUpload, type ObjectInfo, readObject, type Store } from './store.ts'
import { type BackoffFactory, createBackoffFactory, type BackoffOptions, type Backoff } from './backoff.ts'

/**
 * The assumed speed (10 MB/s) at which a store completes an upload. The stall timeout is extended accordingly, because a store may read the
 * whole object again without reporting progress.
 */
const COMPLETE_BYTES_PER_MS = 10_000

export function createRetryingStore(store: Store, retryOptions: BackoffOptions = {}): Store {
  const startBackoff = createBackoffFactory(store.name, retryOptions)
  const retry: Retry = async (operation, request, signal) => {
    const backoff = startBackoff(operation, signal)
    for (let attempt = 1; ; attempt++) {
      try {
        return await watchRequest({ label: `the repository to ${operation}` }, request(attempt))
      } catch (error) {
        await backoff.failed(error)
      }
    }
  }
  const { classes, listPage, locks } = store

  return {
    name: store.name,
    minPartBytes: store.minPartBytes,
    list: (prefix) => retryListing(startBackoff, `list ${prefix}`, () => store.list(prefix), 'key'),
    pendingUploads: (prefix) => retryListing(startBackoff, `list the uploads of ${prefix}`, () => store.pendingUploads(prefix), 'id'),
    listPage: listPage && ((prefix, startAfter) => retry(`list ${prefix}`, () => listPage(prefix, startAfter))),
    head: (key) => retry(`check ${key}`, () => store.head(key)),

    async get(key, { signal, start = 0 } = {}) {
      const open = (offset: number) => store.get(key, { signal, start: start + offset })
      const first = await retry(`read ${key}`, () => open(0), signal)
      return resumeOnFailure(first, open, startBackoff(`read ${key}`, signal), signal)
    },

    put: (key, body, options) =>
      retry(`write ${key}`, async (attempt) => {
        const outcome = await store.put(key, body, options)
        return outcome === 'exists' && attempt > 1 && (await readObject(store, key)).equals(body) ? 'created' : outcome
      }),

    startUpload: async (key) => withUploadRetries(store, retry, await retry(`start an upload of ${key}`, () => store.startUpload(key))),
    abortUpload: (upload) => retry(`abort the upload of ${upload.key}`, () => store.abortUpload(upload)),

    delete: (key, options) =>
      retry(`delete ${key}`, async (attempt) => {
        const outcome = await store.delete(key, options)
        return outcome === 'absent' && attempt > 1 ? 'deleted' : outcome
      }),

    locks: locks && {
      getDefault: () => retry('read the object lock configuration', () => locks.getDefault()),
      set: (key, lock) => retry(`extend the object lock of ${key}`, () => locks.set(key, lock)),
    },

    classes: classes && {
      // Copies a large object in many requests, each of which has its own timeout.
      moveTo: (key, storageClass, signal) =>
        retry(`move ${key} to ${storageClass}`, () => allowSilence(classes.moveTo(key, storageClass, signal)), signal),
      retrieve: (key, request) => retry(`retrieve ${key}`, () => classes.retrieve(key, request)),
    },
    close: () => store.close(),
  }
}

/** Repeats a request with backoff. `operation` describes it in the final error, and attempts are numbered from 1. */
type Retry = <T>(operation: string, request: (attempt: number) => Promise<T>, signal?: AbortSignal) => Promise<T>

/** Yields the items of a listing. After a failure, restarts the listing and skips the items that were already yielded. */
async function* retryListing<T>(startBackoff: BackoffFactory, operation: string, open: () => AsyncIterable<T>, idField: keyof T) {
  const backoff = startBackoff(operation)
  const yielded = new Set<unknown>()
  for (;;) {
    try {
      for await (const item of open()) {
        if (yielded.has(item[idField])) continue
        backoff.progressed()
        yielded.add(item[idField])
        yield item
      }
      return
    } catch (error) {
      await backoff.failed(error)
    }
  }
}

/** Wraps a download so that it resumes after a lost connection. `reopen` gets the number of bytes that were already received. */
function resumeOnFailure(first: Readable, reopen: (offset: number) => Promise<Readable>, backoff: Backoff, signal?: AbortSignal): Readable {
  let current = first
  // Consumers still receive errors. This handler keeps an early error, such as an abort, from crashing the process.
  current.on('error', () => {})
  let offset = 0

  async function* bytes(): AsyncIterable<Buffer> {
    for (let isResuming = false; ; isResuming = true) {
      try {
        if (isResuming) current = await reopen(offset)
        for await (const chunk of current as AsyncIterable<Buffer>) {
          backoff.progressed()
          offset += chunk.length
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

function withUploadRetries(store: Store, retry: Retry, upload: MultipartUpload): MultipartUpload {
  const { key, id } = upload
  return {
    key,
    id,
    part: (number, body, signal) => retry(`write part ${number} of ${key}`, () => upload.part(number, body, signal), signal),
    complete: (whole) =>
      retry(`complete the upload of ${key}`, async (attempt) => {
        try {
          return await allowSilence(upload.complete(whole), whole.size / COMPLETE_BYTES_PER_MS)
        } catch (error) {
          // A retry gets these errors if an earlier attempt succeeded but its response was lost.
          const mayBeCompleted = attempt > 1 && hasErrorCode(error, 'STORE_CONFLICT', 'NOT_FOUND')
          const completed = mayBeCompleted && (await findCompletedUpload(store, key, whole))
          if (completed) return completed
          throw error
        }
      }),
    abort: () => retry(`abort the upload of ${key}`, () => upload.abort()),
  }
}

async function findCompletedUpload(store: Store, key: string, whole: { size: number; crc32: string }): Promise<ObjectInfo | undefined> {
  const found = await store.head(key)
  if (!found || found.size !== whole.size) return undefined
  const crc32 = found.crc32 ?? (await measureStream(await store.get(key))).crc32
  return crc32 === whole.crc32 ? found : undefined
}
