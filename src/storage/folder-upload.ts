/** Uploads of the folder store: parts as files in a hidden folder, joined and linked to the object's name at the end. */
import { randomBytes } from 'node:crypto'
import { createReadStream } from 'node:fs'
import { mkdir, open, readdir, readFile, rename, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { measureStream } from './crc.ts'
import { toFolderStoreError, hasErrnoCode } from './folder-errors.ts'
import { writeSynced } from './durable.ts'
import { type FilePublisher, STAGING_DIR } from './folder-place.ts'
import { compareKeys } from './keys.ts'
import { objectExistsError, uploadMismatchError, uploadNotFoundError } from './problems.ts'
import type { PendingUpload, MultipartUpload } from './store.ts'

const UPLOAD_METADATA_FILE = 'upload.json'
const UPLOAD_ID_PATTERN = /^[0-9]{13}-[0-9a-f]{16}$/

/** Multipart uploads. Parts are staged as files, then concatenated and linked to the object's path. */
export interface FolderUploads {
  start(key: string, target: string): Promise<MultipartUpload>
  pending(prefix: string): AsyncIterable<PendingUpload>
  abort(id: string): Promise<void>
}

export function createFolderUploads(root: string, store: string, publisher: FilePublisher): FolderUploads {
  const stagingDir = join(root, STAGING_DIR)
  const abort = async (id: string) => {
    if (UPLOAD_ID_PATTERN.test(id)) await rm(join(stagingDir, id), { recursive: true, force: true })
  }
  return {
    abort,

    async start(key, target) {
      const id = `${Date.now()}-${randomBytes(8).toString('hex')}`
      const dir = join(stagingDir, id)
      try {
        await mkdir(dir, { recursive: true })
        await writeSynced(join(dir, UPLOAD_METADATA_FILE), Buffer.from(JSON.stringify({ key, started: new Date().toISOString() })), 0o640)
      } catch (error) {
        throw toFolderStoreError(error, 'start an upload of', key)
      }
      return createUpload({ key, id, dir, target, store, placer: publisher, abort })
    },

    async *pending(prefix) {
      await publisher.sweep()
      const names = await readdir(stagingDir).catch((error: unknown) => {
        if (hasErrnoCode(error, 'ENOENT')) return []
        throw toFolderStoreError(error, 'list uploads of', prefix)
      })
      const found = await Promise.all(
        names.filter((name) => UPLOAD_ID_PATTERN.test(name)).map((id) => readPendingUpload(join(stagingDir, id), id)),
      )
      yield* found.flatMap((upload) => (upload?.key.startsWith(prefix) ? [upload] : [])).sort((a, b) => compareKeys(a.key, b.key))
    },
  }
}

async function readPendingUpload(dir: string, id: string): Promise<PendingUpload | undefined> {
  const text = await readFile(join(dir, UPLOAD_METADATA_FILE), 'utf8').catch(() => undefined)
  if (text) {
    const { key, started } = JSON.parse(text) as { key: string; started: string }
    return { key, id, started: new Date(started) }
  }
  // The upload was interrupted before its metadata was written. With an empty key, it appears only in a listing of all uploads.
  const found = await stat(dir).catch(() => undefined)
  return found && { key: '', id, started: found.mtime }
}

interface UploadContext {
  key: string
  id: string
  dir: string
  target: string
  store: string
  placer: FilePublisher
  abort(id: string): Promise<void>
}

function createUpload({ key, id, dir, target, store, placer, abort }: UploadContext): MultipartUpload {
  const parts = new Set<number>()
  const partFile = (number: number) => join(dir, `part-${number}`)
  const whole = join(dir, 'whole')
  let joined: { size: number; crc32: string } | undefined

  const failed = (error: unknown, action: string) =>
    hasErrnoCode(error, 'ENOENT') ? uploadNotFoundError(store, key, error) : toFolderStoreError(error, action, key)

  return {
    key,
    id,

    async part(number, body, signal) {
      signal?.throwIfAborted()
      const draft = `${partFile(number)}.${randomBytes(4).toString('hex')}`
      try {
        await writeFile(draft, body)
        await rename(draft, partFile(number))
        parts.add(number)
      } catch (error) {
        throw failed(error, `store part ${number} of`)
      }
    },

    async complete(sent) {
      try {
        joined ??= await joinParts([...parts].sort((a, b) => a - b).map(partFile), whole)
        if (joined.size !== sent.size || joined.crc32 !== sent.crc32) throw uploadMismatchError(key, joined, sent)
        if ((await placer.place(whole, target, { ifAbsent: true })) === 'exists') throw objectExistsError(key)
        const { size, mtime } = await stat(target)
        await abort(id)
        return { key, size, modified: mtime }
      } catch (error) {
        throw failed(error, 'complete')
      }
    },

    abort: () => abort(id),
  }
}

/**
 * Concatenates the parts and deletes each one once appended, so that the disk never holds the object twice. Returns the size and CRC32 as
 * read back from the file.
 */
async function joinParts(files: string[], whole: string): Promise<{ size: number; crc32: string }> {
  const [first, ...rest] = files
  if (first) await rename(first, whole)
  else await writeFile(whole, '')
  for (const file of rest) {
    await writeFile(whole, createReadStream(file), { flag: 'a' })
    await rm(file)
  }
  const handle = await open(whole, 'r')
  try {
    await handle.sync()
  } finally {
    await handle.close()
  }
  return measureStream(createReadStream(whole))
}
