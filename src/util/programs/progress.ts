/** Progress messages for slow installation steps. */

export type InstallProgress = (line: string) => void

export const printProgress: InstallProgress = (line) => void process.stderr.write(`${line}\n`)

const EVERY_MS = 10_000

/** Runs `work`, and reports progress at the start, every ten seconds and on success. */
export async function withProgressMessages<T>(
  progress: InstallProgress,
  label: string,
  work: () => Promise<T>,
): Promise<T> {
  const started = Date.now()
  const seconds = () => Math.round((Date.now() - started) / 1000)
  progress(`${label} …`)
  const ticker = setInterval(() => progress(`${label}: ${seconds()} s`), EVERY_MS)
  try {
    const result = await work()
    progress(`${label}: done in ${seconds()} s`)
    return result
  } finally {
    clearInterval(ticker)
  }
}
