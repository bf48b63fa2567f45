import { open } from 'node:fs/promises'
import { type Correct, type Entry, readHead, UnknownArchive } from './archive-head.ts'

const CHUNK = 1024 * 1024

/**
 * Patches the statements of an archive file in place and returns its TOC. Returns undefined if the format is unsupported or the TOC is
 * truncated.
 */
export async function correctArchive(path: string, correct: Correct): Promise<readonly Entry[] | undefined> {
  const file = await open(path, 'r+')
  try {
    const head = readHead(correct)
    let written = 0
    for (let from = 0; ; ) {
      const { buffer, bytesRead } = await file.read(Buffer.alloc(CHUNK), 0, CHUNK, from)
      if (bytesRead === 0) return undefined
      from += bytesRead
      const taken = head.take(buffer.subarray(0, bytesRead))
      await file.write(taken.head, 0, taken.head.length, written)
      written += taken.head.length
      if (taken.rest) return head.entries
    }
  } catch (error) {
    if (error instanceof UnknownArchive) return undefined
    throw error
  } finally {
    await file.close()
  }
}
