/** The input, signal and heartbeat of the workflow that streams the WAL of a source. */
import type { OutageCause } from '../core/outage-causes.ts'
import type { ServerProblem } from './server-problems.ts'

export const STREAM_WAL = 'streamWal'
/** Ends the streaming and drops its slot. A cancellation leaves the slot. */
export const REMOVE_STREAM_SIGNAL = 'remove'

/** The `application_name` of a receiver. While it streams, a space and the name of its slot follow. */
export const WAL_RECEIVER_NAME = 'holdfast WAL receiver'

/** A source that streams, its replication slot, and the host whose worker receives the WAL, if it needs a certain one. */
export interface WalStream {
  source: string
  slot: string
  host?: string
}

/** The end of the streamed WAL in an archive. From the segment `firstWal` up to `lsn`, the archive has no gap. */
export interface StreamedPosition {
  systemId: string
  timeline: number
  lsn: string
  firstWal: string
  /** The archive has all WAL that the server had at this time (ISO 8601). Absent until the receiver has caught up. */
  completeAt?: string
  /** The time of the last stored commit (ISO 8601), if this connection has stored one. */
  lastCommitAt?: string
}

/** The state of a receiver, as its heartbeat carries it. */
export interface WalStreamState {
  /** When new WAL was last stored, or the server last confirmed that it has none to send (ISO 8601). */
  activeAt?: string
  /** When a large transfer was last seen to be slow, but not yet overdue (ISO 8601). */
  slowAt?: string
  position?: StreamedPosition
  /** The error that ended the last connection. */
  failure?: string
  /** Set if the server or the repository has caused `failure`. */
  outageCause?: OutageCause
  slotWarning?: string
  /** The last answer of the server. */
  serverProblems?: ServerProblem[]
}
