/** Reads from the WAL which pages some transactions changed, and which row version replaced which. */
import { createReadStream } from 'node:fs'
import { appendFile, writeFile } from 'node:fs/promises'
import type { DriverContext } from '../../core/progress.ts'
import { parseLsn, segmentNumberAt } from '../../core/wal/lsns.ts'
import type { WalRecordReader } from '../../driver-kit/capabilities.ts'
import { parseChange, parsePages, parseRecord, parseRowAddresses } from '../../postgres/replication/waldump.ts'
import { readRange, splitIntoRanges } from './find-candidates.ts'
import type { WalTransaction } from './read-transactions.ts'
import { splitLines } from './row-spool.ts'

/** The changed pages of one file. */
export class ChangedPages {
  readonly tablespace: number
  /** True if a row was updated. */
  hasUpdates = false
  #ranges: [first: number, last: number][] = []
  #mergedLength = 0

  constructor(tablespace: number) {
    this.tablespace = tablespace
  }

  add(page: number): void {
    // An update alternates between the pages of the old and the new version.
    if (this.#ranges.slice(-2).some(([first, last]) => first <= page && page <= last)) return
    if (this.#ranges.push([page, page]) > 2 * this.#mergedLength + 1000) this.listRanges()
  }

  /** Returns ascending ranges that do not overlap. */
  listRanges(): readonly [first: number, last: number][] {
    const merged: [number, number][] = []
    for (const range of this.#ranges.sort(([a], [b]) => a - b)) {
      const previous = merged.at(-1)
      if (previous && range[0] <= previous[1] + 1) previous[1] = Math.max(previous[1], range[1])
      else merged.push(range)
    }
    this.#ranges = merged
    this.#mergedLength = merged.length
    return merged
  }
}

/** One transaction of a mistake. `number` is its position in commit order, from 1. */
export interface Step {
  number: number
  transaction: WalTransaction
  /** By file node. Includes the files of catalogs and TOAST tables. */
  pages: Map<number, ChangedPages>
}

interface StepQuery {
  reader: WalRecordReader
  database: number
  transactions: readonly WalTransaction[]
  /** The file that receives the input of {@link writeLinks}. */
  addressesPath: string
}

/** Reads the heap records of the transactions and their committed subtransactions. */
export async function readSteps({ signal, onProgress }: DriverContext, query: StepQuery): Promise<Step[]> {
  const { reader, database, transactions, addressesPath } = query
  const steps = transactions.map((transaction, index): Step => ({ number: index + 1, transaction, pages: new Map() }))
  const byXid = new Map<number, Step>()
  for (const step of steps) for (const xid of [step.transaction.xid, ...step.transaction.subxids]) byXid.set(xid, step)

  const withMoves = new Set<Step>()
  const describeLine = (line: string): string => {
    const record = parseRecord(line)
    const step = record && byXid.get(record.xid)
    const change = step && parseChange(record)
    if (!step || change?.database !== database) return ''

    const { tablespace, pages } = parsePages(record)
    const changed = step.pages.get(change.file) ?? new ChangedPages(tablespace)
    step.pages.set(change.file, changed)
    for (const page of pages) changed.add(page)

    // A move to another partition is a deletion and a later insertion, so the records after it are needed too.
    const isUpdate = change.changes.updates > 0
    changed.hasUpdates ||= isUpdate
    if (record.manager !== 'Heap' || !(isUpdate || withMoves.has(step))) return ''
    const { ended = '', created = '' } = parseRowAddresses(record)
    if (isUpdate && !created) withMoves.add(step)
    return `${step.number}\t${change.file}\t${isUpdate ? 'update' : ''}\t${ended}\t${created}\n`
  }

  const ranges = listRanges(reader, transactions)
  await writeFile(addressesPath, '', { mode: 0o600 })
  for (const [index, segments] of ranges.entries()) {
    signal.throwIfAborted()
    onProgress({ phase: 'find the changed pages in the WAL', parts: index })
    await readRange(reader, { ...segments, next: ranges[index + 1] }, ['Heap', 'Heap2'], async (lines) => {
      const text = lines.map(describeLine).join('')
      if (text) await appendFile(addressesPath, text)
    })
  }
  return steps
}

/** Lists the ranges of segments in which one of the transactions was open, oldest first. */
function listRanges({ segmentBytes }: WalRecordReader, transactions: readonly WalTransaction[]) {
  const spans = transactions.map(({ firstSegment, lsn }) => ({
    first: firstSegment,
    last: segmentNumberAt(parseLsn(lsn), segmentBytes),
  }))
  const first = spans.reduce((lowest, span) => Math.min(lowest, span.first), Number.POSITIVE_INFINITY)
  return [...splitIntoRanges({ first, last: spans.at(-1)?.last ?? 0, segmentBytes })]
    .filter((range) => spans.some((span) => span.first <= range.last && range.first <= span.last))
    .reverse()
}

/** The table whose file a step has changed, and the path of the file with its links. */
export type LinkTarget = { oid: number; path: string }

/** Appends the updates in the file of {@link readSteps} to the files of their tables, as `LINK_COLUMNS`. */
export async function writeLinks(
  addressesPath: string,
  findTarget: (step: number, file: number) => LinkTarget | undefined,
): Promise<void> {
  /** The start of the link of a row that has left its partition, by step and table. */
  const moves = new Map<string, string>()
  for await (const lines of splitLines(createReadStream(addressesPath))) {
    const output = new Map<string, string>()
    for (const line of lines) {
      const [step, file, isUpdate, ended, created] = line.split('\t')
      const target = findTarget(Number(step), Number(file))
      if (!target) continue

      const { oid, path } = target
      const key = `${step} ${path}`
      const start = ended ? isUpdate && `${step}\t${oid}\t${ended}` : moves.get(key)
      moves.delete(key)
      if (start && created) output.set(path, `${output.get(path) ?? ''}${start}\t${oid}\t${created}\n`)
      else if (start) moves.set(key, start)
    }
    for (const [path, text] of output) await appendFile(path, text)
  }
}
