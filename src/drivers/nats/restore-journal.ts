/**
 * Records the start of a restore in place, so that an interrupted restore can resume with its original confirmation.
 *
 * The journal is a small stream on the server, which every worker can read. If the limits of the account leave no room
 * for that stream, the journal is a file in the restore's directory, and only a retry on the same worker can resume.
 */
import { join } from 'node:path'
import { hasErrorCode } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { openJournal } from '../../util/filesystem/durable-files.ts'
import { API_ERRORS, findMessage, findStream, ifApiError, type JetStream, requestNewSubject } from './client.ts'
import { hasRoomForStreams } from './server-limits.ts'
import { JOURNAL_STREAM_PREFIX } from './stream-selection.ts'

export interface RestoreJournal {
  /** ID of the recovery point. */
  id: string
  confirm: string
  /**
   * The names and creation times of the live streams that the restore may delete. A stream that is recreated later has
   * another creation time and is kept.
   */
  replaced: Record<string, string>
  /** Notes about the live streams, which a retry could not find out again. */
  notes: string[]
}

/** `dir` is missing or empty in the steps that run before staging. */
type JournalJob = { manifest: Manifest; dir?: string }

/** A source has at most one journal stream, so each restore removes the journal of an abandoned restore. */
const getStreamName = ({ manifest }: JournalJob): string => `${JOURNAL_STREAM_PREFIX}${manifest.source}`
const openJournalFile = ({ dir }: JournalJob) =>
  dir ? openJournal<RestoreJournal>(join(dir, 'journal.json')) : undefined

/** Returns the journal that an earlier attempt wrote for this recovery point, if any. */
export async function readJournal(js: JetStream, job: JournalJob): Promise<RestoreJournal | undefined> {
  const name = getStreamName(job)
  const { state } = (await findStream(js, name).catch(ifApiError(API_ERRORS.streamOffline))) ?? {}
  const message = state?.messages ? await findMessage(js, name, { seq: state.last_seq }) : undefined
  const text = Buffer.from(message?.data ?? '', 'base64').toString('utf8')
  const journal = text ? (JSON.parse(text) as RestoreJournal) : await openJournalFile(job)?.read()
  return journal?.id === job.manifest.id ? journal : undefined
}

/** Stores the journal. `newStreams` is the number of streams that the restore adds to the account. */
export async function writeJournal(
  js: JetStream,
  job: JournalJob,
  journal: RestoreJournal,
  newStreams: number,
): Promise<void> {
  const name = getStreamName(job)
  const subject = `_holdfast.journal.${job.manifest.source}`
  const config = { name, subjects: [subject], storage: 'file', retention: 'limits', max_msgs: 1 }
  const create = (replicas: number) => js.request(`STREAM.CREATE.${name}`, { ...config, num_replicas: replicas })
  const storeOnServer = async () => {
    // Fall back to one replica if the cluster has fewer than three servers.
    await create(js.cluster === undefined ? 1 : 3).catch(() => create(1))
    const ack = await requestNewSubject(js, subject, JSON.stringify(journal), 10_000)
    return ack.json<{ error?: object }>().error === undefined
  }
  const ifRejected = (error: unknown) => {
    if (!hasErrorCode(error, 'SOURCE_UNFIT')) throw error
    return false
  }
  await removeJournal(js, job)
  if ((await hasRoomForStreams(js, newStreams + 1)) && (await storeOnServer().catch(ifRejected))) return
  await removeJournal(js, job)
  await openJournalFile(job)?.write(journal)
}

/** Deletes the journal stream. Idempotent. A journal file is removed with its directory. */
export const removeJournal = (js: JetStream, job: JournalJob): Promise<unknown> =>
  js.request(`STREAM.DELETE.${getStreamName(job)}`).catch(ifApiError(API_ERRORS.streamNotFound))
