/**
 * What a restore over live streams writes down on the server itself, so that any worker goes on where one was killed: a
 * small stream with what was confirmed, made before the first stream is deleted, and a mark in the metadata of each
 * stream that it restores.
 */
import { randomBytes } from 'node:crypto'
import type { Manifest } from '../../core/records.ts'
import type { StreamInfo } from './answers.ts'
import { digestJson } from './digests.ts'
import { API_ERRORS, findStream, isApiError, isClustered, type JetStream } from './jetstream.ts'
import { RESTORE_MARKER_KEY } from './quiet.ts'
import { JOURNAL_STREAM_PREFIX } from './select.ts'

/**
 * State of a restore in place, stored in a small stream on the server so that any worker can resume. It is written before the first stream
 * is deleted.
 */
export interface NatsRestoreJournal {
  confirm: string
  /** Streams that may be deleted, mapped to their creation times. A stream recreated since then does not match and is kept. */
  replaced: Record<string, string>
}

export interface RestoreMarkers {
  /** Metadata value while the stream is being restored. It is unique to this attempt. */
  begun: string
  done: string
  isBegun(info: StreamInfo): boolean
  isDone(info: StreamInfo): boolean
}

/** Creates the markers for stream metadata. They include the recovery point and the confirmation, so other restores do not match. */
export function createMarkers(manifest: Manifest, confirm: string): RestoreMarkers {
  const restore = `${manifest.source}/${manifest.id} ${digestJson(confirm).slice(0, 16)}`
  const done = `${restore} done`
  const markOf = ({ config }: StreamInfo) => config.metadata?.[RESTORE_MARKER_KEY]
  return {
    begun: `${restore} begun ${randomBytes(6).toString('hex')}`,
    done,
    isBegun: (info) => markOf(info)?.startsWith(`${restore} begun `) ?? false,
    isDone: (info) => markOf(info) === done,
  }
}

const journalStreamName = ({ id }: Manifest): string => `${JOURNAL_STREAM_PREFIX}${id}`

/** Returns the journal that an earlier attempt wrote for this recovery point, if any. */
export async function readJournal(js: JetStream, manifest: Manifest): Promise<NatsRestoreJournal | undefined> {
  const name = journalStreamName(manifest)
  const found = await findStream(js, name)
  if (!found || found.state.messages === 0) return undefined
  return js.ask<{ message: { data: string } }>(`STREAM.MSG.GET.${name}`, { seq: found.state.last_seq }).then(
    ({ message }) => JSON.parse(Buffer.from(message.data, 'base64').toString('utf8')) as NatsRestoreJournal,
    (error: unknown) => {
      if (isApiError(error, API_ERRORS.noMessage)) return undefined
      throw error
    },
  )
}

/** Writes the journal, replacing any journal left by an abandoned restore. */
export async function writeJournal(js: JetStream, manifest: Manifest, journal: NatsRestoreJournal): Promise<void> {
  const name = journalStreamName(manifest)
  const subject = `_holdfast.journal.${manifest.source}.${manifest.id}`
  await removeJournal(js, manifest)
  const replicas = isClustered(js) ? 3 : 1
  const config = { name, subjects: [subject], storage: 'file', retention: 'limits', num_replicas: replicas, max_msgs: 1 }
  // Fall back to one replica if the cluster has fewer than three servers.
  await js.ask(`STREAM.CREATE.${name}`, config).catch(() => js.ask(`STREAM.CREATE.${name}`, { ...config, num_replicas: 1 }))
  const stored = await js.nc.request(subject, JSON.stringify(journal), { timeout: 10_000 })
  const { stream } = stored.json<{ stream?: string }>()
  if (stream !== name) throw new Error(`${name} did not keep what was written into it: ${stored.string()}`)
}

export async function removeJournal(js: JetStream, manifest: Manifest): Promise<void> {
  await js.ask(`STREAM.DELETE.${journalStreamName(manifest)}`).catch((error: unknown) => {
    if (!isApiError(error, API_ERRORS.streamNotFound)) throw error
  })
}
