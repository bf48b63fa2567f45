/**
 * Replaces a folder or S3 store with an in-memory `Store`, so that tests are fast and can simulate locks and
 * corruption.
 */
import { Readable } from 'node:stream'
import {
  compareKeys,
  computeCrc32,
  type MultipartUpload,
  objectExistsError,
  type ObjectInfo,
  objectNotFoundError,
  type PendingUpload,
  type Store,
  uploadMismatchError,
  uploadNotFoundError,
  validateObjectKey,
} from '../../src/repository/stores/store.ts'

interface MemoryObject {
  body: Buffer
  modified: Date
  crc32: string
}
interface MemoryUpload {
  key: string
  started: Date
  parts: Map<number, Buffer>
}

export interface MemoryStore extends Store {
  /** Keys for which `delete` returns `locked`. Tests add keys to simulate object lock. */
  readonly locked: Set<string>
  /** Replaces an object's bytes directly, to simulate corruption or tampering. */
  overwrite(key: string, body: Buffer): void
}

const CHUNK_BYTES = 64 * 1024

export function createMemoryStore(options: { minPartBytes?: number; now?: () => Date } = {}): MemoryStore {
  const now = options.now ?? (() => new Date())
  const objects = new Map<string, MemoryObject>()
  const uploads = new Map<string, MemoryUpload>()
  const locked = new Set<string>()
  let serial = 0

  const keep = (key: string, body: Buffer) => objects.set(key, { body, modified: now(), crc32: computeCrc32(body) })
  const infoOf = (key: string, kept: MemoryObject): ObjectInfo => ({
    key,
    size: kept.body.length,
    modified: kept.modified,
    crc32: kept.crc32,
  })

  return {
    name: 'memory',
    capabilities: { isObjectStorage: true, hasChecksums: true, canExtendLocks: true },
    minPartBytes: options.minPartBytes ?? 1,
    locked,
    overwrite: keep,

    async *list(prefix) {
      for (const key of [...objects.keys()].filter((name) => name.startsWith(prefix)).sort(compareKeys)) {
        const kept = objects.get(key)
        if (kept) yield { key, size: kept.body.length, modified: kept.modified }
      }
    },

    async head(key) {
      const kept = objects.get(key)
      return kept && infoOf(key, kept)
    },

    async get(key, { signal, start = 0 } = {}) {
      signal?.throwIfAborted()
      const kept = objects.get(key)
      if (!kept) throw objectNotFoundError('memory', key)
      return Readable.from(splitIntoChunks(kept.body, start), { objectMode: false, signal })
    },

    async put(key, body, { ifAbsent }) {
      validateObjectKey(key)
      if (ifAbsent && objects.has(key)) return 'exists'
      keep(key, Buffer.from(body))
      return 'created'
    },

    async startUpload(key) {
      validateObjectKey(key)
      const id = `upload-${++serial}`
      const pending: MemoryUpload = { key, started: now(), parts: new Map() }
      uploads.set(id, pending)
      return uploadInto(id, pending)
    },

    async *pendingUploads(prefix): AsyncIterable<PendingUpload> {
      const found = [...uploads]
        .filter(([, { key }]) => key.startsWith(prefix))
        .sort(([, a], [, b]) => compareKeys(a.key, b.key))
      for (const [id, { key, started }] of found) yield { key, id, started }
    },

    async abortUpload({ id }) {
      uploads.delete(id)
    },

    async delete(key) {
      if (locked.has(key) && objects.has(key)) return 'locked'
      return objects.delete(key) ? 'deleted' : 'absent'
    },

    close() {},
  }

  function uploadInto(id: string, { key, parts }: MemoryUpload): MultipartUpload {
    const open = () => {
      if (!uploads.has(id)) throw uploadNotFoundError('memory', key)
    }
    return {
      key,
      id,
      async part(number, body, signal) {
        signal?.throwIfAborted()
        open()
        parts.set(number, Buffer.from(body))
      },
      async complete(whole) {
        open()
        if (objects.has(key)) throw objectExistsError(key)
        const body = Buffer.concat([...parts].sort(([a], [b]) => a - b).map(([, part]) => part))
        if (body.length !== whole.size || computeCrc32(body) !== whole.crc32)
          throw uploadMismatchError(key, { size: body.length, crc32: computeCrc32(body) }, whole)
        uploads.delete(id)
        keep(key, body)
        return infoOf(key, objects.get(key) as MemoryObject)
      },
      async abort() {
        uploads.delete(id)
      },
    }
  }
}

function* splitIntoChunks(body: Buffer, start: number): Iterable<Buffer> {
  for (let at = start; at < body.length; at += CHUNK_BYTES) yield body.subarray(at, at + CHUNK_BYTES)
}
