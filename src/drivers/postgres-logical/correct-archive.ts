import { open } from 'node:fs/promises'
import { type PatchSql, type TocEntry, createTocParser, UnknownArchiveError } from './archive-head.ts'

const READ_CHUNK_BYTES = 1024 * 1024

/**
 * Patches the statements of an archive file in place and returns its TOC. Returns undefined if the format is unsupported or the TOC is
 * truncated.
 */
export async function patchArchiveFile(path: string, patch: PatchSql): Promise<readonly TocEntry[] | undefined> {
  const file = await open(path, 'r+')
  try {
    const head = createTocParser(patch)
    let written = 0
    for (let from = 0; ; ) {
      const { buffer, bytesRead } = await file.read(Buffer.alloc(READ_CHUNK_BYTES), 0, READ_CHUNK_BYTES, from)
      if (bytesRead === 0) return undefined
      from += bytesRead
      const taken = head.take(buffer.subarray(0, bytesRead))
      await file.write(taken.head, 0, taken.head.length, written)
      written += taken.head.length
      if (taken.rest) return head.entries
    }
  } catch (error) {
    if (error instanceof UnknownArchiveError) return undefined
    throw error
  } finally {
    await file.close()
  }
}
