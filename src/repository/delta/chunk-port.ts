/** Passes the chunks that a thread has cut to a `ChunkWriter` in the main thread, with back pressure. */
import type { MessagePort, Worker } from 'node:worker_threads'
import { type ChunkBatch, ChunkBatcher, type ChunkSettings } from './chunk-cutter.ts'
import type { ChunkWriter } from './chunk-writer.ts'

/** A message for `receiveChunks`. The port may carry messages of other kinds too. */
export interface ChunkMessage {
  kind: 'chunks'
  batch: ChunkBatch
}

/** The answer to a `ChunkMessage`. It returns the memory of an uncompressed batch. */
export interface ChunkReceipt {
  kind: 'receipt'
  block?: ArrayBuffer
}

/** The sender pauses while this many batches have no receipt. */
const MAX_SENT_BATCHES = 3

export type ChunkSender = ReturnType<typeof createChunkSender>

/** Returns a cutter that sends its chunks to `port`. Call its `flush` at the end of the stream. */
export function createChunkSender(port: MessagePort, settings: ChunkSettings) {
  let sentBatches = 0
  let room: PromiseWithResolvers<void> | undefined
  const cutter = new ChunkBatcher(settings, (batch) => {
    sentBatches += 1
    port.postMessage({ kind: 'chunks', batch } satisfies ChunkMessage, [batch.bytes.buffer])
  })
  port.on('message', ({ kind, block }: ChunkReceipt) => {
    if (kind !== 'receipt') return
    if (block) cutter.freeBlocks.push(block)
    if (--sentBatches >= MAX_SENT_BATCHES) return
    room?.resolve()
    room = undefined
  })

  return {
    cutter,
    /** Returns undefined if more data can be accepted, and otherwise a promise that resolves when it can. */
    drain(): Promise<void> | undefined {
      if (sentBatches >= MAX_SENT_BATCHES) room ??= Promise.withResolvers()
      return room?.promise
    },
  }
}

/** Writes the chunks of a message, and resolves when the writer can accept more. Rejects if an upload has failed. */
export function receiveChunks(
  writer: ChunkWriter,
  { batch }: ChunkMessage,
  sender: MessagePort | Worker,
): Promise<void> {
  writer.addChunks(batch)
  const block = batch.isCompressed ? undefined : batch.bytes.buffer
  sender.postMessage({ kind: 'receipt', block } satisfies ChunkReceipt, block ? [block] : [])
  return writer.drain()
}
