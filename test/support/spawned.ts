/** Records the programs that this process starts. Unlike a scan of /proc, it cannot miss a short-lived process. */
import type { ChildProcess } from 'node:child_process'
import { subscribe, unsubscribe } from 'node:diagnostics_channel'

/** Returns the result of `work`, and the command line of each child process that was started meanwhile. */
export async function withCommandLines<T>(work: () => Promise<T>): Promise<{ result: T; commandLines: string[] }> {
  const children: ChildProcess[] = []
  const record = (message: unknown) => void children.push((message as { process: ChildProcess }).process)
  subscribe('child_process', record)
  try {
    const result = await work()
    return { result, commandLines: children.map(({ spawnargs }) => spawnargs.join(' ')) }
  } finally {
    unsubscribe('child_process', record)
  }
}
