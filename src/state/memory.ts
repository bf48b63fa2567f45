/** Caches one value per name, and calls `read` again only if the key for that name changes. */
export type Memory<T> = (name: string, key: string, read: () => Promise<T>) => Promise<T>

export function createMemory<T>(): Memory<T> {
  const known = new Map<string, { key: string; value: T }>()
  return async (name, key, read) => {
    const found = known.get(name)
    if (found?.key === key) return found.value
    const value = await read()
    known.set(name, { key, value })
    return value
  }
}
