/** JSON that preserves the 64-bit integers in Qdrant's ids and payloads, which JavaScript numbers would round. */

// Node 22 and later support `JSON.rawJSON` and the reviver's `context`, but the type definitions do not yet.
const { rawJSON } = JSON as unknown as { rawJSON(text: string): unknown }

export function parseJson(text: string): unknown {
  return JSON.parse(text, (_key, value: unknown, context?: { source?: string }) =>
    typeof value === 'number' &&
    Number.isInteger(value) &&
    !Number.isSafeInteger(value) &&
    /^-?\d+$/.test(context?.source ?? '')
      ? BigInt(context?.source ?? '')
      : value,
  )
}

export function printJson(value: unknown): string {
  return JSON.stringify(value, (_key, part: unknown) => (typeof part === 'bigint' ? rawJSON(String(part)) : part))
}

/** Like Qdrant 1.19.0 at each write and copy of a payload, changes the last digit of small doubles. */
export function reparse<T>(payload: T): T {
  const drift = (value: unknown): unknown => {
    if (typeof value === 'number') return Math.abs(value) < 1e-22 ? value * (1 + Number.EPSILON) : value
    if (typeof value !== 'object' || value === null) return value
    return Array.isArray(value)
      ? value.map(drift)
      : Object.fromEntries(Object.entries(value).map(([key, item]) => [key, drift(item)]))
  }
  return drift(payload) as T
}
