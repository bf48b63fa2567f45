/** Progress reporting and cancellation for long operations. */

/** A progress report for the operator. */
export interface Progress {
  phase: string
  bytes?: number
  parts?: number
  totalBytes?: number
  /** Descriptions of the other runs that this operation is waiting for. */
  behind?: string[]
}

/** Cancellation and progress reporting for one driver operation. */
export interface DriverContext {
  /**
   * The signal that is aborted if the run is cancelled or stalls, or the worker stops. The driver must then stop all
   * its work before it rejects.
   */
  signal: AbortSignal
  /**
   * Reports progress to the operator. A new phase or a changed amount also resets the stall timeout; see
   * src/util/concurrency/watchdog.ts.
   */
  onProgress(progress: Progress): void
  /**
   * Throws CANCELLED if Temporal has given up on this activity attempt. Call this method right before a step that must
   * not run twice.
   */
  requireCurrent?(): Promise<void>
}

/** Creates a context that ignores progress. Without `signal`, it is never cancelled. */
export const createSilentContext = (signal = new AbortController().signal): DriverContext => ({
  signal,
  onProgress: () => {},
})
