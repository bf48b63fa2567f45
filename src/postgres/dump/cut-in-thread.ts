/** Runs `cutArchive` in a thread, so that each pg_dump process has a core for its rows, and heartbeats do not wait. */
import { on } from 'node:events'
import { Worker } from 'node:worker_threads'
import { errors } from '../../core/errors.ts'
import type { ChunkSettings } from '../../repository/delta/chunk-cutter.ts'
import { type ChunkMessage, receiveChunks } from '../../repository/delta/chunk-port.ts'
import type { ChunkWriter } from '../../repository/delta/chunk-writer.ts'
import type { ProgramOutput } from '../../util/process/read-output.ts'
import type { ArchiveCut, CutPlan } from './cut-archive.ts'
import type { ArchiveReader } from './measure-archive.ts'

/** The archive consists of `head`, followed by the content of the pipe `fd`. */
export interface CutterInput {
  head: Uint8Array[]
  fd: number
  settings: ChunkSettings
  plan: CutPlan
}

/** A message of the thread. */
export type CutterMessage =
  | ChunkMessage
  | { kind: 'end'; result: ArchiveCut }
  | { kind: 'failure'; message: string; isTruncated: boolean }

const PROGRAM = new URL('./cut-archive-program.ts', import.meta.url)

/**
 * Has the same effect as `cutArchive`. A cancellation stops pg_dump, and thereby the thread.
 *
 * @param output - The output of pg_dump, of which only `openArchive` has read.
 * @throws PROCESS_FAILED if pg_dump fails, or its archive cannot be read.
 */
export async function cutInThread(
  { contents, unread, entries }: ArchiveReader,
  plan: CutPlan,
  writer: ChunkWriter,
  output: ProgramOutput,
): Promise<ArchiveCut> {
  const workerData: CutterInput = { head: [contents, unread], fd: output.detach(), settings: writer.settings, plan }
  const thread = new Worker(PROGRAM, { workerData, execArgv: [] })
  const fail = (message: string) => errors.processFailed(message, { object: 'pg_dump' })
  try {
    for await (const [message] of on(thread, 'message', { close: ['exit'] }) as AsyncIterable<[CutterMessage]>) {
      if (message.kind === 'chunks') await receiveChunks(writer, message, thread)
      else {
        // The output also ends if pg_dump fails, possibly between two tables.
        if (message.kind === 'end' || message.isTruncated) await output.chain.done
        if (message.kind === 'failure') throw fail(message.message)
        return { ...message.result, stats: { ...message.result.stats, entries } }
      }
    }
    throw fail('The thread that reads the output of pg_dump has ended early')
  } finally {
    await thread.terminate()
  }
}
