/**
 * Estimates how far an activity is and how long it still needs, for the progress bar. The estimate is sent with each
 * heartbeat.
 */
import { asyncLocalStorage, type Context } from '@temporalio/activity'
import type { Progress } from '../../src/core/progress.ts'

/** The bytes that an activity has moved to or from a repository. Times are in epoch milliseconds. */
interface Transfer {
  bytes: number
  totalBytes?: number
  startedAt: number
  updatedAt: number
}

const transfers = new WeakMap<Context, Transfer>()
/** The first amount that each activity reported in its current measured phase, from which its speed is computed. */
const phases = new WeakMap<Context, { phase: string; bytes: number; at: number }>()

/** The total of a transfer is looked up only after this time, so that a small backup makes no additional request. */
const MIN_TRANSFER_MS = 2_000
/**
 * A transfer that has been idle for this long no longer describes the activity, which may read only a part of a
 * recovery point.
 */
const MAX_IDLE_MS = 15_000

/**
 * Returns a function that adds bytes to the transfer of the current activity. Outside an activity, the function does
 * nothing.
 *
 * @param estimateTotal - Returns the expected size in bytes, if it is known. Called at most once.
 */
export function measureTransfer(estimateTotal: () => Promise<number | undefined>): (bytes: number) => void {
  const activity = asyncLocalStorage.getStore()
  const transfer: Transfer = { bytes: 0, startedAt: Date.now(), updatedAt: 0 }
  let isEstimated = false
  const estimate = async () => {
    // Progress is optional, so an error must not fail the activity.
    transfer.totalBytes = await estimateTotal().catch(() => undefined)
  }
  return (bytes) => {
    if (!activity) return
    transfers.set(activity, transfer)
    transfer.bytes += bytes
    transfer.updatedAt = Date.now()
    if (isEstimated || transfer.updatedAt - transfer.startedAt < MIN_TRANSFER_MS) return
    isEstimated = true
    void estimate()
  }
}

/** Records the start of a phase in which the driver reports both its amount and its total. */
export function notePhase(activity: Context, { phase, bytes, totalBytes }: Progress): void {
  if (bytes !== undefined && totalBytes && phases.get(activity)?.phase !== phase)
    phases.set(activity, { phase, bytes, at: Date.now() })
}

/** Returns the amount, the total and the remaining seconds, from the driver's own report or else from the transfer. */
export function estimateCompletion(activity: Context, progress: Progress | undefined) {
  const { bytes, totalBytes } = progress ?? {}
  const first = phases.get(activity)
  if (first && bytes !== undefined && totalBytes) return extrapolate(bytes, totalBytes, first)
  const transfer = transfers.get(activity)
  if (!transfer?.totalBytes || transfer.bytes >= transfer.totalBytes || Date.now() - transfer.updatedAt > MAX_IDLE_MS)
    return undefined
  return extrapolate(transfer.bytes, transfer.totalBytes, { bytes: 0, at: transfer.startedAt })
}

function extrapolate(bytes: number, totalBytes: number, first: { bytes: number; at: number }) {
  // The total is an estimate. Once it is exceeded, it says nothing about the remaining work.
  if (bytes > totalBytes) return { bytes, totalBytes: undefined }
  const measured = bytes - first.bytes
  if (measured < totalBytes / 100) return { bytes, totalBytes }
  return {
    bytes,
    totalBytes,
    secondsLeft: Math.ceil((((Date.now() - first.at) / 1000) * (totalBytes - bytes)) / measured),
  }
}
