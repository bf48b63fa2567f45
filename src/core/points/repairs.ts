/**
 * Finds the recovery points that a repair has outdated. A repair is a restore in place or a copy-back. The backups from
 * before it still contain the mistake that it corrected.
 */
import { formatShortList } from '../format.ts'
import type { Repair } from '../records/repair.ts'
import type { ForkMark, PointSummary } from '../records/schemas.ts'
import { describeVerificationFailure } from './verification-failures.ts'
import { toWarnings, type Warning } from '../warnings.ts'
import { isRegularBackup } from './ids.ts'

/**
 * Returns the repairs of one source that are in effect, newest first. A restore in place undoes the repairs since its
 * recovery point.
 */
export function listRepairs(points: readonly PointSummary[]): Repair[] {
  const recorded = points.flatMap(({ repairs = [] }) => repairs).sort((a, b) => Date.parse(b.at) - Date.parse(a.at))
  const repairs: Repair[] = []
  let undoneAfter = Number.POSITIVE_INFINITY
  for (const repair of recorded) {
    if (Date.parse(repair.at) > undoneAfter || repair.at === repairs.at(-1)?.at) continue
    repairs.push(repair)
    if (repair.replacesAfter !== undefined) undoneAfter = Date.parse(repair.replacesAfter)
  }
  return repairs
}

/**
 * Adds the repairs of `copies` to the recovery points of the same source. A repository that was unreachable has missed
 * their records.
 */
export function addRepairs<Point extends PointSummary>(
  [first, ...others]: readonly Point[],
  copies: readonly PointSummary[],
): Point[] {
  return first ? [{ ...first, repairs: [first, ...copies].flatMap(({ repairs = [] }) => repairs) }, ...others] : []
}

const isReplacedBy = ({ createdAt }: PointSummary, { replacesAfter, at }: Repair): boolean =>
  replacesAfter !== undefined &&
  Date.parse(createdAt) > Date.parse(replacesAfter) &&
  Date.parse(createdAt) < Date.parse(at)

/**
 * Returns a mark for each recovery point whose data a restore in place has replaced. `points` must belong to one
 * source.
 */
export function findReplacedPoints(points: readonly PointSummary[]): Map<PointSummary, ForkMark> {
  const regular = points.filter(isRegularBackup)
  return new Map(
    listRepairs(points).flatMap((repair) =>
      regular
        .filter((point) => isReplacedBy(point, repair))
        .map((point) => [point, { state: 'replaced', at: repair.at }] as const),
    ),
  )
}

/** Any backup from before a rewind may have events that it has removed. */
const isRewoundBy = ({ createdAt }: PointSummary, { rewoundTo, at }: Repair): boolean =>
  rewoundTo !== undefined && Date.parse(createdAt) < Date.parse(at)

const REMEMBERED_REPAIRS = 10

/**
 * Returns the repairs that a new manifest must repeat, so that a replaced recovery point keeps its mark for as long as
 * it exists, and so that a search of the WAL recognizes the last copy-backs.
 */
export function listRepairsToCarry(points: readonly PointSummary[]): Repair[] | undefined {
  const repairs = listRepairs(points).filter(
    (repair, index) =>
      (repair.xid !== undefined && index < REMEMBERED_REPAIRS) ||
      points.some((point) => isReplacedBy(point, repair) || isRewoundBy(point, repair)),
  )
  return repairs.length > 0 ? repairs : undefined
}

/**
 * Returns a warning if a recovery point lacks the last repair, and no usable backup has been taken since that repair.
 */
export function warnIfLacksRepair(
  { source, id, createdAt, fork }: PointSummary,
  points: readonly PointSummary[],
): Warning[] {
  const [repair] = listRepairs(points)
  if (
    !repair ||
    repair.restoredId === id ||
    fork?.state === 'replaced' ||
    Date.parse(createdAt) >= Date.parse(repair.at)
  )
    return []

  const hasRepair = (point: PointSummary) =>
    isRegularBackup(point) &&
    Date.parse(point.createdAt) >= Date.parse(repair.at) &&
    !describeVerificationFailure(point, points)
  if (points.some(hasRepair)) return []

  const action = repair.tables ? `the copy-back of ${formatShortList(repair.tables)}` : 'the restore in place'
  const origin = repair.from === undefined ? '' : ` from ${repair.from}`
  return toWarnings(
    'lacks-repair',
    `${id} lacks ${action}${origin} at ${repair.at}, and no usable backup has been taken since. Repeat that repair in the restored data. If the source still works: holdfast backup ${source}`,
  )
}
