/** Lists the processes on this machine. */
import { readdir, readFile } from 'node:fs/promises'

/** Returns the command lines of all processes visible to the user. */
export async function commandLines(): Promise<string[]> {
  const lines = await Promise.all(
    (await readdir('/proc'))
      .filter((entry) => /^\d+$/.test(entry))
      .map((pid) => readFile(`/proc/${pid}/cmdline`, 'utf8').catch(() => '')),
  )
  return lines.map((line) => line.replaceAll('\0', ' '))
}
