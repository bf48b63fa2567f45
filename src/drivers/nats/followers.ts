/**
 * Handles followers: streams that mirror or source a stream that is being restored.
 *
 * A restored stream has a new creation time, so a sourcing stream would fetch all its messages again. Setting `opt_start_seq` beforehand
 * prevents the duplicates. A mirror does not detect the restore and would silently skip all messages up to its own last sequence.
 */
import { errors, type HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import {
  isOlder,
  type JetStream,
  listStreams,
  ORIGIN_DETECTION_VERSION,
  type StreamConfig,
  type StreamInfo,
  streamInfo,
  type StreamSource,
} from './client.ts'
import type { NatsSourceConfig } from './config.ts'
import type { ConsumersRecord } from './artifacts.ts'

type SourcePosition = ConsumersRecord['sources'][number]

/** Returns a stream's last sequence after the restore, or undefined if the stream is not restored. */
export type LastSequenceLookup = (stream: string) => number | undefined

export const createLastSequenceLookup =
  ({ inventory = {} }: Manifest, names: readonly string[]): LastSequenceLookup =>
  (stream) =>
    names.includes(stream) ? Number(inventory[`stream ${stream}`]?.['lastSeq']) : undefined

interface Follower {
  info: StreamInfo
  source: StreamSource
}

/** Returns the live streams that are not restored but copy from a restored stream. */
function findFollowers(
  live: readonly StreamInfo[],
  restored: LastSequenceLookup,
  of: (config: StreamConfig) => StreamSource[],
): Follower[] {
  const outside = live.filter(({ config }) => restored(config.name) === undefined)
  return outside.flatMap((info) =>
    of(info.config).flatMap((source) => (source.external || restored(source.name) === undefined ? [] : [{ info, source }])),
  )
}

const getMirror = ({ mirror }: StreamConfig): StreamSource[] => (mirror ? [mirror] : [])
const getSources = ({ sources }: StreamConfig): StreamSource[] => sources ?? []

/**
 * Checks that no follower would miss or duplicate messages after the restore.
 * @throws SOURCE_UNFIT otherwise.
 */
export async function requireSafeFollowers(js: JetStream, config: NatsSourceConfig, restored: LastSequenceLookup): Promise<void> {
  // The stream list omits source positions, so request each sourcing stream separately.
  const live = await Promise.all((await listStreams(js)).map((info) => (info.config.sources ? streamInfo(js, info.config.name) : info)))
  for (const { info, source } of findFollowers(live, restored, getMirror)) {
    if (info.state.last_seq <= (restored(source.name) as number)) continue
    throw followerError(
      `Cannot restore ${source.name}: its mirror ${info.config.name} is at message ${info.state.last_seq}, ahead of the restored ${restored(source.name)}, and would miss the messages in between`,
      info.config.name,
      `also restore ${info.config.name} with --part, or delete it, and create it again after the restore`,
    )
  }
  for (const { info, source } of findFollowers(live, restored, getSources)) {
    const reason = findResumeObstacle(js, config, info, source)
    if (!reason) continue
    throw followerError(
      `Cannot restore ${source.name}: ${info.config.name} copies from it, and would import everything a second time: ${reason}`,
      info.config.name,
      `also restore ${info.config.name} with --part; or remove ${source.name} from its sources, restore, and add it again with opt_start_seq after its last message`,
    )
  }
}

function findResumeObstacle(js: JetStream, { sourcing }: NatsSourceConfig, info: StreamInfo, source: StreamSource): string | undefined {
  const version = js.nc.info?.version ?? ''
  if (sourcing === 'refuse') return 'sourcing: refuse is configured'
  if (isOlder(version, ORIGIN_DETECTION_VERSION)) return `NATS ${version} cannot continue at a certain message`
  // A stream that has fetched nothing reports no position.
  const known = info.state.messages === 0 || findSourcePosition(info.sources ?? [], source)?.seq !== undefined
  return known ? undefined : 'it does not report how far it has copied'
}

/** Sets the resume sequence on the streams that source `origin`. Call it before `origin` is deleted. Returns notes for the operator. */
export async function repositionFollowers(js: JetStream, origin: string, restored: LastSequenceLookup): Promise<string[]> {
  const notes: string[] = []
  for (const { info } of findFollowers(await listStreams(js), restored, getSources)) {
    const { name } = info.config
    if (!info.config.sources?.some((source) => source.name === origin && !source.external)) continue
    const { config, sources } = await streamInfo(js, name)
    const only: LastSequenceLookup = (stream) => (stream === origin ? restored(origin) : undefined)
    const resumed = withResumeSequences(config, sources ?? [], only)
    await js.ask(`STREAM.UPDATE.${name}`, { ...config, sources: resumed.sources })
    notes.push(...resumed.notes)
  }
  return notes
}

/**
 * Returns the stream's sources with `opt_start_seq` set for each restored origin. If the stream is restored too (`itself`), this applies to
 * every source with a recorded position, because the other origins may have been recreated.
 */
export function withResumeSequences(
  config: StreamConfig,
  positions: readonly SourcePosition[],
  restored: LastSequenceLookup,
  { itself = false } = {},
): { sources: StreamSource[] | undefined; notes: string[] } {
  const notes: string[] = []
  const sources = config.sources?.map((source) => {
    const last = source.external ? undefined : restored(source.name)
    const fetched = findSourcePosition(positions, source)?.seq
    if (fetched === undefined || (last === undefined && !itself)) return source
    // Sequences beyond the restored origin's last sequence will be reused for new messages.
    const from = Math.min(fetched, last ?? fetched) + 1
    notes.push(`${config.name} continues to copy from ${source.name} at message ${from}, which is now opt_start_seq in its configuration`)
    const { opt_start_time: _, ...rest } = source
    return { ...rest, opt_start_seq: from }
  })
  return { sources, notes }
}

const findSourcePosition = (positions: readonly SourcePosition[], source: StreamSource): SourcePosition | undefined =>
  positions.find((position) => sourceKey(position as StreamSource) === sourceKey(source))

function sourceKey({ name, filter_subject: filter = '', external, subject_transforms }: StreamSource): string {
  const transforms = ((subject_transforms ?? []) as { src: string; dest: string }[]).map(({ src, dest }) => [src, dest])
  return JSON.stringify([name, filter, external?.api ?? '', transforms])
}

const followerError = (message: string, object: string, next: string): HoldfastError => errors.sourceUnfit(message, { object, next })
