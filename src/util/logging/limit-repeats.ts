/** Limits repeated warnings and errors, so that a long outage does not fill the disk with its log. */

const WINDOW_MS = 600_000
const LINES_PER_WINDOW = 5
const MAX_TRACKED_LINES = 500

/**
 * Wraps the writer of JSON log lines. Warnings and errors that differ only in numbers are written five times in ten
 * minutes. The first such line of the next period has the number of omitted lines in `omittedRepeats`.
 */
export function limitRepeats(write: (line: string) => void): (line: string) => void {
  const windows = new Map<string, { startedAt: number; count: number }>()
  return (line) => {
    if (!/^\{"level":"(warn|error)"/.test(line)) return write(line)
    // Digits within a name, such as `db1` or `tenant-2`, tell two subjects apart.
    const key = line.replace(/"time":"[^"]*"|(?<![\w-])\d+/g, '')
    const now = performance.now()
    const last = windows.get(key)
    if (last && now - last.startedAt < WINDOW_MS) {
      if (++last.count <= LINES_PER_WINDOW) write(line)
      return
    }

    windows.delete(key)
    windows.set(key, { startedAt: now, count: 1 })
    const [oldest = key] = windows.keys()
    if (windows.size > MAX_TRACKED_LINES) windows.delete(oldest)
    const omitted = (last?.count ?? 0) - LINES_PER_WINDOW
    write(omitted > 0 ? line.replace(/\}\n$/, `,"omittedRepeats":${omitted}}\n`) : line)
  }
}
