/** What an operator has to know after a restore over live streams, because the engine does not do it. */
import type { StreamConfig, StreamState } from './answers.ts'
import { isPermanentConsumer } from './answers.ts'
import type { ConsumersRecord } from './records.ts'

interface RestoredStream {
  config: StreamConfig
  state: StreamState
  record: ConsumersRecord
}

/** Returns notes for the operator about the side effects of replacing these streams. */
export function buildOperatorNotes(streams: readonly RestoredStream[]): string[] {
  const named = (which: (one: RestoredStream) => boolean) => streams.filter(which).map(({ config }) => config.name)
  const about = (names: string[], say: (names: string) => string) => (names.length === 0 ? [] : [say(names.join(', '))])
  return [
    ...about(
      named(({ config }) => !config.mirror && config.duplicate_window !== 0),
      (names) => `message ids from before the restore are forgotten: messages that a publisher repeats are stored twice (${names})`,
    ),
    ...about(named(hasExpiredMessages), (names) => `messages older than the max_age of their stream are deleted at once: ${names}`),
    ...about(
      named(({ record }) => record.consumers.some((consumer) => !isPermanentConsumer(consumer))),
      (names) => `consumers that are not durable, or expire when unused, may be missing: their clients create them again (${names})`,
    ),
    ...about(
      named(({ record }) => record.consumers.some(({ num_ack_pending }) => num_ack_pending > 0)),
      (names) => `messages that were delivered but not acknowledged may be delivered again: ${names}`,
    ),
    'streams in other accounts and domains that copy from these will import everything again: Holdfast cannot see them',
  ]
}

const hasExpiredMessages = ({ config: { max_age }, state }: RestoredStream): boolean =>
  max_age > 0 && state.messages > 0 && Date.parse(state.first_ts) + max_age / 1e6 < Date.now()
