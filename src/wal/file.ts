/** The file that is to be archived: what it must be, its bytes, its digest. */
import type { Stats } from 'node:fs'
import { type FileHandle, open } from 'node:fs/promises'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { HoldfastError, messageOf } from '../core/errors.ts'
import type { WalName } from './names.ts'

const MEBIBYTE = 1024 * 1024

export async function openWalFile(path: string): Promise<FileHandle> {
  try {
    return await open(path)
  } catch (error) {
    throw new HoldfastError('INPUT_INVALID', `Cannot read ${path}: ${messageOf(error)}`, {
      object: path,
      next: 'give the path that the database passes: %p in archive_command of PostgreSQL, relative to its data directory',
      cause: error,
    })
  }
}

/**
 * Returns the size in bytes. Throws INPUT_INVALID unless a segment's size is a power of two from 1 MiB to 1 GiB, so that recovery never
 * receives a truncated segment.
 */
export async function validateWalFileSize(file: FileHandle, path: string, { kind }: WalName): Promise<number> {
  const found = await file.stat()
  const isSegment = kind === 'segment' || kind === 'partial'
  const whole = !isSegment || (found.size >= MEBIBYTE && found.size <= 1024 * MEBIBYTE && Number.isInteger(Math.log2(found.size)))
  if (found.isFile() && whole) return found.size
  const what = found.isFile() ? `is not a whole WAL segment: it has ${found.size} bytes` : 'is not a file'
  throw new HoldfastError('INPUT_INVALID', `${path} ${what}`, { object: path, next: 'archive whole segments only' })
}

export const isFileUnchanged = (before: Stats, after: Stats): boolean => before.size === after.size && before.mtimeMs === after.mtimeMs

export async function readFileText(file: FileHandle): Promise<string> {
  const chunks: Buffer[] = []
  for await (const chunk of file.createReadStream({ start: 0, autoClose: false })) chunks.push(chunk as Buffer)
  return Buffer.concat(chunks).toString('utf8')
}

export async function hashFile(file: FileHandle): Promise<string> {
  const hasher = new Blake3Hasher()
  for await (const chunk of file.createReadStream({ start: 0, autoClose: false, highWaterMark: MEBIBYTE })) hasher.update(chunk as Buffer)
  return hasher.digest('hex')
}
