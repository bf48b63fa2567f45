/** Reads and copies of local files that may be large. The progress watchdog cannot see this work unless it is told. */
import { createReadStream, type PathLike } from 'node:fs'
import { copyFile } from 'node:fs/promises'
import { allowSilence, LOCAL_IO_MS, noteProgress } from './watchdog.ts'

/** Yields the file in chunks of up to 1 MiB. Each chunk counts as progress. */
export async function* readChunks(path: PathLike, signal?: AbortSignal): AsyncGenerator<Buffer> {
  for await (const chunk of createReadStream(path, { highWaterMark: 1024 * 1024, signal })) {
    noteProgress()
    yield chunk as Buffer
  }
}

/** Like `fs.copyFile`. The kernel reports no progress, so the stall timeout is suspended for up to {@link LOCAL_IO_MS}. */
export const copyLargeFile = (from: PathLike, to: PathLike): Promise<void> => allowSilence(copyFile(from, to), LOCAL_IO_MS)
