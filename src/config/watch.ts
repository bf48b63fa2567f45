/** Detects changes of the configuration file. */
import { readFile } from 'node:fs/promises'
import { setTimeout as delay } from 'node:timers/promises'

const POLL_MS = 500

/**
 * Returns an iterator that yields once for each later change of the file's contents, until `signal` aborts. A deleted
 * file counts as a change.
 *
 * The file is polled, because inotify loses track of a file that an editor or a symlink swap replaces. A change is
 * reported only after two polls read the same text, so that a partly written file is not applied.
 */
export async function watchConfigFile(path: string, signal: AbortSignal): Promise<AsyncIterable<void>> {
  const read = () => readFile(path, 'utf8').catch(() => undefined)
  let reported = await read()
  return (async function* () {
    let previous = reported
    while (await delay(POLL_MS, true, { signal }).catch(() => false)) {
      const text = await read()
      if (text === previous && text !== reported) {
        reported = text
        yield
      }
      previous = text
    }
  })()
}
