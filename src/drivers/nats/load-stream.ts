/**
 * Loads a snapshot into a NATS server as a stream that clients cannot publish to yet, and recreates missing consumers.
 */
import { createReadStream } from 'node:fs'
import { errors, HoldfastError } from '../../core/errors.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import {
  API_ERRORS,
  type ConsumerInfo,
  findStream,
  hasNoResponders,
  isApiError,
  isPermanentConsumer,
  type JetStream,
  listConsumers,
  omitFields,
  parseApiResponse,
  requestNewSubject,
  type StreamConfig,
  type StreamInfo,
  type StreamState,
} from './client.ts'
import type { ConsumersRecord } from './artifacts.ts'

interface LoadStreamOptions {
  /**
   * Configuration of the stream to create. Its metadata must contain a marker that is unique to this attempt, so that a
   * partly restored stream can be recognized and deleted.
   */
  config: StreamConfig
  state: StreamState
  /**
   * Path of the downloaded snapshot file. The snapshot is not streamed from the repository, because the server aborts a
   * restore after a pause of five seconds.
   */
  file: string
  signal: AbortSignal
  /** Called with the total number of bytes that the server has acknowledged. */
  onBytes(bytes: number): void
}

const CHUNK = 512 * 1024
const IN_FLIGHT = 8
const CHUNK_TIMEOUT_MS = 60_000

/**
 * Restores a stream with its consumers, and returns the names of the consumers that were missing from the snapshot. The
 * stream's limits are lifted during the load and set afterwards, because a limit may have been lowered after the data
 * was stored.
 */
export async function restoreStream(
  js: JetStream,
  load: LoadStreamOptions,
  record: ConsumersRecord,
): Promise<string[]> {
  const { config, state } = load
  const lifted = liftLimits(config, state, record)
  await loadStream(js, { ...load, config: lifted })
  const recreated = await recreateMissingConsumers(js, lifted, record)
  if (listChangedFields(config, lifted).length > 0) await js.request(`STREAM.UPDATE.${config.name}`, config)
  return recreated
}

/** Returns a copy of `config` under which the server accepts every message and consumer of the snapshot. */
function liftLimits(
  config: StreamConfig,
  { bytes, consumer_count = 0 }: StreamState,
  { consumers, subjects }: ConsumersRecord,
): StreamConfig {
  const consumerLimits = Object.entries(config['consumer_limits'] ?? {})
  const lifted: Record<string, unknown> = {
    max_msg_size: -1,
    max_msgs: -1,
    // An appended revision must replace its predecessor at once. Otherwise max_bytes would remove other keys to make
    // room for both.
    ...(!subjects && { max_msgs_per_subject: -1 }),
    discard: 'old',
    discard_new_per_subject: false,
    sealed: false,
    // An account may require max_bytes, and its reservation keeps other streams from taking the space.
    ...(config.max_bytes > 0 && { max_bytes: Math.max(config.max_bytes, bytes) }),
    // Lifted only if exceeded, because older servers cannot update this limit.
    ...(Math.max(consumer_count, consumers.length) > Number(config['max_consumers']) && { max_consumers: -1 }),
    // These limits are also defaults. An older consumer would inherit them, and then be deleted after
    // `inactive_threshold`.
    ...(consumerLimits.some(([field, limit]) => limit && consumers.some((one) => !one.config[field])) && {
      consumer_limits: {},
    }),
  }
  return { ...config, ...Object.fromEntries(Object.entries(lifted).filter(([field]) => field in config)) }
}

/**
 * Restores a stream from a snapshot file. A failed restore leaves a partial stream that accepts messages, so the
 * partial stream is deleted if its metadata shows that this attempt created it.
 * @throws INTEGRITY if the server reports the snapshot as damaged.
 */
export async function loadStream(js: JetStream, load: LoadStreamOptions): Promise<StreamInfo> {
  const { config, state } = load
  const apiSubject = `STREAM.RESTORE.${config.name}`
  const { deliver_subject: subject } = await js.request<{ deliver_subject: string }>(apiSubject, { config, state })
  try {
    await sendFile(js, subject, load)
    const reply = await js.nc.request(subject, '', { timeout: CHUNK_TIMEOUT_MS * 10 })
    return parseApiResponse<StreamInfo>(reply.string(), apiSubject)
  } catch (error) {
    if (!isApiError(error, API_ERRORS.exists)) await removePartial(js, config)
    throw restoreError(config.name, error)
  }
}

async function sendFile(
  js: JetStream,
  subject: string,
  { config, file, signal, onBytes }: LoadStreamOptions,
): Promise<void> {
  const chunkBytes = Math.min(CHUNK, (js.nc.info?.max_payload ?? CHUNK) - 4096)
  const sent: Promise<void>[] = []
  let acknowledged = 0
  const send = async (chunk: Buffer) => {
    const reply = await (acknowledged === 0
      ? requestNewSubject(js, subject, chunk, CHUNK_TIMEOUT_MS)
      : js.nc.request(subject, chunk, { timeout: CHUNK_TIMEOUT_MS }))
    // An empty reply is the acknowledgement. Any other reply carries an error.
    if (reply.data.length > 0) parseApiResponse(reply.string(), `STREAM.RESTORE.${config.name}`)
    acknowledged += chunk.length
    onBytes(acknowledged)
  }
  try {
    for await (const chunk of createReadStream(file, { highWaterMark: chunkBytes })) {
      signal.throwIfAborted()
      const sending = send(chunk as Buffer)
      // Avoid an unhandled rejection: the promise is awaited below, possibly after it has failed.
      sending.catch(() => {})
      sent.push(sending)
      // The first chunk may be retried, so it is sent alone. Otherwise a later chunk could overtake it and corrupt the
      // snapshot.
      if (acknowledged === 0 || sent.length >= IN_FLIGHT) await sent.shift()
    }
    await Promise.all(sent)
  } catch (error) {
    await Promise.allSettled(sent)
    throw error
  }
}

/**
 * Deletes the partly restored stream that this attempt created. Does nothing if the connection is closed: the next
 * attempt recognizes the stream by the marker in its metadata.
 */
async function removePartial(js: JetStream, { name, metadata }: StreamConfig): Promise<void> {
  if (js.nc.isClosed()) return
  const found = await findStream(js, name).catch(() => undefined)
  if (found && found.config.metadata?.[RESTORE_MARKER_KEY] === metadata?.[RESTORE_MARKER_KEY])
    await js.request(`STREAM.DELETE.${name}`)
}

const DAMAGED =
  /corrupt input|crc mismatch|invalid archive|truncated|unexpected EOF|: EOF|unexpected content|invalid tar header|out of order/i

function restoreError(stream: string, error: unknown): unknown {
  if (hasNoResponders(error))
    return errors.sourceUnreachable(`Cannot restore ${stream}: the server is not receiving the snapshot`, {
      object: stream,
      cause: error,
      next: `check the server's log for ${stream}`,
    })
  if (!(error instanceof HoldfastError) || error.details['errCode'] === undefined) return error
  if (/exceeds maximum payload size/.test(error.message))
    return errors.sourceUnfit(
      `Cannot restore ${stream}: a message exceeds max_payload of the live server: ${error.message}`,
      {
        object: stream,
        cause: error,
        next: 'raise max_payload of the server for the restore; you can lower it again afterwards',
      },
    )
  if (!DAMAGED.test(error.message)) return error
  return errors.integrity(`the snapshot of ${stream} is damaged: ${error.message}`, { object: stream, cause: error })
}

/** How long to wait for restored consumers. A cluster lists them some time after it reports the restore as complete. */
const CONSUMERS_VISIBLE_MS = 5_000

/**
 * Recreates the durable, non-expiring consumers that are missing from the snapshot, and returns their names.
 * Unacknowledged messages are delivered again.
 */
export async function recreateMissingConsumers(
  js: JetStream,
  config: StreamConfig,
  { consumers, withoutConsumers }: Pick<ConsumersRecord, 'consumers' | 'withoutConsumers'>,
): Promise<string[]> {
  const listMissing = async () => {
    const present = new Set((await listConsumers(js, config.name)).map(({ name }) => name))
    return consumers.filter((consumer) => isPermanentConsumer(consumer) && !present.has(consumer.name))
  }
  const wait = { timeoutMs: CONSUMERS_VISIBLE_MS, everyMs: 200, label: `the consumers of ${config.name}` }
  if (js.cluster !== undefined && !withoutConsumers)
    await becomesTrue(async () => (await listMissing()).length === 0, wait)
  const missing = await listMissing()
  for (const consumer of missing) {
    await js.request(`CONSUMER.DURABLE.CREATE.${config.name}.${consumer.name}`, {
      stream_name: config.name,
      config: {
        ...omitFields(consumer.config, ['opt_start_seq', 'opt_start_time']),
        ...getStartPosition(config, consumer),
        num_replicas: Math.min(Number(consumer.config['num_replicas'] ?? 0), config.num_replicas),
      },
    })
  }
  return missing.map(({ name }) => name)
}

/**
 * Returns the delivery policy that makes a recreated consumer resume after the messages that it had acknowledged. A
 * work queue stream accepts only `deliver_policy: all`, which has the same effect because such a stream deletes
 * acknowledged messages.
 */
function getStartPosition({ retention }: StreamConfig, { ack_floor: { stream_seq } }: ConsumerInfo): object {
  if (retention === 'workqueue') return { deliver_policy: 'all' }
  return { deliver_policy: 'by_start_sequence', opt_start_seq: stream_seq + 1 }
}

/** Key in a stream's metadata under which a restore marks the streams that it creates. */
export const RESTORE_MARKER_KEY = 'holdfast-restore'

/**
 * Returns a copy of `config` that prevents a restored stream from gaining or losing messages before verification. The
 * copy has a private subject, no sources and no message expiry. The caller must update the stream to the original
 * configuration afterwards.
 *
 * Message schedules stay enabled, because a file store never runs the schedules that it loaded while they were
 * disabled.
 */
export function isolateStreamConfig(config: StreamConfig, marker: string): StreamConfig {
  return {
    // Keep `mirror`, because NATS does not allow a stream update to add it back.
    ...omitFields(config, ['sources', 'republish', 'subject_delete_marker_ttl']),
    ...(config.allow_msg_ttl && { allow_msg_ttl: false }),
    max_age: 0,
    ...(!config.mirror && { subjects: [`_holdfast.${config.name}`] }),
    metadata: { ...config.metadata, [RESTORE_MARKER_KEY]: marker },
  }
}

/**
 * Adapts a stream's configuration for a test restore on a temporary single-node NATS server. The stream uses file
 * storage and has no size limit. Mirroring, its original subjects, schedules and message expiry are disabled, so that
 * its content does not change.
 */
export function toScratchStreamConfig(config: StreamConfig): StreamConfig {
  const standalone = omitFields(config, ['mirror', 'mirror_direct', 'placement', 'allow_msg_schedules'])
  return { ...isolateStreamConfig(standalone, 'scratch'), storage: 'file', num_replicas: 1, max_bytes: -1 }
}

/** Returns the names of the fields that differ between two configurations, ignoring `metadata`. */
export function listChangedFields(config: StreamConfig, copy: StreamConfig): string[] {
  const fields = new Set([...Object.keys(config), ...Object.keys(copy)])
  return [...fields].filter(
    (field) => field !== 'metadata' && JSON.stringify(config[field]) !== JSON.stringify(copy[field]),
  )
}
