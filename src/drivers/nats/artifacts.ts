/** Defines and reads the artifacts and manifest records that a recovery point holds for each stream. */
import { blake3 } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { ConsumerInfo, StreamConfig, StreamInfo, StreamState } from './client.ts'
import type { SequenceRange } from './inventory.ts'

/** Artifact roles of a stream. */
export const ROLES = { snapshot: 'stream', answer: 'stream-config', consumers: 'consumers' } as const

/** Contents of `backup.json`, which `nats stream restore` expects next to a snapshot. */
export interface SnapshotResponse {
  config: StreamConfig
  state: StreamState
}

export interface ConsumersRecord {
  stream: string
  /** Creation time of the stream. The snapshot does not include it. */
  created: string
  /** The stream's position in each of its sources. */
  sources: NonNullable<StreamInfo['sources']>
  consumers: ConsumerInfo[]
  /** True if the snapshot was taken without consumers. */
  apart?: boolean
  /**
   * Sequences that the content digest covers. Set only if it covers fewer messages than the snapshot, for example after deletions during
   * the backup.
   */
  compared?: SequenceRange[]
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

/**
 * Returns the manifest's stream records by stream name.
 * @throws INTEGRITY if the manifest has none.
 */
export function getStreamRecords(manifest: Manifest): Record<string, StreamRecord> {
  const { streams } = manifest.consistency as { streams?: Record<string, StreamRecord> }
  if (streams) return streams
  const object = `${manifest.source}/${manifest.id}`
  throw errors.integrity(`the manifest of ${object} lists no streams`, { object })
}

/**
 * Returns the sorted names of the streams to restore: `parts`, or all streams by default.
 * @throws INPUT_INVALID if a part is not in the recovery point.
 */
export function selectStreamsToRestore(manifest: Manifest, parts: readonly string[] | undefined): string[] {
  const names = Object.keys(getStreamRecords(manifest)).sort()
  const unknown = parts?.find((part) => !names.includes(part))
  if (unknown === undefined) return parts ? names.filter((name) => parts.includes(name)) : names
  throw errors.inputInvalid(`${manifest.source}/${manifest.id} has no stream ${unknown}`, {
    object: unknown,
    next: `choose from ${names.join(', ')}`,
  })
}

export interface StreamArtifacts extends StreamRecord {
  name: string
  snapshot: Artifact
  answer: Artifact
  consumers: Artifact
}

export function getStreamArtifacts(manifest: Manifest, name: string): StreamArtifacts {
  const record = getStreamRecords(manifest)[name] as StreamRecord
  const find = (role: string): Artifact => {
    const found = manifest.artifacts.find((artifact) => artifact.role === role && artifact.part.startsWith(`${record.folder}/`))
    if (found) return found
    throw errors.integrity(`${manifest.source}/${manifest.id} has no ${role} of ${name}`, { object: name })
  }
  return { ...record, name, snapshot: find(ROLES.snapshot), answer: find(ROLES.answer), consumers: find(ROLES.consumers) }
}

/** All stored data of a stream except the snapshot bytes. */
export interface StoredStream extends SnapshotResponse {
  parts: StreamArtifacts
  record: ConsumersRecord
}

export async function readStoredStream(manifest: Manifest, source: ArtifactSource, name: string): Promise<StoredStream> {
  const parts = getStreamArtifacts(manifest, name)
  const { config, state } = await readJson<SnapshotResponse>(source, parts.answer)
  if (config.name === name) return { parts, config, state, record: await readJson<ConsumersRecord>(source, parts.consumers) }
  throw errors.integrity(`${parts.answer.key} belongs to the stream ${config.name}, not to ${name}`, { object: parts.answer.key })
}

async function readJson<T>(source: ArtifactSource, artifact: Artifact): Promise<T> {
  const chunks: Buffer[] = []
  for await (const chunk of await source.read(artifact)) chunks.push(chunk as Buffer)
  return JSON.parse(Buffer.concat(chunks).toString('utf8')) as T
}
