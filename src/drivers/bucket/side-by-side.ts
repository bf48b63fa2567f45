import { compareKeys } from './entries.ts'

interface Keyed {
  key: string
}
export type JoinedRow<T extends Record<string, Keyed>> = Keyed & Partial<T>

/** Full outer join of streams that are sorted by key, in constant memory. Each row has the item of every stream that contains its key. */
export async function* mergeJoin<T extends Record<string, Keyed>>(
  streams: { [K in keyof T]: AsyncGenerator<T[K]> },
): AsyncGenerator<JoinedRow<T>> {
  const heads = new Map<keyof T, Keyed>()
  const advance = async (name: keyof T) => {
    const { done, value } = await streams[name].next()
    if (done) heads.delete(name)
    else heads.set(name, value)
  }
  try {
    for (const name of Object.keys(streams)) await advance(name)
    while (heads.size > 0) {
      const key = [...heads.values()].map((head) => head.key).reduce((first, other) => (compareKeys(other, first) < 0 ? other : first))
      const matching = [...heads].filter(([, head]) => head.key === key)
      yield { ...Object.fromEntries(matching), key } as JoinedRow<T>
      for (const [name] of matching) await advance(name)
    }
  } finally {
    for (const stream of Object.values(streams)) await stream.return(undefined)
  }
}
