/** Parses a size such as `100MB` or `1.5GB` into bytes (decimal units). Returns undefined for any other format. */
export function parseBenchSize(text: string): number | undefined {
  const found = /^(\d+(?:\.\d+)?)\s*(MB|GB)$/i.exec(text)
  return found ? Math.round(Number(found[1]) * (found[2]?.toUpperCase() === 'GB' ? 1e9 : 1e6)) : undefined
}
