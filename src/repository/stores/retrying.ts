/**
 * Wraps a store with retries for transient errors, including the case that an attempt succeeded but its response was
 * lost. If the store's server goes silent, the circuit breaker ends an operation together with its retries.
 */
import { Readable } from 'node:stream'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { callPeer } from '../../util/network/circuit-breaker.ts'
import { allowSilence, watchRequest } from '../../util/concurrency/watchdog.ts'
import { measureStream, type MultipartUpload, type ObjectInfo, readObject, type Store } from './store.ts'
import { type BackoffFactory, createBackoffFactory, type BackoffOptions, type Backoff } from './backoff.ts'

/**
 * The assumed speed (10 MB/s) at which a store completes an upload. The stall timeout is extended accordingly, because
 * a store may read the whole object again without reporting progress.
 */
const COMPLETE_BYTES_PER_MS = 10_000

export function createRetryingStore(store: Store, retryOptions: BackoffOptions = {}): Store {
  const startBackoff = createBackoffFactory(store.name, retryOptions)
  const guard = createSilenceGuard(store)
  const retryPatiently: Retry = async (operation, request, signal) => {
    const backoff = startBackoff(operation, signal)
    for (let attempt = 1; ; attempt++) {
      try {
        return await watchRequest({ label: `the repository to ${operation}` }, request(attempt))
      } catch (error) {
        await backoff.failed(error)
      }
    }
  }
  const retry: Retry = (operation, request, signal) =>
    guard(operation, (either) => retryPatiently(operation, request, either), signal)
  const list = <T>(operation: string, open: () => AsyncIterable<T>, idField: keyof T) =>
    guardEach(guard, operation, (ended) => retryListing(startBackoff(operation, ended), open, idField))
  const { classes, listPage, locks, versions } = store

  return {
    name: store.name,
    peer: store.peer,
    capabilities: store.capabilities,
    minPartBytes: store.minPartBytes,
    list: (prefix) => list(`list ${prefix}`, () => store.list(prefix), 'key'),
    pendingUploads: (prefix) => list(`list the uploads of ${prefix}`, () => store.pendingUploads(prefix), 'id'),
    listPage: listPage && ((prefix, startAfter) => retry(`list ${prefix}`, () => listPage(prefix, startAfter))),
    head: (key) => retry(`check ${key}`, () => store.head(key)),

    async get(key, { signal, start = 0, versionId } = {}) {
      const open = (offset: number) => store.get(key, { signal, start: start + offset, versionId })
      const first = await retry(`read ${key}`, () => open(0), signal)
      return resumeOnFailure(first, open, { guard, startBackoff, operation: `read ${key}`, signal })
    },

    put: (key, body, options) =>
      retry(`write ${key}`, async (attempt) => {
        const outcome = await store.put(key, body, options)
        return outcome === 'exists' && attempt > 1 && (await readObject(store, key)).equals(body) ? 'created' : outcome
      }),

    async startUpload(key) {
      const upload = await retry(`start an upload of ${key}`, () => store.startUpload(key))
      // An upload that has begun outlasts a network interruption of about a minute, because repeating it can take
      // hours.
      const abort = () => retry(`abort the upload of ${key}`, () => upload.abort())
      return { ...withUploadRetries(store, retryPatiently, upload), abort }
    },
    abortUpload: (upload) => retry(`abort the upload of ${upload.key}`, () => store.abortUpload(upload)),

    delete: (key, options) =>
      retry(`delete ${key}`, async (attempt) => {
        const outcome = await store.delete(key, options)
        return outcome === 'absent' && attempt > 1 ? 'deleted' : outcome
      }),

    locks: locks && {
      getDefault: () => retry('read the object lock configuration', () => locks.getDefault()),
      isLocked: (key) => retry(`check ${key}`, () => locks.isLocked(key)),
      set: (key, lock) => retry(`extend the object lock of ${key}`, () => locks.set(key, lock)),
    },

    versions: versions && {
      list: (prefix) => list(`list the versions of ${prefix}`, () => versions.list(prefix), 'key'),
      restore: (history, version) => retry(`restore ${history.key}`, () => versions.restore(history, version)),
      hide: (key) => retry(`hide ${key}`, () => versions.hide(key)),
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

/** Runs `work` under the store's circuit breaker. `work` gets a signal that is aborted by silence or by `signal`. */
type SilenceGuard = <T>(
  operation: string,
  work: (signal?: AbortSignal) => Promise<T>,
  signal?: AbortSignal,
) => Promise<T>

function createSilenceGuard(store: Store): SilenceGuard {
  const { peer, name } = store
  if (!peer) return (_, work, signal) => work(signal)
  return (operation, work, signal) => {
    let isSent = false
    const send = (either: AbortSignal) => {
      isSent = true
      return work(either)
    }
    const createError = () => {
      // Releases the waiting request and the dead idle connections. Later callers must not do this: it would use up an
      // upload's retries.
      if (isSent) store.close()
      return errors.storeUnreachable(`Cannot ${operation} in ${name}: its server does not answer`, {
        object: name,
        details: { isSilent: true },
      })
    }
    return callPeer({ ...peer, createError }, send, signal)
  }
}

/**
 * Guards each wait for an item, so that a slow consumer does not count as silence. `open` gets a signal that ends its
 * retries.
 */
async function* guardEach<T>(
  guard: SilenceGuard,
  operation: string,
  open: (ended: AbortSignal) => AsyncGenerator<T>,
): AsyncGenerator<T> {
  const ended = new AbortController()
  const items = open(ended.signal)
  try {
    for (;;) {
      const next = await guard(operation, () => items.next())
      if (next.done) return
      yield next.value
    }
  } finally {
    ended.abort()
    items.return(undefined).catch(() => {})
  }
}

/**
 * Yields the items of a listing. After a failure, restarts the listing and skips the items that were already yielded.
 */
async function* retryListing<T>(backoff: Backoff, open: () => AsyncIterable<T>, idField: keyof T) {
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

/**
 * Wraps a download so that it resumes after a lost connection. `reopen` gets the number of bytes that were already
 * received.
 */
function resumeOnFailure(
  first: Readable,
  reopen: (offset: number) => Promise<Readable>,
  {
    guard,
    startBackoff,
    operation,
    signal,
  }: { guard: SilenceGuard; startBackoff: BackoffFactory; operation: string; signal?: AbortSignal },
): Readable {
  let current = first
  // Consumers still receive errors. This handler keeps an early error, such as an abort, from crashing the process.
  current.on('error', () => {})
  let offset = 0

  async function* bytes(ended: AbortSignal): AsyncGenerator<Buffer> {
    const backoff = startBackoff(operation, signal ? AbortSignal.any([signal, ended]) : ended)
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

  // With a larger buffer, chunks wait for so long that only a full garbage collection frees them.
  const stream = Readable.from(guardEach(guard, operation, bytes), {
    objectMode: false,
    signal,
  })
  // Without this, a consumer that stops reading would wait for a stalled connection.
  stream.once('close', () => current.destroy())
  return stream
}

function withUploadRetries(store: Store, retry: Retry, upload: MultipartUpload): Omit<MultipartUpload, 'abort'> {
  const { key, id } = upload
  return {
    key,
    id,
    part: (number, body, signal) =>
      retry(`write part ${number} of ${key}`, () => upload.part(number, body, signal), signal),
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
  }
}

async function findCompletedUpload(
  store: Store,
  key: string,
  whole: { size: number; crc32: string },
): Promise<ObjectInfo | undefined> {
  const found = await store.head(key)
  if (!found || found.size !== whole.size) return undefined
  const crc32 = found.crc32 ?? (await measureStream(await store.get(key))).crc32
  return crc32 === whole.crc32 ? found : undefined
}
