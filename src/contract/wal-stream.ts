/** The input, signal and heartbeat of the workflow that streams the WAL of a source. */

export const STREAM_WAL = 'streamWal'
/** Ends the streaming and drops its slot. A cancellation leaves the slot. */
export const REMOVE_STREAM_SIGNAL = 'remove'

/** A source that streams, its replication slot, and the host whose worker receives the WAL, if it needs a certain one. */
export interface WalStream {
  source: string
  slot: string
  host?: string
}

/** The state of a receiver, as its heartbeat carries it. */
export interface WalStreamState {
  /** When WAL was last stored, or the server last confirmed that it has none to send (ISO 8601). */
  activeAt?: string
  /** The end of the stored WAL. */
  lsn?: string
  /** The error that ended the last connection. */
  failure?: string
  slotWarning?: string
}
