import { readFile } from 'node:fs/promises'
import { setTimeout as delay } from 'node:timers/promises'
import { happens } from '../../process/wait.ts'
import { ownArchivePush } from './archive-status.ts'
import { readControlData } from './control-data.ts'
import { assertEpoch } from './epoch.ts'
import { pidsOf, type Site } from './site.ts'

interface Left {
  pid: number
  /** The process title, such as `postgres: east: archiver archiving 00000001…`. */
  title: string
}

const ARCHIVER = /^postgres: (.*: )?archiver\b/
/** Processes that exit when their own work is done. All others wait for a client or a standby, possibly forever. */
const OWN_WORK = /^postgres: (.*: )?(archiver|checkpointer|background writer|walwriter|logger|stats collector|io worker)\b/

async function leftOf(site: Site): Promise<Left[]> {
  const titles = (await pidsOf(site)).map(async (pid) => {
    const line = await readFile(`/proc/${pid}/cmdline`, 'utf8').catch(() => '')
    return { pid, title: line.replaceAll('\0', ' ').trim() }
  })
  return (await Promise.all(titles)).filter(({ title }) => title !== '')
}

export async function saysShutDown(site: Site): Promise<boolean> {
  return (await readControlData(site)).state === 'shut down'
}

/**
 * The title of a WAL sender includes its position. If the title does not change for this long, the sender is waiting for a hung standby.
 */
const STILL_MS = 3_000

/** Waits until all server processes have exited, the remaining processes are stalled on a client or standby, or `timeoutMs` has passed. */
export async function awaitOwnEnd(site: Site, timeoutMs: number): Promise<void> {
  let seen = ''
  let since = Date.now()
  const settled = async () => {
    const left = await leftOf(site)
    const others = left.filter(({ title }) => title.startsWith('postgres: ') && !OWN_WORK.test(title))
    const now = others.map(({ title }) => title).join()
    if (now !== seen) since = Date.now()
    seen = now
    return left.length === 0 || (others.length > 0 && Date.now() - since >= STILL_MS)
  }
  await happens(settled, { timeoutMs, what: `site ${site.name} to end`, signal: site.signal })
}

/**
 * Terminates the archiver after the shutdown checkpoint, in the background until `end` is called.
 *
 * A stopping server would otherwise archive its whole backlog while clients wait. The archiver finishes its current segment, and the rest
 * is drained once the other site serves clients. Does nothing if the site has no `archive_command` for Holdfast to drain with.
 */
export function releaseArchiver(site: Site, epoch: number): { end(): Promise<void> } {
  const stopped = new AbortController()
  const watching = watch(site, epoch, stopped.signal).catch(() => {})
  return {
    async end() {
      stopped.abort()
      await watching
    },
  }
}

async function watch(site: Site, epoch: number, signal: AbortSignal): Promise<void> {
  if (!(await ownArchivePush(site))) return
  while (!signal.aborted) {
    const archiver = (await leftOf(site)).find(({ title }) => ARCHIVER.test(title))
    if (archiver && (await saysShutDown(site))) {
      await assertEpoch(site, epoch)
      process.kill(archiver.pid, 'SIGTERM')
      return
    }
    await delay(100, undefined, { signal })
  }
}
