/** Consumers that a snapshot left out, made again where their record says that they stood. */
import { type ConsumerInfo, isPermanentConsumer, type StreamConfig, omitFields } from './answers.ts'
import { until } from '../../process/wait.ts'
import type { ConsumersRecord } from './records.ts'
import { isClustered, type JetStream, listConsumers } from './jetstream.ts'

type RecordedConsumers = Pick<ConsumersRecord, 'consumers' | 'apart'>

/** How long to wait for restored consumers. A cluster lists them some time after it reports the restore as complete. */
const CONSUMERS_VISIBLE_MS = 5_000

/** Recreates permanent consumers that the snapshot lacked and returns their names. Unacknowledged messages are delivered again. */
export async function recreateMissingConsumers(
  js: JetStream,
  config: StreamConfig,
  { consumers, apart }: RecordedConsumers,
): Promise<string[]> {
  let missing: ConsumerInfo[] = []
  const complete = async () => {
    const present = new Set((await listConsumers(js, config.name)).map(({ name }) => name))
    missing = consumers.filter((consumer) => isPermanentConsumer(consumer) && !present.has(consumer.name))
    return missing.length === 0 || apart === true || !isClustered(js)
  }
  await until(complete, { timeoutMs: CONSUMERS_VISIBLE_MS, everyMs: 200, what: `the consumers of ${config.name}` }).catch(
    (error: unknown) => {
      if (missing.length === 0) throw error
    },
  )
  for (const consumer of missing) {
    await js.ask(`CONSUMER.DURABLE.CREATE.${config.name}.${consumer.name}`, {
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
 * Returns the start position for a recreated consumer. A work queue holds only unacknowledged messages and accepts only `deliver_policy:
 * all`.
 */
function getStartPosition({ retention }: StreamConfig, { ack_floor: { stream_seq } }: ConsumerInfo): object {
  if (retention === 'workqueue') return { deliver_policy: 'all' }
  return { deliver_policy: 'by_start_sequence', opt_start_seq: stream_seq + 1 }
}
