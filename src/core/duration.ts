/** Parses and formats durations, sizes and times, for the configuration and for display. */
import { HoldfastError } from './errors.ts'

const SECONDS_PER_UNIT: Record<string, number> = { s: 1, m: 60, h: 3600, d: 86_400 }

/**
 * Converts a duration such as `15m` to seconds. The units are `s`, `m`, `h` and `d`.
 *
 * @throws CONFIG_INVALID if the text is not a duration.
 */
export function parseDurationSeconds(duration: string): number {
  const found = /^(\d+)([smhd])$/.exec(duration)
  if (!found)
    throw new HoldfastError('CONFIG_INVALID', `"${duration}" is not a duration: write a number and s, m, h or d, like 15m`, {
      object: duration,
    })
  return Number(found[1]) * (SECONDS_PER_UNIT[found[2] ?? ''] ?? 1)
}

// Powers of 1024, as in PostgreSQL, so that `16MB` is the size of a WAL segment.
const BYTES_PER_UNIT: Record<string, number> = { B: 1, kB: 1024, MB: 1024 ** 2, GB: 1024 ** 3, TB: 1024 ** 4 }

/**
 * Converts a size such as `16MB` to bytes, in powers of 1024.
 *
 * @throws CONFIG_INVALID if the text is not a size.
 */
export function parseSizeBytes(size: string): number {
  const found = /^(\d+)(B|kB|MB|GB|TB)$/.exec(size)
  if (!found)
    throw new HoldfastError('CONFIG_INVALID', `"${size}" is not a size: write a number and B, kB, MB, GB or TB, like 16MB`, {
      object: size,
    })
  return Number(found[1]) * (BYTES_PER_UNIT[found[2] ?? ''] ?? 1)
}

/** Formats bytes in the units of the configuration (powers of 1024) with at most one decimal: 16,777,216 becomes `16MB`. */
export function formatConfigSize(bytes: number): string {
  const [unit, size] = Object.entries(BYTES_PER_UNIT).findLast(([, size]) => bytes >= size) ?? ['B', 1]
  return `${Number((bytes / size).toFixed(1))}${unit}`
}
