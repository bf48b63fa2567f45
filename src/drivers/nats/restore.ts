/** Restores the streams of a recovery point to a scratch server. */
import { rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { RestoreOutput } from '../../driver-kit/job.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { type NatsRestoreJob, readStoredStream, selectStreamsToRestore, type StreamArtifacts } from './artifacts.ts'
import { isOlder, programVersion } from './client.ts'
import type { SequenceRange } from './inventory.ts'
import { listChangedFields, restoreStream, toScratchStreamConfig } from './load-stream.ts'
import type { UnreadableObjects } from './object-store.ts'
import { ensureScratch, readScratchUrl, tokenPath, withScratch } from './scratch.ts'

/** Details of a restored stream that verification needs and the manifest lacks. */
export interface RestoredStream {
  name: string
  /**
   * Consumers that were missing from the snapshot and were recreated. Each restarts at its first unacknowledged
   * message.
   */
  recreated: string[]
  /** Configuration fields that the restore changed on purpose. */
  changed?: string[]
  /**
   * The ranges of message sequence numbers that were hashed at backup time. Verification must hash the same ranges. Set
   * only if the hash does not cover the whole snapshot, for example because messages were deleted during the backup.
   */
  compared?: SequenceRange[]
  /** Subjects that the stream must have. */
  subjects?: string[]
  unreadableObjects?: UnreadableObjects
}

/** Returns the path of the JSON file that lists each `RestoredStream` of a scratch instance. */
export const restoredStreamsPath = (dir: string): string => join(dir, 'streams.json')

/** @param maxPayload - The message size limit of the scratch server, in bytes. */
export async function restore(job: NatsRestoreJob, maxPayload?: number): Promise<RestoreOutput> {
  const { dir, signal, onProgress } = job
  const program = job.config.programs.server
  const streams = selectStreamsToRestore(job)
  requireCanRead(
    streams,
    await programVersion(program, signal),
    `${program} on this worker`,
    ', or set programs.server of the source',
  )
  await requireSpace(dir, streams)
  onProgress({ phase: 'start a temporary server' })
  await ensureScratch(job, program, maxPayload)

  const restored: RestoredStream[] = []
  await withScratch(job, async (js) => {
    for (const stream of streams) {
      const { name, snapshot, config, state, record } = await readStoredStream(job, stream)
      const phase = `stream ${name}`
      const file = join(dir, 'snapshot')
      onProgress({ phase, totalBytes: snapshot.plainBytes ?? 0 })
      await job.artifacts.toFile(snapshot, file)
      const isolated = toScratchStreamConfig(config)
      const onBytes = (bytes: number) => onProgress({ phase, bytes })
      const recreated = await restoreStream(js, { config: isolated, state, file, signal, onBytes }, record)
      await rm(file)
      const { compared, subjects, unreadableObjects } = record
      restored.push({
        name,
        recreated,
        changed: listChangedFields(config, isolated),
        compared,
        subjects,
        unreadableObjects,
      })
    }
  })
  await writeFile(restoredStreamsPath(dir), JSON.stringify(restored))

  const connection = await readScratchUrl(dir)
  // The command reads the token from its file, so that the token is not printed.
  const connect = `NATS_URL=${connection} NATS_USER="$(cat ${quoteShellArg(tokenPath(dir))})" nats stream ls`
  const database = streams.map(({ name }) => name).join(', ')
  return { target: { kind: 'scratch', dir, connection, database, connect }, bytes: sumBytes(streams) }
}

/**
 * Throws VERSION_UNFIT if a snapshot comes from a server newer than `version`. `server` names that server in the
 * message.
 */
export function requireCanRead(
  streams: readonly StreamArtifacts[],
  version: string,
  server: string,
  alternative = '',
): void {
  const newer = streams.find((stream) => isOlder(version, stream.version))
  if (!newer) return
  throw errors.versionUnfit(
    `Cannot restore ${newer.name}: its snapshot is from NATS ${newer.version}, and ${server} is ${version}`,
    {
      object: newer.name,
      next: `update ${server} to ${newer.version} or later${alternative}`,
    },
  )
}

const sumBytes = (items: readonly { bytes: number }[]): number => items.reduce((sum, { bytes }) => sum + bytes, 0)

/** Requires free space for all streams plus the largest snapshot file, with a 10% margin. */
export function requireSpace(dir: string, streams: readonly StreamArtifacts[]): Promise<void> {
  const largestFile = Math.max(0, ...streams.map(({ snapshot }) => snapshot.plainBytes ?? 0))
  return requireFreeSpace(dir, Math.ceil((sumBytes(streams) + largestFile) * 1.1), 'restore the streams')
}
