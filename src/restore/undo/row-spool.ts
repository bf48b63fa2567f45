/**
 * Keeps and compares readings of a table, with bounded memory. A line is an address, a tab, and an array of fields, in
 * the text format of COPY. Strings have the encoding `latin1`, which preserves all bytes.
 */
import { createReadStream } from 'node:fs'
import { rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { generateTempName } from '../../postgres/restore/restore-sessions.ts'

/** Lines come in batches, because awaiting each line costs more than processing it. */
export type Lines = AsyncIterable<string[]>

const MAX_BUFFERED_BYTES = 256 * 1024

/** Splits a stream into lines without their line feeds. Yields no empty batch. */
export async function* splitLines(chunks: AsyncIterable<Buffer>): AsyncGenerator<string[]> {
  let rest = ''
  for await (const chunk of chunks) {
    const lines = chunk.toString('latin1').split('\n')
    lines[0] = rest + lines[0]
    rest = lines.pop() ?? ''
    if (lines.length > 0) yield lines
  }
}

/** Appends lines to a file in large writes. */
export class LineWriter {
  readonly path: string
  protected buffered: string[] = []
  protected hasFile = false
  #bytes = 0

  constructor(path: string) {
    this.path = path
  }

  add(line: string): void {
    this.buffered.push(line)
    this.#bytes += line.length + 1
  }

  async flushIfFull(): Promise<void> {
    if (this.#bytes > MAX_BUFFERED_BYTES) await this.flush()
  }

  /** The first call creates or empties the file, even without lines. */
  async flush(): Promise<void> {
    const text = this.buffered.length > 0 ? `${this.buffered.splice(0).join('\n')}\n` : ''
    await writeFile(this.path, text, { encoding: 'latin1', mode: 0o600, flag: this.hasFile ? 'a' : 'w' })
    this.#bytes = 0
    this.hasFile = true
  }
}

/** One reading. It gets a file only if it is large. */
export class RowSpool extends LineWriter {
  static async fill(dir: string, source: Lines): Promise<RowSpool> {
    const spool = new RowSpool(join(dir, generateTempName()))
    for await (const lines of source) {
      for (const line of lines) spool.add(line)
      await spool.flushIfFull()
    }
    return spool
  }

  async *read(): AsyncGenerator<string[]> {
    if (this.hasFile) yield* splitLines(createReadStream(this.path))
    if (this.buffered.length > 0) yield this.buffered
  }

  async remove(): Promise<void> {
    if (this.hasFile) await rm(this.path)
  }
}

/** Receives the lines that are only in one of two readings. */
export interface DifferenceSink {
  add(isAdded: boolean, line: string): void
  flushIfFull(): Promise<void>
}

/** A position in a reading. `line` is undefined at the end of a batch, and after `fill` only at the end of all. */
class Cursor {
  readonly #batches: AsyncIterator<string[]>
  #lines: string[] = []
  #index = 0
  isDone = false

  constructor(spool: RowSpool | undefined) {
    this.#batches = (spool ?? new RowSpool('')).read()
  }

  get line(): string | undefined {
    return this.#lines[this.#index]
  }

  get needsFill(): boolean {
    return !this.isDone && this.line === undefined
  }

  take(): string {
    return this.#lines[this.#index++] as string
  }

  async fill(): Promise<void> {
    if (!this.needsFill) return
    const { done = false, value } = await this.#batches.next()
    this.isDone = done
    this.#lines = value ?? []
    this.#index = 0
  }
}

/** Calls `compare` until it has taken all lines of both readings. */
async function consume(
  spools: readonly [RowSpool | undefined, RowSpool | undefined],
  sink: DifferenceSink,
  compare: (before: Cursor, after: Cursor) => void,
): Promise<void> {
  const [before, after] = [new Cursor(spools[0]), new Cursor(spools[1])]
  for (;;) {
    await before.fill()
    await after.fill()
    if (before.isDone && after.isDone) return
    while (!before.needsFill && !after.needsFill) compare(before, after)
    await sink.flushIfFull()
  }
}

/** Converts the address `(page,item)` at the start of a line into a number with the same order. */
const toPosition = (line: string | undefined): number =>
  line === undefined
    ? Number.POSITIVE_INFINITY
    : Number.parseInt(line.slice(1, 12), 10) * 2 ** 16 + Number.parseInt(line.slice(line.indexOf(',') + 1), 10)

type Comparison = (before: RowSpool | undefined, after: RowSpool | undefined, sink: DifferenceSink) => Promise<void>

/** Passes on the lines whose address is in only one reading. Both readings must be in the order of their addresses. */
export const compareByAddress: Comparison = (first, second, sink) =>
  consume([first, second], sink, (before, after) => {
    const order = toPosition(before.line) - toPosition(after.line)
    if (order < 0) sink.add(false, before.take())
    else if (order > 0) sink.add(true, after.take())
    else for (const cursor of [before, after]) cursor.take()
  })

const MAX_UNMATCHED_BYTES = 8 * 1024 ** 2

/** Leaves out pairs of equal lines. If the readings differ in many lines, some such pairs remain. */
export const compareByValue: Comparison = async (first, second, sink) => {
  /** The number of times that each line was read after the commit, minus the number before it. */
  const unmatched = new Map<string, number>()
  let bytes = 0
  const passOn = () => {
    for (const [line, count] of unmatched) for (let left = Math.abs(count); left > 0; left--) sink.add(count > 0, line)
    unmatched.clear()
    bytes = 0
  }
  const count = (line: string, change: number) => {
    const sum = (unmatched.get(line) ?? 0) + change
    const isMatch = Math.sign(sum) !== change
    bytes += isMatch ? -line.length : line.length
    if (sum === 0) unmatched.delete(line)
    else unmatched.set(line, sum)
  }

  await consume([first, second], sink, (before, after) => {
    if (!before.isDone) count(before.take(), -1)
    if (!after.isDone) count(after.take(), 1)
    if (bytes > MAX_UNMATCHED_BYTES) passOn()
  })
  passOn()
}

/** Passes on all lines of both readings. */
export const listBoth: Comparison = (first, second, sink) =>
  consume([first, second], sink, (before, after) => sink.add(before.isDone, (before.isDone ? after : before).take()))
