/**
 * Reads and joins the indexes of recovery points in constant memory. An index is a sorted list with one line per file
 * or object.
 */

/**
 * Yields each line of a UTF-8 stream, converted by `parse`. Unlike `node:readline`, it forwards the errors of the
 * stream.
 */
export async function* parseLines<T>(stream: AsyncIterable<Buffer>, parse: (line: string) => T): AsyncGenerator<T> {
  let rest: Buffer = Buffer.alloc(0)
  for await (const chunk of stream) {
    const bytes = rest.length > 0 ? Buffer.concat([rest, chunk]) : chunk
    let start = 0
    for (let end = bytes.indexOf('\n'); end >= 0; end = bytes.indexOf('\n', start)) {
      yield parse(bytes.toString('utf8', start, end))
      start = end + 1
    }
    rest = bytes.subarray(start)
  }
  if (rest.length > 0) yield parse(rest.toString('utf8'))
}

/** Yields the items that `isSelected` accepts. */
export async function* filterItems<T>(items: AsyncIterable<T>, isSelected: (item: T) => boolean): AsyncGenerator<T> {
  for await (const item of items) if (isSelected(item)) yield item
}

/** A row of `mergeJoin`: the key, and the item of every stream that contains it. */
export type JoinedRow<T> = { key: string } & Partial<T>

/**
 * Performs a full outer join of named streams that are sorted by key. An undefined stream counts as empty.
 *
 * @param compare - The order of the keys in all streams. Negative if the first key comes first.
 */
export async function* mergeJoin<T extends Record<string, object>>(
  streams: { [Name in keyof T]: AsyncIterable<T[Name]> | undefined },
  getKey: (item: T[keyof T]) => string,
  compare: (a: string, b: string) => number,
): AsyncGenerator<JoinedRow<T>> {
  type Cursor = { name: string; iterator: AsyncIterator<T[keyof T]> | undefined; item?: T[keyof T]; key?: string }
  const cursors = Object.entries(streams).map(
    ([name, stream]): Cursor => ({ name, iterator: stream?.[Symbol.asyncIterator]() }),
  )
  try {
    for (let consumed = cursors; ; ) {
      for (const cursor of consumed) {
        const next = await cursor.iterator?.next()
        cursor.item = next?.done ? undefined : next?.value
        cursor.key = cursor.item && getKey(cursor.item)
      }
      const keys = cursors.map(({ key }) => key).filter((key) => key !== undefined)
      const [key] = keys.sort(compare)
      if (key === undefined) return
      consumed = cursors.filter((cursor) => cursor.key === key)
      const row: Record<string, unknown> = { key }
      for (const { name, item } of consumed) row[name] = item
      yield row as JoinedRow<T>
    }
  } finally {
    for (const { iterator } of cursors) await iterator?.return?.()
  }
}
