import type { TreeEntry } from './entries.ts'
import { compareWalkOrder } from './names.ts'

export interface TreeEntryPair {
  /** The expected entry, from the index. */
  wanted?: TreeEntry
  /** The actual entry, from the disk. */
  there?: TreeEntry
}

/** Full outer join of two trees by path, in constant memory. Both must be in walk order. */
export async function* mergeJoinTrees(expected: AsyncIterable<TreeEntry>, actual: AsyncIterable<TreeEntry>): AsyncGenerator<TreeEntryPair> {
  const [left, right] = [expected[Symbol.asyncIterator](), actual[Symbol.asyncIterator]()]
  const next = async (from: AsyncIterator<TreeEntry>) => {
    const { done, value } = await from.next()
    return done ? undefined : (value as TreeEntry)
  }
  try {
    let [a, b] = [await next(left), await next(right)]
    while (a || b) {
      const order = a && b ? compareWalkOrder(a.path, b.path) : a ? -1 : 1
      yield { ...(order <= 0 && a && { wanted: a }), ...(order >= 0 && b && { there: b }) }
      if (order <= 0) a = await next(left)
      if (order >= 0) b = await next(right)
    }
  } finally {
    await left.return?.()
    await right.return?.()
  }
}
