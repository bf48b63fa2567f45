/** The result of a verification that has replayed the WAL between two base backups. */

/** A replay of the WAL from an earlier base backup up to a later one. All times are ISO 8601. */
export interface WalReplay {
  ok: boolean
  /** When the replay ran. */
  at: string
  /** The end of the earlier base backup. */
  since: string
  /** The duration of the restore and the replay. */
  seconds: number
  /** Set only if the WAL is proven to be damaged. No later moment can be recovered, up to the later base backup. */
  damagedAfter?: string
}
