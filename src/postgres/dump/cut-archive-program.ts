/** The thread that reads the rows of one pg_dump process, hashes them, and cuts them into chunks. */
import { once } from 'node:events'
import { type MessagePort, parentPort, workerData } from 'node:worker_threads'
import { messageOf } from '../../core/errors.ts'
import { ChunkBatcher } from '../../repository/delta/chunk-cutter.ts'
import { readPipe } from '../../util/process/read-pipe.ts'
import { cutArchive } from './cut-archive.ts'
import type { CutterInput, CutterMessage } from './cut-in-thread.ts'
import { openArchive } from './measure-archive.ts'

/** The thread pauses while the main thread has this many of its blocks. */
const MAX_SENT_BLOCKS = 3

const port = parentPort as MessagePort
const send = (message: CutterMessage, ...moved: ArrayBuffer[]) => port.postMessage(message, moved)

async function cut({ fd, head, settings, plan }: CutterInput): Promise<void> {
  const pipe = readPipe(fd)
  const heads = head.map((bytes) => Buffer.from(bytes))
  const archive = await openArchive({
    next: () => (heads.length > 0 ? Promise.resolve({ value: heads.shift() as Buffer }) : pipe.chunks.next()),
  })

  let sentBlocks = 0
  const cutter = new ChunkBatcher(settings, (batch) => {
    sentBlocks += 1
    send({ kind: 'chunks', batch }, batch.block)
  })
  port.on('message', (block: ArrayBuffer) => {
    sentBlocks -= 1
    cutter.freeBlocks.push(block)
  })

  const result = await cutArchive(archive, plan, {
    cutter,
    recordRows: (id, rows) => send({ kind: 'rows', id, rows }, rows.buffer),
    async drain() {
      while (sentBlocks >= MAX_SENT_BLOCKS) await once(port, 'message')
    },
  })
  cutter.flush()
  // The main thread has the entries already.
  send({ kind: 'end', result: { ...result, stats: { ...result.stats, entries: [] } } })
}

await cut(workerData).catch((error: unknown) => {
  const { details } = error as { details?: { isTruncated?: boolean } }
  send({ kind: 'failure', message: messageOf(error), isTruncated: details?.isTruncated === true })
})
