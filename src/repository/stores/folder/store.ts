/**
 * A store in a local directory.
 *
 * An object is written to a staging file, synced, and then linked to its final path. The link fails if the path exists,
 * so nothing is overwritten by accident and readers never see a partial object.
 */
import { randomBytes } from 'node:crypto'
import { createReadStream } from 'node:fs'
import { link, open, readdir, readFile, rename, rm, rmdir, stat, writeFile } from 'node:fs/promises'
import { dirname, join, resolve } from 'node:path'
import {
  amendError,
  type ErrorCode,
  hasErrnoCode,
  hasErrorCode,
  HoldfastError,
  ignoreErrno,
  messageOf,
} from '../../../core/errors.ts'
import { inspectFileSystem, silentMountError } from '../../../util/filesystem/mounts.ts'
import { run } from '../../../util/process/run.ts'
import { syncFolder, writeSynced } from '../../../util/filesystem/durable-files.ts'
import {
  compareKeys,
  measureStream,
  FULL_STORE_ADVICE,
  type MultipartUpload,
  objectExistsError,
  type ObjectInfo,
  objectNotFoundError,
  type PendingUpload,
  type Store,
  uploadMismatchError,
  uploadNotFoundError,
  validateObjectKey,
} from '../store.ts'
import { ifMissing } from '../../../util/filesystem/missing-files.ts'
import { folder as description } from './config.ts'
import { createFolders, inheritOwner } from '../../../util/filesystem/ownership.ts'

/** Opens the store of a configured repository. */
export const openBackend = ({ path }: { path: string }) => createFolderStore(path)

/**
 * Opens a store in a local directory. The directory must exist, so that an unmounted disk is not silently replaced by
 * an empty repository.
 */
export async function createFolderStore(path: string): Promise<Store> {
  const root = resolve(path)
  const name = `folder:${root}`
  const mountHint = 'mount the disk that holds it. To create a new repository: holdfast repository init <name>'
  const requireResponsive = createMountGuard(root)
  await requireResponsive()
  await stat(root).catch((cause: unknown) => {
    const error = toFolderStoreError(cause, 'open', root, mountHint)
    throw hasErrorCode(error, 'NOT_FOUND') ? amendError(error, { details: { isOutage: true } }) : error
  })
  const toFilePath = async (key: string) => {
    validateObjectKey(key)
    await requireResponsive()
    return join(root, key)
  }

  return {
    name,
    capabilities: description.capabilities,
    minPartBytes: 1,
    async *list(prefix) {
      await requireResponsive()
      yield* walkFolder(root, prefix.slice(0, prefix.lastIndexOf('/') + 1), prefix)
    },

    async head(key) {
      const stats = await stat(await toFilePath(key))
        .catch(ifMissing(undefined))
        .catch(failedTo('read', key))
      return stats?.isFile() ? { key, size: stats.size, modified: stats.mtime } : undefined
    },

    async get(key, { signal, start = 0 } = {}) {
      const file = await open(await toFilePath(key))
        .catch(ifMissing(undefined))
        .catch(failedTo('read', key))
      if (!file) throw objectNotFoundError(name, key)
      if ((await file.stat()).isFile()) return createReadStream('', { fd: file, start, signal })
      await file.close()
      throw objectNotFoundError(name, key)
    },

    put: async (key, body, { ifAbsent }) =>
      putFile(root, await toFilePath(key), body, ifAbsent).catch(failedTo('write', key)),
    startUpload: async (key) => startUpload(root, name, key, await toFilePath(key)),
    pendingUploads: (prefix) => listPendingUploads(root, prefix),
    abortUpload: ({ id }) => abortUpload(root, id),

    async delete(key) {
      const target = await toFilePath(key)
      const isDeleted = await rm(target)
        .then(() => true, ifMissing(false))
        .catch(failedTo('delete', key))
      if (!isDeleted) return 'absent'
      await removeEmptyParents(root, dirname(target))
      return 'deleted'
    },

    close() {},
  }
}

/**
 * Returns a function that throws STORE_UNREACHABLE if the file system of `root` does not answer. It checks at most once
 * a second.
 */
function createMountGuard(root: string): () => Promise<void> {
  let last = { at: performance.now(), state: inspectFileSystem(root) }
  return async () => {
    if (performance.now() - last.at > 1_000) last = { at: performance.now(), state: inspectFileSystem(root) }
    if ((await last.state) === 'silent') throw silentMountError(root, 'STORE_UNREACHABLE')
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

/**
 * Converts a file system error to a `HoldfastError` with a store error code. Returns a `HoldfastError` or `AbortError`
 * unchanged.
 */
export function toFolderStoreError(error: unknown, action: string, object: string, next?: string): unknown {
  if (error instanceof HoldfastError || (error instanceof Error && error.name === 'AbortError')) return error
  if ((error as NodeJS.ErrnoException).syscall === 'link' && hasErrnoCode(error, 'EPERM', 'ENOTSUP', 'ENOSYS'))
    return new HoldfastError('STORE_UNSUPPORTED', `Cannot ${action} ${object}: the file system has no hard links`, {
      object,
      cause: error,
      next: 'use a file system with hard links, such as ext4, XFS or NFS, or reach the NAS by ssh:// or s3://. exFAT, FAT and some SMB shares have none',
    })
  const code = CODE_BY_ERRNO[(error as NodeJS.ErrnoException).code ?? ''] ?? 'STORE_UNREACHABLE'
  const advice = next ?? (code === 'SPACE_SHORT' ? FULL_STORE_ADVICE : undefined)
  return new HoldfastError(code, `Cannot ${action} ${object}: ${messageOf(error)}`, {
    object,
    next: advice,
    cause: error,
  })
}

/** Returns a rejection handler that converts a file system error to a store error and throws the result. */
const failedTo = (action: string, object: string, next?: string) => (error: unknown) => {
  throw toFolderStoreError(error, action, object, next)
}

/**
 * Number of directory entries above which a listing uses the `find` program, which needs a tenth of the CPU time that
 * Node needs.
 */
const FIND_THRESHOLD = 64
const MAX_FIND_OUTPUT_BYTES = 256 * 1024 * 1024

/** Lists the files in the folder `below` whose keys start with `prefix`, in key order like S3. */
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
    const info = await stat(join(root, key)).catch(ifMissing(undefined)).catch(failedTo('list', key))
    if (info) yield { key, size: info.size, modified: info.mtime }
  }
}

async function readSortedEntries(root: string, below: string): Promise<{ key: string; folder: boolean }[]> {
  const entries = await readdir(join(root, below), { withFileTypes: true })
    .catch(ifMissing([]))
    .catch(failedTo('list', below))
  return entries
    .filter((entry) => (entry.isDirectory() || entry.isFile()) && !(below === '' && entry.name === STAGING_DIR))
    .map((entry) => ({ key: `${below}${entry.name}${entry.isDirectory() ? '/' : ''}`, folder: entry.isDirectory() }))
    .sort((a, b) => compareKeys(a.key, b.key))
}

/**
 * Lists files with GNU `find`. Returns undefined if `find` is unavailable or fails, so that the caller falls back to a
 * directory walk.
 */
async function findFiles(root: string, below: string): Promise<ObjectInfo[] | undefined> {
  const args = [
    `./${below}`,
    '-ignore_readdir_race',
    '-path',
    `./${STAGING_DIR}`,
    '-prune',
    '-o',
    '-type',
    'f',
    '-printf',
    '%s %T@ %p\\0',
  ]
  const command = { program: 'find', args, cwd: root, env: { LC_ALL: 'C' } }
  const result = await run(command, { maxOutputBytes: MAX_FIND_OUTPUT_BYTES }).catch(() => undefined)
  if (!result || result.truncated) return undefined
  return result.stdout
    .split('\0')
    .slice(0, -1)
    .map(parseFindLine)
    .sort((a, b) => compareKeys(a.key, b.key))
}

function parseFindLine(line: string): ObjectInfo {
  const afterSize = line.indexOf(' ')
  const afterTime = line.indexOf(' ', line.indexOf(' ') + 1)
  const [seconds = '', fraction = ''] = line.slice(afterSize + 1, afterTime).split('.')
  // Round as Node does, so that both listing methods give the same modification time.
  const modified = new Date(Math.round(Number(seconds) * 1000 + Number(fraction.slice(0, 9)) / 1e6))
  return { key: line.slice(afterTime + './ '.length), size: Number(line.slice(0, afterSize)), modified }
}

/**
 * Name of the staging directory in the repository's root. The name cannot collide with an object, because keys cannot
 * start with a dot.
 */
const STAGING_DIR = '.uploads'
const STAGING_FILE_PREFIX = 'put-'
const STALE_MS = 24 * 3600 * 1000

/** Writes an object atomically, by writing a staging file and then moving that file to the target path. */
async function putFile(root: string, target: string, body: Buffer, ifAbsent: boolean): Promise<'created' | 'exists'> {
  await createFolders(join(root, STAGING_DIR))
  const file = join(root, STAGING_DIR, `${STAGING_FILE_PREFIX}${randomBytes(8).toString('hex')}`)
  try {
    await writeSynced(file, body, 0o640)
    return await publishFile(root, file, target, ifAbsent)
  } finally {
    await rm(file, { force: true })
  }
}

/**
 * Publishes a synced staging file under its final path, atomically and durably. With `ifAbsent`, creates a hard link
 * instead of renaming, so an existing target is kept and the staging file remains.
 */
async function publishFile(
  root: string,
  file: string,
  target: string,
  ifAbsent: boolean,
): Promise<'created' | 'exists'> {
  await inheritOwner(file)
  for (;;) {
    // Throws if the repository was removed. Otherwise, its directory would be created again.
    await stat(file)
    try {
      await createSyncedFolders(root, dirname(target))
      await (ifAbsent ? link(file, target) : rename(file, target))
      break
    } catch (error) {
      if (ifAbsent && hasErrnoCode(error, 'EEXIST') && (error as NodeJS.ErrnoException).syscall === 'link')
        return 'exists'
      // A concurrent delete may have removed the empty parent directory. Retry in that case.
      if (!hasErrnoCode(error, 'ENOENT')) throw error
    }
  }
  // If the directory is missing, the published file was already deleted again, which is not a write failure.
  await syncFolder(dirname(target)).catch(ifMissing(undefined))
  return 'created'
}

async function createSyncedFolders(root: string, dir: string): Promise<void> {
  const [first] = await createFolders(dir)
  if (first === undefined) return
  for (let at = dir; at.startsWith(root); at = dirname(at)) {
    await syncFolder(at)
    if (at === dirname(first)) return
  }
}

const UPLOAD_METADATA_FILE = 'upload.json'
const UPLOAD_ID_PATTERN = /^[0-9]{13}-[0-9a-f]{16}$/

async function abortUpload(root: string, id: string): Promise<void> {
  if (UPLOAD_ID_PATTERN.test(id)) await rm(join(root, STAGING_DIR, id), { recursive: true, force: true })
}

/**
 * Lists the incomplete multipart uploads. Also removes staging files that are older than a day, because their writers
 * have crashed.
 */
async function* listPendingUploads(root: string, prefix: string): AsyncIterable<PendingUpload> {
  const stagingDir = join(root, STAGING_DIR)
  const names =
    (await readdir(stagingDir).catch(ignoreErrno('ENOENT')).catch(failedTo('list uploads of', prefix))) ?? []
  for (const name of names.filter((entry) => entry.startsWith(STAGING_FILE_PREFIX))) {
    const stats = await stat(join(stagingDir, name)).catch(() => undefined)
    if (stats && Date.now() - stats.mtimeMs > STALE_MS) await rm(join(stagingDir, name), { force: true })
  }
  const ids = names.filter((name) => UPLOAD_ID_PATTERN.test(name))
  const uploads = await Promise.all(ids.map((id) => readPendingUpload(join(stagingDir, id), id)))
  yield* uploads
    .flatMap((upload) => (upload?.key.startsWith(prefix) ? [upload] : []))
    .sort((a, b) => compareKeys(a.key, b.key))
}

async function readPendingUpload(dir: string, id: string): Promise<PendingUpload | undefined> {
  const text = await readFile(join(dir, UPLOAD_METADATA_FILE), 'utf8').catch(() => undefined)
  if (text) {
    const { key, started } = JSON.parse(text) as { key: string; started: string }
    return { key, id, started: new Date(started) }
  }
  // The upload was interrupted before its metadata was written. With an empty key, it appears only in a listing of all
  // uploads.
  const found = await stat(dir).catch(() => undefined)
  return found && { key: '', id, started: found.mtime }
}

/** Starts a multipart upload. Parts are staged as files, then concatenated and linked to the object's path. */
async function startUpload(root: string, store: string, key: string, target: string): Promise<MultipartUpload> {
  const id = `${Date.now()}-${randomBytes(8).toString('hex')}`
  const dir = join(root, STAGING_DIR, id)
  try {
    await createFolders(dir)
    await writeSynced(
      join(dir, UPLOAD_METADATA_FILE),
      JSON.stringify({ key, started: new Date().toISOString() }),
      0o640,
    )
  } catch (error) {
    throw toFolderStoreError(error, 'start an upload of', key)
  }
  const parts = new Set<number>()
  const partFile = (number: number) => join(dir, `part-${number}`)
  const whole = join(dir, 'whole')
  let joined: { size: number; crc32: string } | undefined

  const toUploadError = (error: unknown, action: string) =>
    hasErrnoCode(error, 'ENOENT') ? uploadNotFoundError(store, key, error) : toFolderStoreError(error, action, key)

  return {
    key,
    id,

    async part(number, body, signal) {
      signal?.throwIfAborted()
      const tempFile = `${partFile(number)}.${randomBytes(4).toString('hex')}`
      try {
        await writeFile(tempFile, body)
        await rename(tempFile, partFile(number))
        parts.add(number)
      } catch (error) {
        throw toUploadError(error, `store part ${number} of`)
      }
    },

    async complete(sent) {
      try {
        joined ??= await joinParts([...parts].sort((a, b) => a - b).map(partFile), whole)
        if (joined.size !== sent.size || joined.crc32 !== sent.crc32) throw uploadMismatchError(key, joined, sent)
        if ((await publishFile(root, whole, target, true)) === 'exists') throw objectExistsError(key)
        const { size, mtime } = await stat(target)
        await abortUpload(root, id)
        return { key, size, modified: mtime }
      } catch (error) {
        throw toUploadError(error, 'complete')
      }
    },

    abort: () => abortUpload(root, id),
  }
}

/**
 * Concatenates the part files of an upload. Each part is deleted after it is appended, so the disk never holds the
 * object twice. Returns the size and CRC32 as read back from the resulting file.
 */
async function joinParts(files: string[], whole: string): Promise<{ size: number; crc32: string }> {
  const [first, ...rest] = files
  if (first) await rename(first, whole)
  else await writeFile(whole, '')
  const buffer = Buffer.allocUnsafeSlow(512 * 1024)
  for (const file of rest) {
    await writeFile(whole, readIntoBuffer(file, buffer), { flag: 'a' })
    await rm(file)
  }
  const handle = await open(whole, 'r')
  await handle.sync().finally(() => handle.close())
  return measureStream(readIntoBuffer(whole, buffer))
}

/** Yields the content of a file. Each chunk is overwritten when the next one is requested. */
async function* readIntoBuffer(path: string, buffer: Buffer): AsyncGenerator<Buffer> {
  const file = await open(path)
  try {
    for (let read = await file.read(buffer); read.bytesRead > 0; read = await file.read(buffer))
      yield buffer.subarray(0, read.bytesRead)
  } finally {
    await file.close()
  }
}
