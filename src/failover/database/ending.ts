import { readFile } from 'node:fs/promises'
import { setTimeout as delay } from 'node:timers/promises'
import { becomesTrue } from '../../process/wait.ts'
import { readArchiveCommand } from './archive-status.ts'
import { readSiteControlData } from './control-data.ts'
import { assertEpoch } from './epoch.ts'
import { listSitePids, type Site } from './site.ts'

interface ServerProcess {
  pid: number
  /** The process title, such as `postgres: east: archiver archiving 00000001…`. */
  title: string
}

const ARCHIVER_TITLE = /^postgres: (.*: )?archiver\b/
/** Processes that exit when their own work is done. All others wait for a client or a standby, possibly forever. */
const SELF_TERMINATING_TITLE = /^postgres: (.*: )?(archiver|checkpointer|background writer|walwriter|logger|stats collector|io worker)\b/

async function listServerProcesses(site: Site): Promise<ServerProcess[]> {
  const titles = (await listSitePids(site)).map(async (pid) => {
    const line = await readFile(`/proc/${pid}/cmdline`, 'utf8').catch(() => '')
    return { pid, title: line.replaceAll('\0', ' ').trim() }
  })
  return (await Promise.all(titles)).filter(({ title }) => title !== '')
}

export async function isCleanlyShutDown(site: Site): Promise<boolean> {
  return (await readSiteControlData(site)).state === 'shut down'
}

/**
 * The title of a WAL sender includes its position. If the title does not change for this long, the sender is waiting for a hung standby.
 */
const STALLED_AFTER_MS = 3_000

/** Waits until all server processes have exited, the remaining processes are stalled on a client or standby, or `timeoutMs` has passed. */
export async function awaitServerExit(site: Site, timeoutMs: number): Promise<void> {
  let seen = ''
  let since = Date.now()
  const settled = async () => {
    const left = await listServerProcesses(site)
    const others = left.filter(({ title }) => title.startsWith('postgres: ') && !SELF_TERMINATING_TITLE.test(title))
    const now = others.map(({ title }) => title).join()
    if (now !== seen) since = Date.now()
    seen = now
    return left.length === 0 || (others.length > 0 && Date.now() - since >= STALLED_AFTER_MS)
  }
  await becomesTrue(settled, { timeoutMs, what: `site ${site.name} to end`, signal: site.signal })
}

/**
 * Terminates the archiver after the shutdown checkpoint, in the background until `end` is called.
 *
 * A stopping server would otherwise archive its whole backlog while clients wait. The archiver finishes its current segment, and the rest
 * is drained once the other site serves clients. Does nothing if the site has no `archive_command` for Holdfast to drain with.
 */
export function stopArchiverEarly(site: Site, epoch: number): { end(): Promise<void> } {
  const stopped = new AbortController()
  const watching = terminateArchiverAfterCheckpoint(site, epoch, stopped.signal).catch(() => {})
  return {
    async end() {
      stopped.abort()
      await watching
    },
  }
}

async function terminateArchiverAfterCheckpoint(site: Site, epoch: number, signal: AbortSignal): Promise<void> {
  if (!(await readArchiveCommand(site))) return
  while (!signal.aborted) {
    const archiver = (await listServerProcesses(site)).find(({ title }) => ARCHIVER_TITLE.test(title))
    if (archiver && (await isCleanlyShutDown(site))) {
      await assertEpoch(site, epoch)
      process.kill(archiver.pid, 'SIGTERM')
      return
    }
    await delay(100, undefined, { signal })
  }
}
