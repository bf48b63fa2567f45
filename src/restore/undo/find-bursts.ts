/** Finds bursts: runs of transactions of one shape, as a script leaves them, that are not the routine of the application. */
import { containsGroup, mergeGroups, RunList, type TransactionGroup } from './transaction-groups.ts'

/** Applications run transactions of up to 8 rows all the time, so it takes more of them, closer together, to be a burst. */
const SMALL = { maxSizeClass: 1, minCount: 10, gapMs: 5_000 }
const LARGE = { minCount: 3, gapMs: 30_000 }
/** A loop amid routine transactions of its own shape shows only by its pace, which is `speedup` times theirs. */
const DENSE = { minCount: 20, gapMs: 100, speedup: 10 }
/**
 * A run is routine if it has `repeats` similar runs, or lasts for half of the searched time. That half counts as at
 * least `minMs` and at most `maxMs`, because an application may be idle at night.
 */
const ROUTINE = { minMs: 2_000, maxMs: 900_000, repeats: 4 }
/** A script with batches of this many rows can fill all the searched WAL, so it takes longer to be routine. */
const BATCH_JOB = { rows: 100, minMs: 3_600_000, maxMs: 4 * 3_600_000 }
/** The last batch may take longer than the others, because it searches the rest of the table in vain. */
const LAST_BATCH_MS = 5_000
/** The number of finished runs that are kept for each shape and size class. */
const KEPT_RUNS = 20

/** The transactions of a burst. The first group has most of its rows. */
export interface Burst {
  groups: TransactionGroup[]
  isRunning?: true
  hasRoutine?: true
  /** True if it may have begun before the searched WAL. */
  isPartial?: true
}

/** The searched time, in milliseconds since 1970. */
interface SearchedPeriod {
  from: number
  to: number
  isComplete: boolean
}

/** The runs of one shape and size class. Only small transactions have `dense` runs. */
interface Runs {
  plain: RunList
  dense?: RunList
}

const isSmall = ({ sizeClass }: TransactionGroup) => sizeClass <= SMALL.maxSizeClass
const getLimits = (group: TransactionGroup) => (isSmall(group) ? SMALL : LARGE)
const isLongEnough = (run: TransactionGroup) => run.count >= getLimits(run).minCount
const getDuration = ({ first, last }: TransactionGroup) => last.time - first.time
const getInterval = (run: TransactionGroup) => getDuration(run) / Math.max(1, run.count - 1)
/** Returns the time within which the next transaction of a run is due. */
const getPatience = (run: TransactionGroup) => Math.min(getLimits(run).gapMs, 3 * getInterval(run) + 100)
const byRows = (a: TransactionGroup, b: TransactionGroup) => b.rows - a.rows || b.last.time - a.last.time
const isNear = (a: TransactionGroup, b: TransactionGroup, ms: number) =>
  a.first.time - ms <= b.last.time && b.first.time - ms <= a.last.time

const isRepeated = (run: TransactionGroup, others: readonly TransactionGroup[]): boolean =>
  others.filter((other) => other !== run && other.sizeClass === run.sizeClass && other.count * 3 > run.count).length >=
  ROUTINE.repeats

function isContinuous(run: TransactionGroup, { from, to }: SearchedPeriod): boolean {
  const { minMs, maxMs } = run.rows / run.count < BATCH_JOB.rows ? ROUTINE : BATCH_JOB
  return run.count >= SMALL.minCount && getDuration(run) >= Math.max(minMs, Math.min(maxMs, (to - from) / 2))
}

/**
 * Extends a run to a burst, with the batches that are a little larger or smaller, and with its last batch.
 *
 * @param others - The other groups of its shape. Single transactions may also be part of a run among them.
 */
export function completeBurst(run: TransactionGroup, others: readonly TransactionGroup[]): Burst {
  const groups = [run]
  const patience = getPatience(run)
  const isFree = (other: TransactionGroup) => !groups.some((group) => containsGroup(group, other))
  const isInRun = (other: TransactionGroup) =>
    others.some((outer) => outer.count > 1 && other.count === 1 && containsGroup(outer, other))

  // Batches of varying size fall into neighboring size classes.
  let all = run
  const isBatch = (other: TransactionGroup) =>
    other.first.time >= all.first.time - patience &&
    other.last.time <= all.last.time + patience &&
    groups.some(({ sizeClass }) => Math.abs(sizeClass - other.sizeClass) === 1) &&
    isFree(other) &&
    !isInRun(other)
  for (let batch = others.find(isBatch); batch; batch = others.find(isBatch)) {
    groups.push(batch)
    all = mergeGroups(all, batch)
  }
  if (groups.some(({ last, sizeClass }) => last === all.last && sizeClass < run.sizeClass)) return { groups }

  // The last batch is the next smaller transaction. If it is small, it must be the only transaction of its size.
  const getDeadline = (other: TransactionGroup) => all.last.time + patience + (isSmall(other) ? 0 : LAST_BATCH_MS)
  const next = others
    .filter((other) => other.sizeClass < run.sizeClass && other.last.position > all.last.position)
    .filter((other) => other.first.time <= getDeadline(other))
    .sort((a, b) => Number(a.first.position - b.first.position))
  const isUnique = (other: TransactionGroup) =>
    others.every((peer) => peer.sizeClass !== other.sizeClass || containsGroup(other, peer))
  const last = next.find((other) => other.count === 1 && (!isSmall(other) || isUnique(other)))
  return last ? { groups: [...groups, last] } : { groups, hasRoutine: next.length > 0 || undefined }
}

/** Receives all transactions of a search in any order, and keeps a bounded number of their runs. */
export class BurstFinder {
  /** By shape, and then by size class. */
  readonly #shapes = new Map<string, Map<number, Runs>>()

  add(transaction: TransactionGroup): void {
    const classes = this.#shapes.get(transaction.shape) ?? new Map<number, Runs>()
    this.#shapes.set(transaction.shape, classes)
    let lists = classes.get(transaction.sizeClass)
    if (!lists) {
      const dense = isSmall(transaction) ? new RunList(DENSE.gapMs) : undefined
      lists = { plain: new RunList(getLimits(transaction).gapMs), dense }
      classes.set(transaction.sizeClass, lists)
    }
    lists.plain.add(transaction)
    lists.dense?.add(transaction)
  }

  /** Forgets the runs that cannot become part of a burst, given that all transactions after `time` (ms) were added. */
  prune(time: number): void {
    const isOpen = ({ first }: TransactionGroup) => first.time <= time + 2 * LARGE.gapMs
    const listLargest = ({ runs }: RunList) => runs.toSorted(byRows).slice(0, KEPT_RUNS)
    for (const classes of this.#shapes.values()) {
      const largest = [...classes.values()].flatMap(({ plain }) => listLargest(plain))
      const long = largest.filter(isLongEnough)
      for (const { plain, dense } of classes.values()) {
        plain.runs = plain.runs.filter(
          (run) =>
            isOpen(run) || largest.includes(run) || long.some((other) => isNear(run, other, getLimits(other).gapMs)),
        )
        const densest = dense ? listLargest(dense) : []
        if (dense) dense.runs = dense.runs.filter((run) => isOpen(run) || densest.includes(run))
      }
    }
  }

  /** Returns the bursts. `singles` are further single transactions, among which a last batch may be. */
  list(period: SearchedPeriod, singles: readonly TransactionGroup[]): Burst[] {
    const singlesByShape = Map.groupBy(singles, ({ shape }) => shape)
    return [...this.#shapes].flatMap(([shape, classes]) => {
      const runs = [...classes.values()].flatMap(({ plain }) => plain.runs)
      const bursts: Burst[] = []
      let free = [...runs, ...(singlesByShape.get(shape) ?? [])]
      for (const run of runs.filter(isLongEnough).sort(byRows)) {
        if (!free.includes(run)) continue
        if (isContinuous(run, period) || isRepeated(run, runs)) {
          bursts.push(...findLoops(run, classes.get(run.sizeClass)?.dense?.runs ?? []))
          continue
        }
        const burst = completeBurst(run, free)
        free = free.filter((other) => !burst.groups.some((group) => containsGroup(group, other)))
        bursts.push(burst)
      }
      return bursts.map((burst) => markOpenEnds(burst, period))
    })
  }
}

/** Returns the loops inside a routine run. */
const findLoops = (routine: TransactionGroup, dense: readonly TransactionGroup[]): Burst[] =>
  dense
    .filter((run) => run.count >= DENSE.minCount && containsGroup(routine, run) && !isRepeated(run, dense))
    .filter(
      (run) =>
        getInterval(run) * DENSE.speedup <= (getDuration(routine) - getDuration(run)) / (routine.count - run.count),
    )
    .map((run) => ({ groups: [run], hasRoutine: true }))

function markOpenEnds(burst: Burst, { from, to, isComplete }: SearchedPeriod): Burst {
  const all = burst.groups.reduce(mergeGroups)
  const hasLastBatch = burst.groups.length === 2 && burst.groups[1]?.count === 1 && burst.groups[1].last === all.last
  return {
    ...burst,
    isRunning: (!hasLastBatch && to - all.last.time <= getPatience(all)) || undefined,
    isPartial: (!isComplete && all.first.time - from <= getPatience(all)) || undefined,
  }
}

/** The longest pause between two parts of one script, and the most parts that are listed. */
const COMPANIONS = { gapMs: 1000, count: 3 }

/** Lists the bursts of other shapes that overlap or adjoin a burst. A script that commits each statement has several. */
export function listCompanions(burst: Burst, all: readonly Burst[]): Burst[] {
  const own = burst.groups.reduce(mergeGroups)
  const isNear = ({ shape, first, last }: TransactionGroup) =>
    shape !== own.shape &&
    first.time <= own.last.time + COMPANIONS.gapMs &&
    own.first.time <= last.time + COMPANIONS.gapMs
  return all.filter(({ groups }) => isNear(groups.reduce(mergeGroups))).slice(0, COMPANIONS.count)
}
