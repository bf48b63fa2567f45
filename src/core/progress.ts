/** Progress reporting and cancellation for long operations. */

/** A progress report for the operator. */
export interface Progress {
  phase: string
  bytes?: number
  parts?: number
  totalBytes?: number
  /** The runs that this run is waiting for. */
  behind?: string[]
}

/** Cancellation and progress reporting for one driver operation. */
export interface DriverContext {
  /** Aborted if the run is cancelled or stalls, or the worker stops. The driver must stop everything it started before it rejects. */
  signal: AbortSignal
  /** Shown to the operator. A new phase or a changed amount also resets the progress watchdog; see src/process/watchdog.ts. */
  onProgress(progress: Progress): void
  /** Throws CANCELLED if this attempt is stale. Call it right before a step that must not run twice. */
  requireCurrent?(): Promise<void>
}

/** Creates a context that ignores progress. Without `signal`, it is never cancelled. */
export const createSilentContext = (signal = new AbortController().signal): DriverContext => ({ signal, onProgress: () => {} })
