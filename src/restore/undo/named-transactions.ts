/** Selects the transactions that the values of `--undo` name. Performs no I/O. */
import { parseUndoValue, type UndoValue } from '../../contract/undo-values.ts'
import { errors } from '../../core/errors.ts'
import { xidPrecedes } from '../../postgres/replication/wal-files.ts'
import { completeBurst } from './find-bursts.ts'
import type { TransactionReader, WalTransaction } from './read-transactions.ts'
import { containsGroup, mergeGroups, type TransactionGroup } from './transaction-groups.ts'

/** The transactions of one value. */
export interface NamedSelection {
  text: string
  /** One entry if the value is unambiguous, none if it matches nothing, and otherwise one for each shape. */
  choices: TransactionGroup[][]
  /** The other transactions in the range, the largest first. */
  leftOut: TransactionGroup[]
}

function matches({ kind, from, to }: UndoValue, { xid, subxids, at }: WalTransaction): boolean {
  if (kind === 'id') return xid === from || subxids.includes(from)
  return kind === 'ids'
    ? !xidPrecedes(xid, from) && !xidPrecedes(to, xid)
    : Date.parse(at) >= from && Date.parse(at) <= to
}

/** Collects the transactions of one value of `--undo` during a search. */
export class NamedTransactions {
  readonly text: string
  readonly #value: UndoValue
  /** By shape and size class. */
  readonly #groups = new Map<string, TransactionGroup>()
  /** The transactions whose IDs are the ends of a range. */
  readonly #ends = new Map<number, TransactionGroup>()

  /** @throws INPUT_INVALID if the value is neither an ID nor a range. */
  constructor(text: string) {
    const value = parseUndoValue(text)
    if (!value) throw errors.inputInvalid(`"${text}" is neither a transaction nor a range`, { object: '--undo' })
    this.text = text
    this.#value = value
  }

  add(group: TransactionGroup): void {
    const { kind, from, to } = this.#value
    if (!matches(this.#value, group.first.transaction)) return
    const key = `${group.sizeClass} ${group.shape}`
    const known = this.#groups.get(key)
    this.#groups.set(key, known ? mergeGroups(known, group) : group)
    if (kind === 'ids' && (group.lowestXid === from || group.lowestXid === to)) this.#ends.set(group.lowestXid, group)
  }

  /** Returns true if earlier WAL cannot add anything. */
  isComplete({
    pending,
    nextXid,
    oldestCommit,
  }: Pick<TransactionReader, 'pending' | 'nextXid' | 'oldestCommit'>): boolean {
    const { kind, from } = this.#value
    if (kind === 'id' && this.#groups.size > 0) return true
    const isPassed =
      kind === 'times' ? Date.parse(oldestCommit ?? '') < from : nextXid !== undefined && !xidPrecedes(from, nextXid)
    return isPassed && !pending.some((transaction) => matches(this.#value, transaction))
  }

  /** Returns the selection. Unless its ends decide, a range takes only transactions that changed the searched tables. */
  select(): NamedSelection {
    const { text } = this
    const groups = [...this.#groups.values()].sort((a, b) => b.rows - a.rows)
    if (this.#value.kind === 'id') return { text, choices: groups.map((group) => [group]), leftOut: [] }

    const listOthers = (chosen: TransactionGroup[]) =>
      groups.filter((group) => group.tables.size > 0 && !chosen.some((own) => containsGroup(own, group)))

    // Other work runs between the transactions of a script, so the ends of its range say which shape is meant.
    const [first, last] = [this.#ends.get(this.#value.from), this.#ends.get(this.#value.to)]
    const batches = first && groups.find((group) => containsGroup(group, first))
    if (batches && last?.shape === batches.shape) {
      const chosen = containsGroup(batches, last) ? [batches] : [batches, last]
      return { text, choices: [chosen], leftOut: listOthers(chosen) }
    }

    const choices: TransactionGroup[][] = []
    let free = groups.filter(({ searched }) => searched.table !== undefined)
    for (let [run] = free; run; [run] = free) {
      const { shape } = run
      const choice = completeBurst(
        run,
        free.filter((group) => group.shape === shape),
      ).groups
      free = free.filter((group) => !choice.includes(group))
      choices.push(choice)
    }
    return { text, choices, leftOut: listOthers(choices.flat()) }
  }
}
