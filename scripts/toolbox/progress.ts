/** Progress messages for slow installation steps. */
import type { Progress } from './ensure.ts'

const EVERY_MS = 10_000

/** Runs `work`, and reports progress at the start, every ten seconds and on success. */
export async function whileTelling<T>(progress: Progress, what: string, work: () => Promise<T>): Promise<T> {
  const started = Date.now()
  const seconds = () => Math.round((Date.now() - started) / 1000)
  progress(`${what} …`)
  const ticker = setInterval(() => progress(`${what}: ${seconds()} s`), EVERY_MS)
  try {
    const result = await work()
    progress(`${what}: done in ${seconds()} s`)
    return result
  } finally {
    clearInterval(ticker)
  }
}
