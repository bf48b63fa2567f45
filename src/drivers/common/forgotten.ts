/** Work folders that a killed worker left, where no later try of the same run came to take them over. */
import { lstat, readdir, rm, utimes } from 'node:fs/promises'
import { join } from 'node:path'

const HOUR_MS = 3600 * 1000
const DAY_MS = 24 * HOUR_MS

/**
 * Removes work directories that a killed worker left in `root`. A directory is removed if this user owns it, its name starts with `prefix`,
 * and it was not modified for a day.
 */
export async function removeAbandonedDirs(root: string, prefix: string): Promise<void> {
  for (const name of await readdir(root).catch(() => [] as string[])) {
    if (!name.startsWith(prefix)) continue
    const folder = join(root, name)
    const found = await lstat(folder).catch(() => undefined)
    if (!found?.isDirectory() || found.uid !== process.getuid?.() || Date.now() - found.mtimeMs < DAY_MS) continue
    // Best effort: a leftover directory does not affect other runs.
    await rm(folder, { recursive: true, force: true }).catch(() => {})
  }
}

/**
 * Touches the directory periodically, so that `removeAbandonedDirs` keeps it during a long dump. Returns a function that stops the timer.
 */
export function keepDirAlive(folder: string, everyMs = HOUR_MS): () => void {
  const timer = setInterval(() => void utimes(folder, new Date(), new Date()).catch(() => {}), everyMs)
  timer.unref()
  return () => clearInterval(timer)
}
