/** A name of SQL, always quoted. */
export function identifier(name: string): string {
  return `"${name.replaceAll('"', '""')}"`
}

/** PostgreSQL cuts longer names off, silently: the end tells them apart, so the beginning is cut. */
export function within63(name: string, end: string): string {
  let beginning = name
  while (Buffer.byteLength(beginning + end) > 63) beginning = beginning.slice(0, -1)
  return beginning + end
}
