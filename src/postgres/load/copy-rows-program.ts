/** A thread that rebuilds the COPY text of tables from their objects, and sends it to the server. */
import { parentPort } from 'node:worker_threads'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { connectPrepared } from '../connection/client.ts'
import { readRanges } from '../../repository/delta/segments.ts'
import { openServedObjects } from '../../repository/stream/serve-objects.ts'
import { readRowBatches } from '../dump/row-batches.ts'
import type { CopyAnswer, CopyRequest } from './copy-in-thread.ts'
import { copyRows } from './copy-rows.ts'

async function copy({ task, control, objects }: CopyRequest): Promise<CopyAnswer> {
  const cancelled = new AbortController()
  control.on('message', () => cancelled.abort())
  const batches = readRowBatches(readRanges(openServedObjects(objects), task.segments, [task.range]))
  const connect = (signal: AbortSignal) => connectPrepared(task.connection, { signal })
  try {
    return { isFilled: await copyRows(task, batches, { signal: cancelled.signal, connect }) }
  } catch (error) {
    // A message keeps neither the class of an error nor its own fields.
    return { failure: { ...(error instanceof HoldfastError && error), message: messageOf(error) } }
  }
}

parentPort?.on('message', async (request: CopyRequest) => request.control.postMessage(await copy(request)))
