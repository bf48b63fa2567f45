import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../process/run.ts'
import { ifMissing } from '../../storage/missing.ts'

/** The System V shared memory segment of a postmaster. While any process is attached to it, part of the server is alive. */
export interface SharedMemorySegment {
  key: number
  id: string
}
export interface PostmasterPidFile {
  pid: number
  segment?: SharedMemorySegment
}

/** Parses postmaster.pid. Does not check whether the process exists. */
export async function readPidFile(site: { dataDir: string }): Promise<PostmasterPidFile | undefined> {
  const lines = (await readFile(join(site.dataDir, 'postmaster.pid'), 'utf8').catch(ifMissing(''))).split('\n')
  // The PID is negative for a single-user server, which pg_rewind may start.
  const pid = Math.abs(Number(lines[0]))
  if (!Number.isInteger(pid) || pid < 1) return undefined
  const [, key, id] = /^\s*(\d+)\s+(\d+)/.exec(lines[6] ?? '') ?? []
  return key && id ? { pid, segment: { key: Number(key) | 0, id } } : { pid }
}

/**
 * Returns the number of attached processes, or 0 if the segment no longer exists. The key must match too, because segment IDs are reused.
 */
export async function countAttachedProcesses(segment: SharedMemorySegment): Promise<number> {
  const table = await readFile('/proc/sysvipc/shm', 'utf8')
  for (const line of table.split('\n').slice(1)) {
    const [key, id, , , , , attached] = line.trim().split(/\s+/)
    if (id === segment.id && (Number(key) | 0) === segment.key) return Number(attached)
  }
  return 0
}

/** Removes the segment of a killed postmaster if no process is attached. */
export async function removeSharedMemory(segment: SharedMemorySegment): Promise<void> {
  if ((await countAttachedProcesses(segment)) === 0) await run({ program: 'ipcrm', args: ['-m', segment.id] }, { accept: [0, 1] })
}
