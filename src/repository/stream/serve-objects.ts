/**
 * Lets another thread read artifacts. The main thread downloads and checks each object, and age and zstd write its
 * content to a pipe that the other thread reads.
 */
import { on } from 'node:events'
import { closeSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { MessageChannel, type MessagePort } from 'node:worker_threads'
import { errors, type HoldfastError } from '../../core/errors.ts'
import type { StoredObject } from '../../core/records/schemas.ts'
import { openPipe, readPipe } from '../../util/process/read-pipe.ts'
import { readContent } from '../delta/instructions.ts'
import type { RangeSource } from '../delta/segments.ts'
import type { ArtifactSource } from './artifact-source.ts'

/** Closing `replies` cancels the download. */
interface ObjectRequest {
  object: StoredObject
  replies: MessagePort
}

/** A reply with `fd` is followed by another. `failure` is the number of an error that is kept in the main thread. */
interface ObjectReply {
  fd?: number
  failure?: number
}

/** Answers the requests of `openServedObjects(port)`. Transfer `port` to its thread, and finally call `close`. */
export function serveObjects(source: ArtifactSource, signal: AbortSignal) {
  const { port1: requests, port2: port } = new MessageChannel()
  const closed = new AbortController()
  const failures: unknown[] = []

  async function serve({ object, replies }: ObjectRequest): Promise<void> {
    const abandoned = new AbortController()
    replies.on('close', () => abandoned.abort())
    const reply = (message: ObjectReply) => replies.postMessage(message)
    try {
      const { readFds, writeFd } = await openPipe(tmpdir(), { signal })
      reply({ fd: readFds[0] })
      const stopped = AbortSignal.any([signal, closed.signal, abandoned.signal])
      await source.decodeInto(object, writeFd, stopped).finally(() => closeSync(writeFd))
      reply({})
    } catch (error) {
      reply({ failure: failures.push(error) - 1 })
    }
  }

  // Unlike an event listener, this loop keeps the asynchronous context, which has the watchdog.
  const serving = (async () => {
    const downloads: Promise<void>[] = []
    for await (const [request] of on(requests, 'message', { close: ['close'] })) downloads.push(serve(request))
    await Promise.all(downloads)
  })()

  return {
    port,
    /** Returns the error of the download that has caused an error in the other thread, if any. */
    findCause: ({ details }: Partial<HoldfastError>): unknown => failures[details?.['failure'] as number],
    /** Resolves when all programs have exited. */
    close(): Promise<void> {
      closed.abort()
      requests.close()
      return serving
    },
  }
}

/** Returns a source for the other thread. Each of its chunks is overwritten when the next one is requested. */
export function openServedObjects(port: MessagePort): RangeSource {
  async function* readObject(object: StoredObject): AsyncGenerator<Buffer> {
    const { port1: replies, port2 } = new MessageChannel()
    const messages = on(replies, 'message')
    const receive = async (): Promise<ObjectReply> => {
      const [reply] = (await messages.next()).value as [ObjectReply]
      if (reply.failure === undefined) return reply
      throw errors.processFailed(`Cannot read ${object.key}`, { object: object.key, details: { ...reply } })
    }

    let pipe: ReturnType<typeof readPipe> | undefined
    try {
      port.postMessage({ object, replies: port2 } satisfies ObjectRequest, [port2])
      pipe = readPipe((await receive()).fd as number)
      yield* pipe.chunks
      // The pipe also ends after a failure. Only this reply confirms the digest.
      await receive()
    } finally {
      replies.close()
      pipe?.close()
    }
  }
  return { read: async (artifact, ranges) => readContent(artifact, async (object) => readObject(object), ranges) }
}
