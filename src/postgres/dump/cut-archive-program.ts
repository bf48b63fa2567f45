/** The thread that reads the rows of one pg_dump process, hashes them, and cuts them into chunks. */
import { type MessagePort, parentPort, workerData } from 'node:worker_threads'
import { messageOf } from '../../core/errors.ts'
import { createChunkSender } from '../../repository/delta/chunk-port.ts'
import { readPipe } from '../../util/process/read-pipe.ts'
import { cutArchive } from './cut-archive.ts'
import type { CutterInput, CutterMessage } from './cut-in-thread.ts'
import { openArchive } from './measure-archive.ts'

const port = parentPort as MessagePort
const send = (message: CutterMessage) => port.postMessage(message)

async function cut({ fd, head, settings, plan }: CutterInput): Promise<void> {
  const pipe = readPipe(fd)
  const heads = head.map((bytes) => Buffer.from(bytes))
  const archive = await openArchive({
    next: () => (heads.length > 0 ? Promise.resolve({ value: heads.shift() as Buffer }) : pipe.chunks.next()),
  })

  const { cutter, drain } = createChunkSender(port, settings)
  const result = await cutArchive(archive, plan, cutter, drain)
  cutter.flush()
  // The main thread has the entries already.
  send({ kind: 'end', result: { ...result, stats: { ...result.stats, entries: [] } } })
}

await cut(workerData).catch((error: unknown) => {
  const { details } = error as { details?: { isTruncated?: boolean } }
  send({ kind: 'failure', message: messageOf(error), isTruncated: details?.isTruncated === true })
})
