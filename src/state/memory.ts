/** Caches one value per name, and calls `read` again only if the key for that name changes. */
export type KeyedCache<T> = (name: string, key: string, read: () => Promise<T>) => Promise<T>

export function createKeyedCache<T>(): KeyedCache<T> {
  const entries = new Map<string, { key: string; value: T }>()
  return async (name, key, read) => {
    const found = entries.get(name)
    if (found?.key === key) return found.value
    const value = await read()
    entries.set(name, { key, value })
    return value
  }
}
