/** Runs `copyRows` in threads, so that more jobs use more cores, and the main thread handles only compressed bytes. */
import { once } from 'node:events'
import { MessageChannel, type MessagePort, Worker } from 'node:worker_threads'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Artifact } from '../../core/records/schemas.ts'
import { prepareThreadConnection } from '../connection/client.ts'
import type { ByteRange } from '../../repository/delta/instructions.ts'
import { serveObjects } from '../../repository/stream/serve-objects.ts'
import type { CopyPlan } from './copy-rows.ts'
import type { LoadJob } from './load-job.ts'

/** The COPY text of the table is `range` of the stream that `segments` form. */
export interface CopyTask extends CopyPlan {
  connection: string
  segments: readonly Artifact[]
  range: ByteRange
}

/** A message for a thread. Any message on `control` cancels the task, and the thread answers there. */
export interface CopyRequest {
  task: CopyTask
  control: MessagePort
  objects: MessagePort
}

/** The answer of a thread. A failure has a `code` if it was a `HoldfastError`. */
export type CopyAnswer = { isFilled: boolean } | { failure: Partial<HoldfastError> & { message: string } }

const PROGRAM = new URL('./copy-rows-program.ts', import.meta.url)
/** A thread passes rows on several times as fast as a session of the server loads them. */
const SESSIONS_PER_THREAD = 4

export type CopyThreads = ReturnType<typeof createCopyThreads>

/** Creates the threads of one load, each when it is first needed. Call `close` after all copies have settled. */
export function createCopyThreads() {
  const threads: { worker: Worker; sessions: number; failed: Promise<never> }[] = []

  function startThread() {
    const worker = new Worker(PROGRAM, { execArgv: [] })
    const failed = once(worker, 'exit').then(() => {
      throw errors.processFailed('The thread that loads the rows has ended early', { object: 'COPY' })
    })
    failed.catch(() => {})
    const thread = { worker, sessions: 0, failed }
    threads.push(thread)
    return thread
  }

  return {
    /** Has the same result and errors as `copyRows`. */
    async copy(given: CopyTask, { artifacts, signal }: Pick<LoadJob, 'artifacts' | 'signal'>): Promise<boolean> {
      const task = { ...given, connection: await prepareThreadConnection(given.connection) }
      signal.throwIfAborted()
      const thread = threads.find(({ sessions }) => sessions < SESSIONS_PER_THREAD) ?? startThread()
      const { port1: answers, port2: control } = new MessageChannel()
      const objects = serveObjects(artifacts, signal)
      const cancel = () => answers.postMessage('cancel')
      signal.addEventListener('abort', cancel)
      thread.sessions += task.sessionCount

      try {
        const request: CopyRequest = { task, control, objects: objects.port }
        thread.worker.postMessage(request, [control, objects.port])
        const [answer] = (await Promise.race([once(answers, 'message'), thread.failed])) as [CopyAnswer]
        if ('isFilled' in answer) return answer.isFilled
        const { code, message, ...options } = answer.failure
        throw objects.findCause(options) ?? (code ? new HoldfastError(code, message, options) : new Error(message))
      } finally {
        thread.sessions -= task.sessionCount
        signal.removeEventListener('abort', cancel)
        answers.close()
        await objects.close()
      }
    },
    close: () => Promise.all(threads.map(({ worker }) => worker.terminate())),
  }
}
