/** Defines and reads the artifacts and manifest records that a recovery point holds for each stream. */
import { json } from 'node:stream/consumers'
import { blake3 } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import type { Artifact } from '../../core/records/schemas.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { requireManifestPart } from '../../driver-kit/manifest.ts'
import type { ConsumerInfo, StreamConfig, StreamInfo, StreamState } from './client.ts'
import type { NatsSourceConfig } from './config.ts'
import type { SequenceRange } from './inventory.ts'
import type { UnreadableObjects } from './object-store.ts'

export type NatsRestoreJob = RestoreJob<NatsSourceConfig>

/**
 * The file name and role of each artifact that a backup stores per stream. The name `backup.json` is required by
 * `nats stream restore`.
 */
export const STREAM_PARTS = {
  snapshot: { file: 'snapshot', role: 'stream' },
  response: { file: 'backup.json', role: 'stream-config' },
  consumers: { file: 'consumers.json', role: 'consumers' },
}

export interface ConsumersRecord {
  stream: string
  /** Creation time of the stream. The snapshot does not include it. */
  created: string
  /** For each stream that this stream sources messages from, the sequence number of the last copied message. */
  sources: NonNullable<StreamInfo['sources']>
  consumers: ConsumerInfo[]
  /** True if the snapshot was taken without consumers. */
  withoutConsumers?: boolean
  /**
   * The ranges of message sequence numbers that the stream's content digest covers. Set only if the digest covers fewer
   * messages than the snapshot, for example after deletions during the backup.
   */
  compared?: SequenceRange[]
  /** Subjects that the live stream had before and after its snapshot, and that may have been overwritten in between. */
  subjects?: string[]
  /** Set for an object store. */
  unreadableObjects?: UnreadableObjects
}

/** A stream's entry in `manifest.consistency.streams`. */
export interface StreamRecord {
  /** Folder of the stream's artifacts. */
  folder: string
  created: string
  /** Version of the server that made the snapshot. */
  version: string
  bytes: number
  storage: StreamConfig['storage']
  subjects: string[]
}

/** Returns a folder name that is valid in every store: the URL-encoded stream name, or its hash if that is too long. */
export function streamFolderName(stream: string): string {
  const encoded = encodeURIComponent(stream).replaceAll('*', '%2A')
  return encoded.length <= 200 ? encoded : blake3(Buffer.from(stream)).toString('hex')
}

export type StreamArtifacts = StreamRecord & { name: string } & Record<keyof typeof STREAM_PARTS, Artifact>

/**
 * Returns the streams to restore, sorted by name: `options.parts`, or all streams by default.
 * @throws INPUT_INVALID if a part is not in the recovery point.
 * @throws INTEGRITY if the manifest lacks the stream records or an artifact.
 */
export function selectStreamsToRestore({
  manifest,
  options: { parts },
}: Pick<NatsRestoreJob, 'manifest' | 'options'>): StreamArtifacts[] {
  const point = `${manifest.source}/${manifest.id}`
  const { streams } = manifest.consistency as { streams?: Record<string, StreamRecord> }
  if (!streams) throw errors.integrity(`the manifest of ${point} lists no streams`, { object: point })
  const names = Object.keys(streams).sort()
  const unknown = parts?.find((part) => !names.includes(part))
  if (unknown !== undefined)
    throw errors.inputInvalid(`${point} has no stream ${unknown}`, {
      object: unknown,
      next: `choose from ${names.join(', ')}`,
    })
  return (parts ? names.filter((name) => parts.includes(name)) : names).map((name) => {
    const record = streams[name] as StreamRecord
    const find = (kind: keyof typeof STREAM_PARTS) =>
      requireManifestPart(manifest, `${record.folder}/${STREAM_PARTS[kind].file}`)
    return { ...record, name, snapshot: find('snapshot'), response: find('response'), consumers: find('consumers') }
  })
}

/** The configuration, state, consumers and artifact references that a recovery point holds for one stream. */
export type StoredStream = StreamArtifacts & { config: StreamConfig; state: StreamState; record: ConsumersRecord }

export async function readStoredStream(
  { artifacts }: Pick<NatsRestoreJob, 'artifacts'>,
  stream: StreamArtifacts,
): Promise<StoredStream> {
  const { name, response, consumers } = stream
  const { config, state } = (await json(await artifacts.read(response))) as StreamInfo
  if (config.name !== name)
    throw errors.integrity(`${response.key} belongs to the stream ${config.name}, not to ${name}`, {
      object: response.key,
    })
  return { ...stream, config, state, record: (await json(await artifacts.read(consumers))) as ConsumersRecord }
}
