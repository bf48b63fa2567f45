/** The oracle of the worst day: what the clients have committed, and when. It uses none of Holdfast's code. */

/** A change of one database. It happened between `from` and `to`, which are epoch milliseconds. */
export interface Change {
  database: string
  from: number
  to: number
  /** The end of the server's WAL afterwards. */
  lsn: bigint
  /** All rows afterwards. Undefined if the database was dropped. */
  ids: number[] | undefined
}

/** The rows of each database that exists. */
export type Contents = Map<string, number[]>

/** A timeline that a failover has left: its whole history, and the time of its first discarded change. */
export interface LostHistory {
  timeline: number
  changes: Change[]
  from: number
  to: number
}

/** Returns the contents after all changes up to `time`. */
export function readContents(changes: readonly Change[], time = Number.POSITIVE_INFINITY): Contents {
  const contents: Contents = new Map()
  for (const { database, ids } of changes.filter(({ to }) => to <= time))
    if (ids) contents.set(database, ids)
    else contents.delete(database)
  return contents
}

/** Formats the rows of a database for a message, or for a comparison. */
export const formatIds = (ids: readonly number[] | undefined): string => (ids ? `[${ids.join()}]` : 'nothing')

/** Returns true if the database may have had these rows at some moment between `from` and `to`. */
export function hadRows(
  changes: readonly Change[],
  database: string,
  ids: readonly number[] | undefined,
  { from, to }: { from: number; to: number },
): boolean {
  const later = changes.filter((change) => change.database === database && change.to > from && change.from <= to)
  // The first change describes the database since before the first backups.
  const before = readContents(changes, Math.max(from, changes[0]?.to ?? 0)).get(database)
  const states = [before, ...later.map((change) => change.ids)]
  return states.some((state) => formatIds(state) === formatIds(ids))
}
