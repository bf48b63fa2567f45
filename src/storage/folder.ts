/**
 * A store in a local directory.
 *
 * An object is written to a staging file, synced, and then linked to its final path. The link fails if the path exists, so nothing is
 * overwritten by accident and readers never see a partial object.
 */
import { createReadStream } from 'node:fs'
import { open, rm, rmdir, stat } from 'node:fs/promises'
import { dirname, join, resolve } from 'node:path'
import { toFolderStoreError, hasErrnoCode } from './folder-errors.ts'
import { listFiles } from './folder-list.ts'
import { createFilePublisher } from './folder-place.ts'
import { createFolderUploads } from './folder-upload.ts'
import { validateObjectKey } from './keys.ts'
import { objectNotFoundError } from './problems.ts'
import type { Store } from './store.ts'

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
