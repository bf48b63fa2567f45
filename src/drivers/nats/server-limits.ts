/**
 * Checks that a restore in place fits the limits of the live server and its account. A client cannot lift these limits,
 * and the server enforces most of them only during the load, when the live stream is already deleted.
 */
import { errors, messageOf } from '../../core/errors.ts'
import type { StoredStream } from './artifacts.ts'
import { API_ERRORS, ifApiError, isApiError, type JetStream, type StreamConfig, type StreamInfo } from './client.ts'
import { isolateStreamConfig } from './load-stream.ts'

/** The usage and limits of an account, or of one tier of it. A limit of -1 means unlimited. */
interface AccountUsage {
  streams: number
  limits: Record<'max_storage' | 'max_memory' | 'max_streams' | 'max_consumers' | 'max_ack_pending', number>
}

/**
 * Returns the usage by tier, such as `R3` for streams with three replicas. An account without tiers has the single key
 * `''`.
 */
async function readAccountTiers(js: JetStream): Promise<Record<string, AccountUsage>> {
  const account = await js.request<AccountUsage & { tiers?: Record<string, AccountUsage> }>('INFO')
  return account.tiers ?? { '': account }
}

/** Returns true if `max_streams` of the account allows `count` more streams. */
export const hasRoomForStreams = async (js: JetStream, count: number): Promise<boolean> =>
  Object.values(await readAccountTiers(js)).every(
    ({ streams, limits }) => limits.max_streams <= 0 || streams + count <= limits.max_streams,
  )

type SizedStream = Pick<StreamInfo, 'config' | 'state'>
const getReservedBytes = ({ config }: SizedStream): number => Math.max(0, config.max_bytes)
const getUsedBytes = ({ state }: SizedStream): number => state.bytes

/**
 * Checks the limits of the account.
 *
 * @param others - The live streams that the restore keeps.
 * @throws SPACE_SHORT if the streams would use or reserve too many bytes, and SOURCE_UNFIT if they exceed another
 *   limit.
 */
export async function requireAccountLimits(
  js: JetStream,
  streams: readonly StoredStream[],
  others: readonly StreamInfo[],
): Promise<void> {
  const countReplicas = ({ config }: SizedStream) => (js.cluster === undefined ? 1 : config.num_replicas)
  for (const [tier, { limits }] of Object.entries(await readAccountTiers(js))) {
    const isInTier = (stream: SizedStream) => tier === '' || tier === `R${countReplicas(stream)}`
    const all = [...streams, ...others].filter(isInTier)
    for (const [kind, limit] of Object.entries({ file: limits.max_storage, memory: limits.max_memory })) {
      // The limit of a tier applies to each replica.
      const sum = (getBytes: typeof getUsedBytes) =>
        all.reduce(
          (total, one) => total + (one.config.storage === kind ? getBytes(one) * (tier ? 1 : countReplicas(one)) : 0),
          0,
        )
      const needed = Math.max(sum(getUsedBytes), sum(getReservedBytes))
      if (limit < 0 || needed <= limit) continue
      throw errors.spaceShort(
        `Cannot restore: the account is limited to ${limit} bytes (${kind}), and would need ${needed}`,
        {
          object: kind,
          next: 'raise the limit of the account, or restore fewer streams with --part',
        },
      )
    }
    const requireAtMost = (setting: keyof typeof limits, needed: number, object: string) => {
      if (limits[setting] <= 0 || needed <= limits[setting]) return
      throw errors.sourceUnfit(
        `Cannot restore ${object}: ${setting} of the account is ${limits[setting]}, and would need to be ${needed}`,
        {
          object,
          next: `raise ${setting} of the account for the restore; you can lower it again afterwards`,
        },
      )
    }
    requireAtMost('max_streams', all.length, 'the streams')
    for (const { name, record } of streams.filter(isInTier)) {
      requireAtMost('max_consumers', record.consumers.length, name)
      for (const { config } of record.consumers)
        requireAtMost('max_ack_pending', Number(config['max_ack_pending'] ?? 0), name)
    }
  }
}

const isOutOfSpace = (error: unknown): boolean =>
  isApiError(error, API_ERRORS.noStorage) || isApiError(error, API_ERRORS.noMemory)

/**
 * Asks the server whether it would accept the streams, without changing anything. The server checks the configuration
 * and the storage reservation of a restore request before it rejects the name of a live stream, so a request for that
 * name is a dry run.
 *
 * @param streams - The streams in the order of their restore.
 * @throws SPACE_SHORT if the server cannot reserve the storage, and the server's error if it rejects a configuration.
 */
export async function requireServerAccepts(
  js: JetStream,
  streams: readonly StoredStream[],
  live: readonly StreamInfo[],
): Promise<void> {
  const addedBytes = { file: 0, memory: 0 }
  for (const stream of streams) {
    const { name, config, state } = stream
    const replaced = live.find((info) => info.config.name === name)
    if (replaced) addedBytes[replaced.config.storage] -= getReservedBytes(replaced)
    const neededBytes = addedBytes[config.storage] + Math.max(getReservedBytes(stream), state.bytes)
    addedBytes[config.storage] += getReservedBytes(stream)
    if (!replaced) continue
    const dryRun = (overrides: Partial<StreamConfig>) =>
      js.request(`STREAM.RESTORE.${name}`, {
        config: { ...isolateStreamConfig(config, 'dry run'), ...overrides },
        state: {},
      })
    // The live stream still holds its reservation, so the storage is checked separately, and only for the additional
    // bytes.
    await dryRun({}).catch((error: unknown) => isOutOfSpace(error) || ifApiError(API_ERRORS.exists)(error))
    await requireConsumersAccepted(js, stream, replaced)
    if (neededBytes <= 0) continue
    await dryRun({ max_bytes: neededBytes }).catch((cause: unknown) => {
      if (!isOutOfSpace(cause)) return
      throw errors.spaceShort(
        `Cannot restore ${name}: the server cannot reserve ${neededBytes} more bytes: ${messageOf(cause)}`,
        {
          object: name,
          cause,
          next: `raise max_${config.storage}_store of the server, or lower max_bytes of other streams`,
        },
      )
    })
  }
}

/**
 * Checks the server's limits for consumers, which no API reports. The server checks them before it rejects an update of
 * a missing consumer, so such an update is a dry run.
 */
async function requireConsumersAccepted(
  js: JetStream,
  { name, record }: StoredStream,
  live: StreamInfo,
): Promise<void> {
  if (record.consumers.length === 0) return
  const findHighest = (field: string) =>
    record.consumers.reduce((highest, { config }) => Math.max(highest, Number(config[field] ?? 0)), 0)
  // The live stream's own limit has the same error, but ends with that stream.
  const { max_ack_pending: streamLimit } = (live.config['consumer_limits'] ?? {}) as { max_ack_pending?: number }
  const limits = {
    max_ack_pending: Math.min(findHighest('max_ack_pending'), streamLimit || Infinity),
    max_batch: findHighest('max_batch'),
  }
  const config = { durable_name: `holdfast-${crypto.randomUUID()}`, ack_policy: 'explicit', ...limits }
  await js
    .request(`CONSUMER.CREATE.${name}.${config.durable_name}`, { stream_name: name, action: 'update', config })
    .catch((cause: unknown) => {
      if (!isApiError(cause, API_ERRORS.maxAckPending) && !isApiError(cause, API_ERRORS.maxBatch)) return
      throw errors.sourceUnfit(
        `Cannot restore ${name}: the server would reject one of its consumers: ${messageOf(cause)}`,
        {
          object: name,
          cause,
          next: 'raise that limit in the jetstream block of the server for the restore; you can lower it again afterwards',
        },
      )
    })
}
