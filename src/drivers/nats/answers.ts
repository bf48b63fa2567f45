/** What the JetStream API answers, as far as it is looked at here; what else there is in a configuration is passed on as it came. */

/** A `mirror` or `sources` entry. The API types here declare only the fields that the driver reads; other fields pass through. */
export interface StreamSource {
  name: string
  opt_start_seq?: number
  opt_start_time?: string
  filter_subject?: string
  external?: { api: string; deliver?: string }
  [field: string]: unknown
}

export interface StreamConfig {
  name: string
  subjects?: string[]
  storage: 'file' | 'memory'
  retention: 'limits' | 'interest' | 'workqueue'
  max_age: number
  max_bytes: number
  num_replicas: number
  duplicate_window?: number
  allow_msg_ttl?: boolean
  mirror?: StreamSource
  sources?: StreamSource[]
  metadata?: Record<string, string>
  [field: string]: unknown
}

export interface StreamState {
  messages: number
  bytes: number
  first_seq: number
  last_seq: number
  first_ts: string
  last_ts: string
  num_subjects?: number
  num_deleted?: number
  deleted?: number[] | null
  subjects?: Record<string, number> | null
  consumer_count: number
}

export interface StreamInfo {
  config: StreamConfig
  state: StreamState
  created: string
  cluster?: { name?: string; replicas?: unknown[] | null }
  sources?: { name: string; seq?: number; filter_subject?: string; external?: unknown; subject_transforms?: unknown }[] | null
}

export interface JetStreamPage {
  total: number
  offset: number
  limit: number
  /** Names of streams or consumers that did not respond to the list request. */
  missing?: string[] | null
}

export interface ConsumerConfig {
  name?: string
  durable_name?: string
  deliver_policy: string
  inactive_threshold?: number
  metadata?: Record<string, string>
  [field: string]: unknown
}

interface SequencePair {
  consumer_seq: number
  stream_seq: number
}

export interface ConsumerInfo {
  name: string
  config: ConsumerConfig
  delivered: SequencePair
  ack_floor: SequencePair
  num_ack_pending: number
}

/** Returns the version of the server that hosts the stream. It is available only in the stream's metadata. */
export const getStreamServerVersion = ({ config }: StreamInfo): string | undefined => config.metadata?.['_nats.ver']

/** Returns true if the consumer is durable and does not expire when it is inactive. */
export const isPermanentConsumer = ({ config }: ConsumerInfo): boolean => Boolean(config.durable_name) && !config.inactive_threshold

/** Returns a copy of `config` without the given fields. */
export const omitFields = <T extends Record<string, unknown>>(config: T, fields: readonly string[]): T =>
  Object.fromEntries(Object.entries(config).filter(([field]) => !fields.includes(field))) as T
