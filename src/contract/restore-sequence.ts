/**
 * The order of the steps of every restore. The workflows provide the steps as activities. `restore --offline` and
 * `recover` provide them as direct calls, because they must work without Temporal.
 */
import type { ServerDestination } from './instances.ts'

/**
 * A destination in a running system. The data is staged next to the existing data, and a commit step puts it in place.
 */
export type LiveDestination =
  /** The source's own data. `server` is set if the restore reaches it through a login other than the source's. */
  | { kind: 'in-place'; server?: ServerDestination }
  /** A copy on a PostgreSQL server. The source and its applications are left alone. */
  | { kind: 'server'; server: ServerDestination }

/** Where a restore puts the data. A new instance and a folder replace nothing, so their staged data is the result. */
export type RestoreDestination = LiveDestination | { kind: 'new-instance' } | { kind: 'folder'; path: string }

/** Returns true if the restore writes to a running system, and so needs a confirmation and a commit step. */
export const isLiveDestination = (destination: RestoreDestination): destination is LiveDestination =>
  destination.kind === 'in-place' || destination.kind === 'server'

/**
 * Returns the destination for a database on a server: a restore in place if it is the source's own database, and
 * otherwise a copy.
 */
export const toServerDestination = (server: ServerDestination): LiveDestination => ({
  kind: server.isSource ? 'in-place' : 'server',
  server,
})

/**
 * The steps of one restore. `Point` locates the recovery point, and `Staged` and `Committed` are the results of those
 * steps.
 */
export interface RestoreSteps<Point, Staged, Committed> {
  /** Selects the recovery point and the repository to read it from. */
  select(): Promise<Point>
  /** Checks the request and the confirmation, without changing the destination. May move on to another repository. */
  check?(point: Point): Promise<Point>
  /** Stops the applications of the source, and backs up its live data. */
  protectSource?(point: Point): Promise<void>
  /** Writes the data to a place that no application uses yet. */
  stage(point: Point): Promise<Staged>
  /** Puts the staged data in place. Required for a live destination. */
  commit?(point: Point, staged: Staged): Promise<Committed>
  /**
   * Removes the staged data, and undoes an unfinished commit. Must be harmless if `stage` never ran, or if the commit
   * has finished.
   */
  rollBack(point: Point): Promise<unknown>
  /** Starts the applications of the source again, and checks the result. */
  resumeSource?(point: Point): Promise<void>
  /** Runs `body`, and `undo` if it fails. May then run `body` again. */
  withRollback<T>(undo: () => Promise<unknown>, body: () => Promise<T>): Promise<T>
}

/**
 * Runs a restore.
 *
 * @returns The recovery point and the results of the steps. `committed` is set only for a live destination.
 * @throws The error of the first step that fails.
 */
export async function runRestoreSequence<Point, Staged, Committed>(
  destination: RestoreDestination,
  steps: RestoreSteps<Point, Staged, Committed>,
): Promise<{ point: Point; staged: Staged; committed?: Committed }> {
  // All checks that can refuse the restore come first, while the applications still run.
  const selected = await steps.select()
  const point = (await steps.check?.(selected)) ?? selected

  // Only a restore in place affects the source.
  const replacesSource = destination.kind === 'in-place'
  if (replacesSource) await steps.protectSource?.(point)

  // The rollback also covers the commit, which can fail part-way.
  const load = async () => {
    const staged = await steps.stage(point)
    const committed = isLiveDestination(destination) ? await steps.commit?.(point, staged) : undefined
    return { point, staged, committed }
  }
  const result = await steps.withRollback(() => steps.rollBack(point), load)

  if (replacesSource) await steps.resumeSource?.(point)
  return result
}
