/**
 * Prevents lost or duplicated messages in followers during a restore in place. A follower is a stream that copies
 * messages from another stream (its origin) through the `mirror` or `sources` setting.
 *
 * Restoring an origin affects the two kinds of followers differently:
 * - A `sources` follower would copy all messages again. To prevent this, its `opt_start_seq` is set before the restore.
 * - A mirror that is ahead of the restored origin would skip new messages that reuse old sequence numbers. Such a
 *   restore is refused.
 */
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import {
  isOffline,
  isOlder,
  type JetStream,
  listStreams,
  type StreamConfig,
  type StreamInfo,
  streamInfo,
  type StreamSource,
} from './client.ts'
import type { NatsSourceConfig } from './config.ts'

/** First NATS version in which a stream detects that one of its source streams was recreated. */
const ORIGIN_DETECTION_VERSION = '2.15'

/** Returns a stream's last sequence after the restore, or undefined if the stream is not restored. */
export type LastSequenceLookup = (stream: string) => number | undefined

export const createLastSequenceLookup =
  ({ inventory = {} }: Manifest, names: readonly string[]): LastSequenceLookup =>
  (stream) =>
    names.includes(stream) ? Number(inventory[`stream ${stream}`]?.['lastSeq']) : undefined

/**
 * Returns the last sequence number that the stream named in `source` will have after the restore. Returns undefined if
 * the stream is not restored, or belongs to another NATS account or domain.
 */
const getOriginEnd = (source: StreamSource, restored: LastSequenceLookup) =>
  source.external ? undefined : restored(source.name)

const listOnlineStreams = async (js: JetStream) => (await listStreams(js)).filter((info) => !isOffline(info))

/**
 * Throws SOURCE_UNFIT if the restore would make a follower miss or duplicate messages. A follower is a NATS stream that
 * copies messages from one of the restored streams.
 */
export async function requireSafeFollowers(
  js: JetStream,
  config: NatsSourceConfig,
  restored: LastSequenceLookup,
): Promise<void> {
  for (const { config: follower, state } of await listOnlineStreams(js)) {
    const { name, mirror, sources } = follower
    if (restored(name) !== undefined) continue
    const end = mirror && getOriginEnd(mirror, restored)
    if (end !== undefined && state.last_seq > end)
      throw errors.sourceUnfit(
        `Cannot restore ${mirror?.name}: its mirror ${name} is at message ${state.last_seq}, ahead of the restored ${end}, and would miss the messages in between`,
        { object: name, next: `also restore ${name} with --part, or delete it, and recreate it after the restore` },
      )
    for (const source of sources ?? []) {
      if (getOriginEnd(source, restored) === undefined) continue
      // The stream list omits source positions, so request the stream separately.
      const reason = findResumeObstacle(js, config, await streamInfo(js, name), source)
      if (!reason) continue
      throw errors.sourceUnfit(
        `Cannot restore ${source.name}: ${name} copies from it, and would import everything again: ${reason}`,
        {
          object: name,
          next: `also restore ${name} with --part; or remove ${source.name} from its sources, restore, and add it again with opt_start_seq after its last message`,
        },
      )
    }
  }
}

function findResumeObstacle(
  { version }: JetStream,
  { sourcing }: NatsSourceConfig,
  info: StreamInfo,
  source: StreamSource,
): string | undefined {
  if (sourcing === 'refuse') return 'sourcing: refuse is configured'
  if (isOlder(version, ORIGIN_DETECTION_VERSION))
    return `NATS ${version} cannot resume copying at a given sequence number`
  // A stream that has fetched nothing reports no position.
  const hasPosition = info.state.messages === 0 || findFetchedSequence(info.sources, source) !== undefined
  return hasPosition ? undefined : 'the stream does not report its last copied sequence number'
}

/**
 * Updates each stream that copies from the stream `origin`, so that copying resumes at the right message after the
 * restore. Call this function before `origin` is deleted. Returns notes for the operator.
 */
export async function repositionFollowers(
  js: JetStream,
  origin: string,
  restored: LastSequenceLookup,
): Promise<string[]> {
  const notes: string[] = []
  const onlyOrigin: LastSequenceLookup = (stream) => (stream === origin ? restored(origin) : undefined)
  for (const { config: follower } of await listOnlineStreams(js)) {
    const { name } = follower
    if (restored(name) !== undefined || !follower.sources?.some((source) => source.name === origin && !source.external))
      continue
    const { config, sources } = await streamInfo(js, name)
    const resumed = withResumeSequences(config, sources, onlyOrigin)
    await js.request(`STREAM.UPDATE.${name}`, { ...config, sources: resumed.sources })
    notes.push(...resumed.notes)
  }
  return notes
}

/**
 * Returns a NATS stream's `sources` setting, adjusted so that copying resumes at the right message after a restore. The
 * setting lists the origins: the streams from which this stream copies messages. Also returns notes for the operator.
 *
 * By default, sets `opt_start_seq` only for the restored origins. Pass `isRestored` if the copying stream itself is
 * restored, to set `opt_start_seq` for all origins.
 */
export function withResumeSequences(
  config: StreamConfig,
  positions: StreamInfo['sources'],
  restored: LastSequenceLookup,
  { isRestored = false } = {},
): { sources: StreamSource[] | undefined; notes: string[] } {
  const notes: string[] = []
  const sources = config.sources?.map((source) => {
    const last = getOriginEnd(source, restored)
    const fetched = findFetchedSequence(positions, source)
    if (fetched === undefined || (last === undefined && !isRestored)) return source
    // Sequences beyond the restored origin's last sequence will be reused for new messages.
    const from = Math.min(fetched, last ?? fetched) + 1
    notes.push(
      `${config.name} continues to copy from ${source.name} at message ${from}, which is now opt_start_seq in its configuration`,
    )
    const { opt_start_time: _, ...rest } = source
    return { ...rest, opt_start_seq: from }
  })
  return { sources, notes }
}

/**
 * Returns the sequence number of the last message that a follower copied from `source`. After a restore, the server
 * reports no position until it copies another message. The position is then the message before `opt_start_seq`.
 */
function findFetchedSequence(positions: StreamInfo['sources'], source: StreamSource): number | undefined {
  const reported = positions?.find((position) => sourceKey(position) === sourceKey(source))?.seq
  return reported || (source.opt_start_seq ? source.opt_start_seq - 1 : reported)
}

function sourceKey({ name, filter_subject: filter = '', external, subject_transforms }: StreamSource): string {
  const transforms = (subject_transforms ?? []).map(({ src, dest }) => [src, dest])
  return JSON.stringify([name, filter, external?.api ?? '', transforms])
}
