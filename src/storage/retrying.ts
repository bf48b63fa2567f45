/** Wraps a store with retries for transient errors, including the case that an attempt succeeded but its response was lost. */
import { Readable } from 'node:stream'
import { HoldfastError } from '../core/errors.ts'
import { allowSilence, watchRequest } from '../process/watchdog.ts'
import { measure } from './crc.ts'
import { type Classes, type ObjectInfo, readAll, type Store, type Upload } from './store.ts'
import { type BeginTries, createTries, type TryOptions } from './tries.ts'

/** Extra time allowed for completing an upload, at 10 MB/s. A store may read the whole object again without reporting progress. */
const COMPLETE_BYTES_PER_MS = 10_000

export function createRetryingStore(store: Store, options: TryOptions = {}): Store {
  const begin = createTries(store.name, options)

  return {
    name: store.name,
    minPartBytes: store.minPartBytes,
    list: (prefix) =>
      goOn(
        begin,
        `list ${prefix}`,
        () => store.list(prefix),
        ({ key }) => key,
      ),
    pendingUploads: (prefix) =>
      goOn(
        begin,
        `list the uploads of ${prefix}`,
        () => store.pendingUploads(prefix),
        ({ id }) => id,
      ),
    head: (key) => attempt(begin, `check ${key}`, () => store.head(key)),
    get: (key, get) => getOn(store, begin, key, get),

    put: (key, body, put) =>
      attempt(begin, `write ${key}`, async (number) => {
        const outcome = await store.put(key, body, put)
        return outcome === 'exists' && number > 1 && (await readAll(store, key)).equals(body) ? 'created' : outcome
      }),

    async startUpload(key) {
      return retryingUpload(store, begin, await attempt(begin, `start an upload of ${key}`, () => store.startUpload(key)))
    },

    abortUpload: (upload) => attempt(begin, `abort the upload of ${upload.key}`, () => store.abortUpload(upload)),

    delete: (key) =>
      attempt(begin, `delete ${key}`, async (number) => {
        const outcome = await store.delete(key)
        return outcome === 'absent' && number > 1 ? 'deleted' : outcome
      }),

    ...(store.classes && { classes: retryingClasses(store.classes, begin) }),
    close: () => store.close(),
  }
}

const retryingClasses = (classes: Classes, begin: BeginTries): Classes => ({
  // Copies a large object in many requests, each of which has its own timeout.
  moveTo: (key, storageClass, signal) =>
    attempt(begin, `move ${key} to ${storageClass}`, () => allowSilence(classes.moveTo(key, storageClass, signal)), signal),
  thaw: (key, how) => attempt(begin, `thaw ${key}`, () => classes.thaw(key, how)),
})

async function attempt<T>(begin: BeginTries, what: string, call: (number: number) => Promise<T>, signal?: AbortSignal): Promise<T> {
  const tries = begin(what, signal)
  for (let number = 1; ; number++) {
    try {
      return await watchRequest({ label: `the repository to ${what}` }, call(number))
    } catch (error) {
      await tries.failed(error)
    }
  }
}

/** Restarts a listing after a failure and skips the items that it has already yielded. */
async function* goOn<T>(begin: BeginTries, what: string, open: () => AsyncIterable<T>, nameOf: (item: T) => string): AsyncIterable<T> {
  const tries = begin(what)
  const given = new Set<string>()
  for (;;) {
    try {
      for await (const item of open()) {
        if (given.has(nameOf(item))) continue
        tries.progressed()
        given.add(nameOf(item))
        yield item
      }
      return
    } catch (error) {
      await tries.failed(error)
    }
  }
}

/** Opens a download that resumes from the current offset after a lost connection. */
async function getOn(
  store: Store,
  begin: BeginTries,
  key: string,
  { signal, start = 0 }: { signal?: AbortSignal; start?: number } = {},
): Promise<Readable> {
  let current = await attempt(begin, `read ${key}`, () => store.get(key, { signal, start }), signal)
  // Consumers still receive errors. This handler keeps an early error, such as an abort, from crashing the process.
  current.on('error', () => {})
  let at = start

  async function* bytes(): AsyncIterable<Buffer> {
    const tries = begin(`read ${key}`, signal)
    for (let lost = false; ; lost = true) {
      try {
        if (lost) current = await store.get(key, { signal, start: at })
        for await (const chunk of current as AsyncIterable<Buffer>) {
          tries.progressed()
          at += chunk.length
          yield chunk
        }
        return
      } catch (error) {
        await tries.failed(error)
      }
    }
  }

  const stream = Readable.from(bytes(), { objectMode: false, signal, highWaterMark: 1024 * 1024 })
  // Without this, a consumer that stops reading would wait for a stalled connection.
  stream.once('close', () => current.destroy())
  return stream
}

function retryingUpload(store: Store, begin: BeginTries, upload: Upload): Upload {
  const { key, id } = upload
  return {
    key,
    id,
    part: (number, body, signal) => attempt(begin, `write part ${number} of ${key}`, () => upload.part(number, body, signal), signal),
    complete: (whole) =>
      attempt(begin, `complete the upload of ${key}`, async (number) => {
        try {
          return await allowSilence(upload.complete(whole), whole.size / COMPLETE_BYTES_PER_MS)
        } catch (error) {
          const own = number > 1 && isAnswered(error) ? await ownSuccess(store, key, whole) : undefined
          if (own) return own
          throw error
        }
      }),
    abort: () => attempt(begin, `abort the upload of ${key}`, () => upload.abort()),
  }
}

/** Returns true for the errors that a repeated `complete` gets if the first call succeeded but its response was lost. */
function isAnswered(error: unknown): boolean {
  return error instanceof HoldfastError && (error.code === 'STORE_CONFLICT' || error.code === 'NOT_FOUND')
}

async function ownSuccess(store: Store, key: string, whole: { size: number; crc32: string }): Promise<ObjectInfo | undefined> {
  const found = await store.head(key)
  if (!found || found.size !== whole.size) return undefined
  const crc32 = found.crc32 ?? (await measure(await store.get(key))).crc32
  return crc32 === whole.crc32 ? found : undefined
}
