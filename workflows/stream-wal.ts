/** The internal workflow that keeps one receiver of WAL running for a source. `holdfast apply` starts and removes it. */
import {
  ActivityCancellationType,
  CancellationScope,
  defineSignal,
  proxyActivities,
  setHandler,
  upsertMemo,
} from '@temporalio/workflow'
import type { WalStreamActivities } from '../activities/backup/stream-wal.ts'
import { DATA_QUEUE, hostQueue } from '../src/contract/queues-and-roles.ts'
import { REMOVE_STREAM_SIGNAL, type WalStream } from '../src/contract/wal-stream.ts'

/**
 * Streams until it is removed, and then drops the slot. Retries and heartbeats of an activity add no events, so the
 * history does not grow.
 */
export async function streamWal(stream: WalStream): Promise<void> {
  const taskQueue = stream.host ? hostQueue(stream.host) : DATA_QUEUE
  const { receiveWal } = proxyActivities<WalStreamActivities>({
    taskQueue,
    startToCloseTimeout: '365d',
    // With the retry, a dead receiver is replaced within 30 seconds. An idle one sends a heartbeat every 20.
    heartbeatTimeout: '28s',
    retry: { initialInterval: '1s', backoffCoefficient: 1 },
    // A receiver that still runs would create the slot again.
    cancellationType: ActivityCancellationType.WAIT_CANCELLATION_COMPLETED,
  })
  const { dropWalSlot } = proxyActivities<WalStreamActivities>({
    taskQueue,
    startToCloseTimeout: '1m',
    scheduleToCloseTimeout: '1d',
    retry: { maximumInterval: '10m' },
  })

  const receiving = new CancellationScope()
  let isRemoved = false
  setHandler(defineSignal(REMOVE_STREAM_SIGNAL), () => {
    isRemoved = true
    upsertMemo({ isRemoved })
    receiving.cancel()
  })
  await receiving
    .run(() => receiveWal(stream))
    .catch((error: unknown) => {
      if (!isRemoved) throw error
    })
  await dropWalSlot(stream)
}
