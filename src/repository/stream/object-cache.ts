/**
 * Keeps stored objects on the worker's disk, as they are in the repository, so that repeated reads need no download.
 */
import { hash, randomUUID } from 'node:crypto'
import { createReadStream, createWriteStream } from 'node:fs'
import { readdir, rename, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import type { StoredObject } from '../../core/records/schemas.ts'
import { readDiskSpace } from '../../util/filesystem/free-space.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import type { Store, StoreReader } from '../stores/store.ts'
import { blake3Hex } from '../catalog/signing.ts'
import { readCached, writeCached } from '../disk-cache.ts'
import { downloadArtifact, requireStoredObject } from './download.ts'

/** An object is not kept if that would leave less than this fraction of the disk free. */
const RESERVED_FRACTION = 0.2

const toFileName = (key: string): string => hash('sha256', key)

/**
 * Returns a reader that downloads each object once into the folder `dir`. Readers must check the digest, as for any
 * store.
 */
export function createCachingReader(store: StoreReader, dir: string): StoreReader {
  return {
    list: (prefix) => store.list(prefix),
    head: (key) => store.head(key),
    async get(key, options = {}) {
      const path = join(dir, toFileName(key))
      if (!(await pathExists(path))) {
        const { free, total } = await readDiskSpace(dir)
        if (free - ((await store.head(key))?.size ?? 0) < RESERVED_FRACTION * total) return store.get(key, options)
        const partial = `${path}.${randomUUID()}`
        await pipeline(await store.get(key, { signal: options.signal }), createWriteStream(partial, { mode: 0o600 }))
        await rename(partial, path)
      }
      return createReadStream(path, { start: options.start, signal: options.signal, highWaterMark: 1024 ** 2 })
    },
  }
}

/** Deletes all files of the cache in `dir`, except for the files of the given objects. */
export async function pruneCache(dir: string, kept: readonly StoredObject[]): Promise<void> {
  const names = new Set(kept.map(({ key }) => toFileName(key)))
  for (const name of await readdir(dir)) if (!names.has(name)) await rm(join(dir, name), { force: true })
}

/**
 * Reads an object into memory, from this machine's cache if that has the right digest. The store's metadata is always
 * checked. Verifications, checks and repairs must not use this function.
 *
 * @throws INTEGRITY if the stored object is missing or differs.
 */
export async function readImmutableObject(
  store: StoreReader & Pick<Store, 'peer'>,
  object: StoredObject,
  signal?: AbortSignal,
): Promise<Buffer> {
  await requireStoredObject(store, object)
  const cached = store.peer && (await readCached(object.blake3))
  if (cached && blake3Hex(cached) === object.blake3) return cached

  const bytes = Buffer.allocUnsafeSlow(object.storedBytes)
  let filled = 0
  for await (const chunk of downloadArtifact(store, object, { signal }).stream as AsyncIterable<Buffer>)
    filled += chunk.subarray(0, bytes.length - filled).copy(bytes, filled)
  if (store.peer) await writeCached(object.blake3, bytes)
  return bytes
}
