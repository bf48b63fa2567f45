/** Divides COPY text into batches of whole rows. */
import { errors } from '../../core/errors.ts'
import { reclaimBuffers } from '../../util/process/reclaim-buffers.ts'

const BATCH_BYTES = 256 * 1024
/** The usual size of a read from a pipe or a socket. */
const CHUNK_BYTES = 64 * 1024
const NEWLINE = 10
const END_OF_DATA = '\\.\n'

/**
 * Yields batches of whole rows from the COPY text of a table, without the end-of-data marker. Reads the stream to its
 * end, because a download checks its digest there.
 *
 * @throws INTEGRITY if the text has no end-of-data marker.
 */
export async function* readRowBatches(text: AsyncIterable<Buffer>, batchBytes = BATCH_BYTES): AsyncGenerator<Buffer> {
  let hasEnded = false
  for await (const lines of batchWholeLines(text, batchBytes)) {
    if (hasEnded) continue
    let end = lines.indexOf(END_OF_DATA)
    while (end > 0 && lines[end - 1] !== NEWLINE) end = lines.indexOf(END_OF_DATA, end + 1)
    hasEnded = end >= 0
    yield hasEnded ? lines.subarray(0, end) : lines
  }
  if (!hasEnded) throw errors.integrity('The dump ends in the middle of table data')
}

/**
 * Yields batches of at least `batchBytes` that end with a newline, and finally the rest. Each batch is a copy, so the
 * chunks of `stream` may share one buffer.
 */
export async function* batchWholeLines(
  stream: AsyncIterable<Buffer>,
  batchBytes = BATCH_BYTES,
): AsyncGenerator<Buffer> {
  let batch = Buffer.alloc(0)
  let filled = 0
  const append = (bytes: Buffer): void => {
    // Doubling keeps the cost of a very long row linear.
    if (filled + bytes.length > batch.length) {
      const larger = Buffer.allocUnsafe(Math.max(2 * filled, batchBytes + CHUNK_BYTES, filled + bytes.length))
      batch.copy(larger, 0, 0, filled)
      batch = larger
      reclaimBuffers(larger.length)
    }
    filled += bytes.copy(batch, filled)
  }

  for await (const chunk of stream) {
    const end = filled + chunk.length < batchBytes ? 0 : chunk.lastIndexOf(NEWLINE) + 1
    if (end > 0) {
      append(chunk.subarray(0, end))
      yield batch.subarray(0, filled)
      batch = Buffer.alloc(0)
      filled = 0
    }
    append(chunk.subarray(end))
  }
  yield batch.subarray(0, filled)
}
