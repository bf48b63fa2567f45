/**
 * A store in a local directory.
 *
 * An object is written to a staging file, synced, and then linked to its final path. The link fails if the path exists, so nothing is
 * overwritten by accident and readers never see a partial object.
 */
import { randomBytes } from 'node:crypto'
import { createReadStream } from 'node:fs'
import { link, mkdir, open, readdir, readFile, rename, rm, rmdir, stat, writeFile } from 'node:fs/promises'
import { dirname, join, resolve } from 'node:path'
import { ERRORS, type ErrorCode, HoldfastError, messageOf } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { syncFolder, writeSynced } from './durable-files.ts'
import {
  compareKeys,
  measureStream,
  type MultipartUpload,
  objectExistsError,
  type ObjectInfo,
  objectNotFoundError,
  type PendingUpload,
  type Store,
  uploadMismatchError,
  uploadNotFoundError,
  validateObjectKey,
} from './store.ts'

/** Opens the store. The directory must exist, so that an unmounted disk is not silently replaced by a new, empty repository. */
export async function createFolderStore(path: string): Promise<Store> {
  const root = resolve(path)
  const name = `folder:${root}`
  await stat(root).catch((error: unknown) => {
    throw toFolderStoreError(
      error,
      'open',
      root,
      'mount the disk that holds it. To create a new repository: holdfast repository init <name>',
    )
  })
  const publisher = createFilePublisher(root)
  const uploads = createFolderUploads(root, name, publisher)
  const pathOf = (key: string) => {
    validateObjectKey(key)
    return join(root, key)
  }

  const head: Store['head'] = async (key) => {
    try {
      const found = await stat(pathOf(key))
      return found.isFile() ? { key, size: found.size, modified: found.mtime } : undefined
    } catch (error) {
      if (hasErrnoCode(error, 'ENOENT', 'ENOTDIR')) return undefined
      throw toFolderStoreError(error, 'read', key)
    }
  }

  return {
    name,
    minPartBytes: 1,
    head,
    list: (prefix) => listFiles(root, prefix),

    async get(key, { signal, start = 0 } = {}) {
      const file = await open(pathOf(key)).catch((error: unknown) => {
        throw hasErrnoCode(error, 'ENOENT', 'ENOTDIR') ? objectNotFoundError(name, key, error) : toFolderStoreError(error, 'read', key)
      })
      if ((await file.stat()).isFile()) return createReadStream('', { fd: file, start, signal, highWaterMark: 256 * 1024 })
      await file.close()
      throw objectNotFoundError(name, key)
    },

    async put(key, body, { ifAbsent }) {
      const target = pathOf(key)
      return publisher.write(target, body, { ifAbsent }).catch((error: unknown) => {
        throw toFolderStoreError(error, 'write', key)
      })
    },

    startUpload: async (key) => uploads.start(key, pathOf(key)),
    pendingUploads: (prefix) => uploads.pending(prefix),
    abortUpload: ({ id }) => uploads.abort(id),

    async delete(key) {
      const target = pathOf(key)
      try {
        await rm(target)
      } catch (error) {
        if (hasErrnoCode(error, 'ENOENT', 'ENOTDIR')) return 'absent'
        throw toFolderStoreError(error, 'delete', key)
      }
      await removeEmptyParents(root, dirname(target))
      return 'deleted'
    },

    close() {},
  }
}

async function removeEmptyParents(root: string, dir: string): Promise<void> {
  for (let at = dir; at.startsWith(`${root}/`); at = dirname(at)) {
    try {
      await rmdir(at)
    } catch (error) {
      if (hasErrnoCode(error, 'ENOTEMPTY', 'EEXIST', 'ENOENT')) return
      throw toFolderStoreError(error, 'delete', at)
    }
  }
}

const CODE_BY_ERRNO: Record<string, ErrorCode> = {
  EACCES: 'STORE_DENIED',
  EPERM: 'STORE_DENIED',
  EROFS: 'STORE_DENIED',
  ENOSPC: 'SPACE_SHORT',
  EDQUOT: 'SPACE_SHORT',
  ENOENT: 'NOT_FOUND',
  // A path is used both as a file and as a directory.
  ENOTDIR: 'STORE_CONFLICT',
  EISDIR: 'STORE_CONFLICT',
  EEXIST: 'STORE_CONFLICT',
  ENOTSUP: 'STORE_UNSUPPORTED',
  EMLINK: 'STORE_UNSUPPORTED',
}

export function hasErrnoCode(error: unknown, ...codes: string[]): boolean {
  return error instanceof Error && 'code' in error && codes.includes(String(error.code))
}

/** Converts a file system error to a `HoldfastError` with a store error code. Returns a `HoldfastError` or `AbortError` unchanged. */
export function toFolderStoreError(error: unknown, action: string, object: string, next?: string): unknown {
  if (error instanceof HoldfastError || (error instanceof Error && error.name === 'AbortError')) return error
  const found = Object.keys(CODE_BY_ERRNO).find((name) => hasErrnoCode(error, name))
  const code = found ? (CODE_BY_ERRNO[found] as ErrorCode) : 'STORE_UNREACHABLE'
  return new HoldfastError(code, `Cannot ${action} ${object}: ${messageOf(error)}`, {
    object,
    cause: error,
    next: next ?? ERRORS[code].next,
  })
}

/** A directory with more entries is listed with `find`, which needs a tenth of the CPU time that Node needs. */
const FIND_THRESHOLD = 64
const MAX_FIND_OUTPUT_BYTES = 256 * 1024 * 1024

/** Lists the files whose keys start with `prefix`, in key order like S3. */
function listFiles(root: string, prefix: string): AsyncIterable<ObjectInfo> {
  const below = prefix.slice(0, prefix.lastIndexOf('/') + 1)
  return walkFolder(root, below, prefix)
}

async function* walkFolder(root: string, below: string, prefix: string): AsyncIterable<ObjectInfo> {
  const children = await readSortedEntries(root, below)
  const found = children.length > FIND_THRESHOLD ? await findFiles(root, below) : undefined
  if (found) {
    for (const info of found) if (info.key.startsWith(prefix)) yield info
    return
  }
  for (const { key, folder } of children) {
    if (!key.startsWith(prefix) && !(folder && prefix.startsWith(key))) continue
    if (folder) {
      yield* walkFolder(root, key, prefix)
      continue
    }
    const info = await stat(join(root, key)).catch((error: unknown) => {
      if (hasErrnoCode(error, 'ENOENT')) return undefined
      throw toFolderStoreError(error, 'list', key)
    })
    if (info) yield { key, size: info.size, modified: info.mtime }
  }
}

async function readSortedEntries(root: string, below: string): Promise<{ key: string; folder: boolean }[]> {
  try {
    const found = await readdir(join(root, below), { withFileTypes: true })
    return found
      .filter((entry) => (entry.isDirectory() || entry.isFile()) && !(below === '' && entry.name === STAGING_DIR))
      .map((entry) => ({ key: `${below}${entry.name}${entry.isDirectory() ? '/' : ''}`, folder: entry.isDirectory() }))
      .sort((a, b) => compareKeys(a.key, b.key))
  } catch (error) {
    if (hasErrnoCode(error, 'ENOENT', 'ENOTDIR')) return []
    throw toFolderStoreError(error, 'list', below)
  }
}

/** Lists files with GNU `find`. Returns undefined if `find` is unavailable or fails, so that the caller falls back to a directory walk. */
async function findFiles(root: string, below: string): Promise<ObjectInfo[] | undefined> {
  const args = [`./${below}`, '-ignore_readdir_race', '-path', `./${STAGING_DIR}`, '-prune', '-o', '-type', 'f', '-printf', '%s %T@ %p\\0']
  const command = { program: 'find', args, cwd: root, env: { LC_ALL: 'C' } }
  const answer = await run(command, { maxOutputBytes: MAX_FIND_OUTPUT_BYTES }).catch(() => undefined)
  if (!answer || answer.truncated) return undefined
  return answer.stdout
    .split('\0')
    .slice(0, -1)
    .map(parseFindLine)
    .sort((a, b) => compareKeys(a.key, b.key))
}

function parseFindLine(line: string): ObjectInfo {
  const [afterSize, afterTime] = [line.indexOf(' '), line.indexOf(' ', line.indexOf(' ') + 1)]
  const [seconds = '', fraction = ''] = line.slice(afterSize + 1, afterTime).split('.')
  // Round as Node does, so that both listing methods give the same modification time.
  const modified = new Date(Math.round(Number(seconds) * 1000 + Number(fraction.slice(0, 9)) / 1e6))
  return { key: line.slice(afterTime + './ '.length), size: Number(line.slice(0, afterSize)), modified }
}

/** Moves complete files to their final path atomically and durably. With `ifAbsent`, an existing file is kept. */
export interface FilePublisher {
  /** Writes the bytes to a staging file and publishes that file. */
  write(target: string, body: Buffer, options: { ifAbsent: boolean }): Promise<'created' | 'exists'>
  /** Publishes a file that is already synced. With `ifAbsent`, it uses a hard link, so the staging path remains. */
  place(file: string, target: string, options: { ifAbsent: boolean }): Promise<'created' | 'exists'>
  /** Removes staging files older than a day, which crashed writers left behind. */
  sweep(): Promise<void>
}

/** The staging directory in the root. It cannot collide with an object, because keys cannot start with a dot. */
const STAGING_DIR = '.uploads'
const STAGING_FILE_PREFIX = 'put-'
const STALE_MS = 24 * 3600 * 1000

function createFilePublisher(root: string): FilePublisher {
  const stagingDir = join(root, STAGING_DIR)

  const place: FilePublisher['place'] = async (file, target, options) => {
    for (;;) {
      // Throws if the repository was removed. Otherwise, `publishFile` would create its directory again.
      await stat(file)
      try {
        return await publishFile(root, file, target, options)
      } catch (error) {
        // A concurrent delete may have removed the empty parent directory. Retry in that case.
        if (!hasErrnoCode(error, 'ENOENT')) throw error
      }
    }
  }

  const write: FilePublisher['write'] = async (target, body, options) => {
    await mkdir(stagingDir, { recursive: true })
    const file = join(stagingDir, `${STAGING_FILE_PREFIX}${randomBytes(8).toString('hex')}`)
    try {
      await writeSynced(file, body, 0o640)
      return await place(file, target, options)
    } finally {
      await rm(file, { force: true })
    }
  }

  const sweep = async () => {
    for (const name of await readdir(stagingDir).catch(() => [])) {
      if (!name.startsWith(STAGING_FILE_PREFIX)) continue
      const found = await stat(join(stagingDir, name)).catch(() => undefined)
      if (found && Date.now() - found.mtimeMs > STALE_MS) await rm(join(stagingDir, name), { force: true })
    }
  }

  return { write, place, sweep }
}

async function publishFile(root: string, file: string, target: string, { ifAbsent }: { ifAbsent: boolean }): Promise<'created' | 'exists'> {
  await createSyncedFolders(root, dirname(target))
  try {
    await (ifAbsent ? link(file, target) : rename(file, target))
  } catch (error) {
    if (ifAbsent && hasErrnoCode(error, 'EEXIST')) return 'exists'
    throw error
  }
  // ENOENT means that the published file was already deleted again, which is not a write failure.
  await syncFolder(dirname(target)).catch((error: unknown) => {
    if (!hasErrnoCode(error, 'ENOENT')) throw error
  })
  return 'created'
}

async function createSyncedFolders(root: string, dir: string): Promise<void> {
  const first = await mkdir(dir, { recursive: true })
  if (first === undefined) return
  for (let at = dir; at.startsWith(root); at = dirname(at)) {
    await syncFolder(at)
    if (at === dirname(first)) return
  }
}

const UPLOAD_METADATA_FILE = 'upload.json'
const UPLOAD_ID_PATTERN = /^[0-9]{13}-[0-9a-f]{16}$/

/** Multipart uploads. Parts are staged as files, then concatenated and linked to the object's path. */
export interface FolderUploads {
  start(key: string, target: string): Promise<MultipartUpload>
  pending(prefix: string): AsyncIterable<PendingUpload>
  abort(id: string): Promise<void>
}

function createFolderUploads(root: string, store: string, publisher: FilePublisher): FolderUploads {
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
