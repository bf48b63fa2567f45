/** The problems that a worker finds on the live server of a physical source, between two backups. */

export interface ServerProblem {
  /**
   * - `backup`: the next base backup will fail.
   * - `replay`: new WAL cannot be replayed until the administrator acts.
   * - `baseOutdated`: new WAL cannot be replayed from the newest base backup. Another base backup fixes that.
   * - `slot`: a replication slot of Holdfast keeps WAL that no receiver reads.
   * - `lag`: the WAL is streamed, but more slowly than the server writes it.
   */
  kind: 'backup' | 'replay' | 'baseOutdated' | 'slot' | 'lag'
  /** The name of the check. A preflight check of the same rule has the same name. */
  name: string
  /** The observed state. */
  detail: string
  /** How to fix it. */
  next: string
}
