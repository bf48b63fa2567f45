/**
 * Extends a snapshot with newer messages, until it has every subject that existed both before and after it.
 *
 * Since NATS 2.15, a snapshot skips messages that are removed while it runs, and excludes messages that are published
 * meanwhile. A key that is overwritten can therefore lose both its revisions.
 */
import { Readable } from 'node:stream'
import type { DriverContext } from '../../core/progress.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import { findMessage, type JetStream, listSubjects, type StoredMessage, streamInfo } from './client.ts'
import { copyObjects } from './copy-objects.ts'
import { countRemovedMessages, hasOwnTtl, type SnapshotExtension } from './inventory.ts'
import { isObjectStore } from './object-store.ts'
import { appendMessages } from './snapshot-archive.ts'
import type { StreamSnapshot } from './snapshot.ts'

const CONCURRENCY = 8

/**
 * Returns the bytes of the extended snapshot, and a description of the extension that is complete once they have been
 * read.
 *
 * @param subjectsBefore - The subjects that existed before the snapshot. If undefined, all subjects count as such.
 */
export function extendSnapshot(
  job: DriverContext,
  js: JetStream,
  snapshot: StreamSnapshot,
  subjectsBefore?: ReadonlySet<string>,
) {
  const { config, state } = snapshot
  const extension: SnapshotExtension = {
    messages: 0,
    lastSeq: state.last_seq,
    contiguousSeq: state.last_seq,
    subjects: new Map(),
    unstableObjects: [],
  }
  let requests = 0
  const findNext = (seq: number, subject = '>') => {
    job.onProgress({ phase: `new messages of ${config.name}`, parts: ++requests })
    return findMessage(js, config.name, { seq, next_by_subj: subject })
  }

  /** Lists the subjects of the new messages, or all subjects if that needs fewer requests. */
  async function listCandidates(): Promise<string[]> {
    const subjects = new Set<string>()
    for (let seq = state.last_seq; requests < (state.num_subjects ?? 0); ) {
      const message = await findNext(seq + 1)
      if (!message) return [...subjects]
      subjects.add(message.subject)
      seq = message.seq
    }
    return subjectsBefore
      ? [...subjectsBefore]
      : Array.fromAsync(listSubjects(js, config.name, '>'), ([subject]) => subject)
  }

  async function* readNewMessages(): AsyncGenerator<StoredMessage> {
    const { state: now } = await streamInfo(js, config.name)
    if (now.last_seq === state.last_seq || countRemovedMessages(state, now) === 0) return
    const candidates = (await listCandidates()).filter((subject) => subjectsBefore?.has(subject) ?? true)
    const missing = new Set<string>()
    await forEachConcurrently(candidates, CONCURRENCY, async (subject) => {
      const oldest = await findNext(1, subject)
      if (!oldest) return
      if (oldest.seq > state.last_seq) missing.add(subject)
      else if (!hasOwnTtl(oldest)) extension.subjects.set(subject, oldest.seq)
      extension.contiguousSeq = Math.max(extension.contiguousSeq, oldest.seq)
    })
    // The messages in between are included, because a message can depend on earlier ones, as an object's metadata does
    // on its chunks.
    for (let seq = state.last_seq; seq < extension.contiguousSeq; ) {
      const message = await findNext(seq + 1)
      if (!message || message.seq > extension.contiguousSeq) break
      missing.delete(message.subject)
      seq = message.seq
      yield message
    }
    if (isObjectStore(config.name)) {
      const onUnstable = (name: string) => void extension.unstableObjects.push(name)
      return yield* copyObjects(job, js, {
        stream: config.name,
        contiguousSeq: extension.contiguousSeq,
        missing,
        subjectsBefore,
        onUnstable,
      })
    }
    // The remaining subjects were overwritten again. Reading them by name ends even if the writers are faster than the
    // backup.
    const rest = new Map<number, StoredMessage>()
    await forEachConcurrently(missing, CONCURRENCY, async (subject) => {
      const message = await findNext(extension.contiguousSeq + 1, subject)
      if (message) rest.set(message.seq, message)
    })
    yield* [...rest.values()].sort((a, b) => a.seq - b.seq)
  }

  async function* recordNewMessages(): AsyncGenerator<StoredMessage> {
    for await (const message of readNewMessages()) {
      extension.messages += 1
      extension.lastSeq = message.seq
      if (hasOwnTtl(message)) extension.subjects.delete(message.subject)
      else if (subjectsBefore?.has(message.subject)) extension.subjects.set(message.subject, message.seq)
      yield message
    }
  }

  const stream = Readable.from(appendMessages(snapshot.stream, recordNewMessages()), {
    objectMode: false,
    highWaterMark: 1,
  })
  return { stream: stream.once('close', () => snapshot.stream.destroy()), extension }
}
