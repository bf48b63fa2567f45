/** The result of a verification that has replayed archived WAL, and the rules for when such a result counts. */
import { formatDuration } from '../format.ts'

/**
 * A replay of the WAL from an earlier base backup up to a later one. With `until`, the replay has continued after the
 * backup that it is recorded on, and may also have started from it. All times are ISO 8601.
 */
export interface WalReplay {
  ok: boolean
  /** When the replay ran. */
  at: string
  /** The end of the base backup from which the replay started. */
  since: string
  /**
   * Set if the target was the end of the archive: the last replayed commit, or `since` if there was none. After a
   * failure, it is the end of the WAL that was to be replayed.
   */
  until?: string
  /** The duration of the restore and the replay. */
  seconds: number
  /** Set only if the WAL is proven to be damaged. No later moment can be recovered, up to the next base backup. */
  damagedAfter?: string
  /** The reason for a failure. */
  problem?: string
}

/** Returns the replays that ended at the backup that they are recorded on. The others ran to the end of the archive. */
export const selectReplaysToBackup = (replays: readonly WalReplay[]): WalReplay[] =>
  replays.filter(({ until }) => until === undefined)

/**
 * Reduces the replays of one base backup, oldest first, to the last one. If the WAL before and after the backup has
 * passed, the result covers both. Proven damage stays until a replay of the same WAL passes.
 */
export function combineWalReplays(replays: readonly WalReplay[]): WalReplay | undefined {
  const last = replays.at(-1)
  if (!last) return undefined
  const sides = [selectReplaysToBackup(replays), replays.filter(({ until }) => until !== undefined)]
  const [before, after] = sides.map((side) => side.at(-1))
  const [damagedAfter] = sides.flatMap((side) => side.findLast((one) => one.ok || one.damagedAfter)?.damagedAfter ?? [])
  return {
    ...last,
    ...(before?.ok && after?.ok && { since: before.since, until: after.until }),
    ...(damagedAfter && { damagedAfter }),
  }
}

/** A failed replay, with the ID of the base backup that it is recorded on. */
export type FailedWalReplay = WalReplay & { id: string }

/**
 * Returns the newest failed replay among the recovery points of one source that still counts. A later successful replay
 * clears a failure, unless it belongs to an older backup.
 */
export function findFailedWalReplay(
  points: readonly { id: string; createdAt: string; walReplay?: WalReplay }[],
): FailedWalReplay | undefined {
  const replays = points
    .flatMap(({ id, createdAt, walReplay }) => (walReplay ? { id, createdAt, walReplay } : []))
    .sort((a, b) => Date.parse(a.walReplay.at) - Date.parse(b.walReplay.at))
  const failed = replays.findLast(
    ({ createdAt, walReplay }, index) =>
      !walReplay.ok &&
      !replays.slice(index).some((later) => later.walReplay.ok && Date.parse(later.createdAt) >= Date.parse(createdAt)),
  )
  return failed && { ...failed.walReplay, id: failed.id }
}

/** Describes a replay in one line. */
export function formatWalReplay({ ok, since, until = 'this backup', seconds, problem }: WalReplay): string {
  const range = `the WAL from ${since} to ${until}`
  return ok ? `${range} was replayed in ${formatDuration(seconds)}` : `the replay of ${range} FAILED: ${problem}`
}

/** Says what to do after a failed replay. */
export const formatReplayAdvice = (source: string): string =>
  `if the cause is fixed, or the WAL was stored again: holdfast verify ${source}. Otherwise take a base backup, which does not need that WAL: holdfast backup ${source} --kind full --verify full`
