/**
 * Reads the memory limit of the worker's container or systemd unit, and recognizes programs that were killed for
 * exceeding it.
 *
 * @see https://docs.kernel.org/admin-guide/cgroup-v2.html#memory
 */
import { readFile } from 'node:fs/promises'
import { freemem, totalmem } from 'node:os'
import { errors } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'

/** Returns the most memory that this process and its children may use, in bytes. */
export const getMemoryLimit = (): number => Math.min(totalmem(), process.constrainedMemory() || totalmem())

const readText = (path: string): Promise<string> => readFile(path, 'utf8').catch(() => '')

/** A file of the memory controller, followed by the names of counters in it. */
type CounterQuery = [file: string, ...names: string[]]

/** Returns the sum of some counters of this process's control group, or 0 if they cannot be read. */
async function readCounters(query: { v1: CounterQuery; v2: CounterQuery }): Promise<number> {
  const groups = await readText('/proc/self/cgroup')
  const v1Group = /^\d+:memory:(.*)$/m.exec(groups)?.[1]
  const group = v1Group ?? /^0::(.*)$/m.exec(groups)?.[1] ?? ''
  const root = v1Group ? '/sys/fs/cgroup/memory' : '/sys/fs/cgroup'
  const [file, ...names] = v1Group ? query.v1 : query.v2

  // A container without a cgroup namespace has its own group mounted at the root.
  const text = (await readText(`${root}${group}/${file}`)) || (await readText(`${root}/${file}`))
  return names.reduce((sum, name) => sum + Number(new RegExp(`^${name} (\\d+)$`, 'm').exec(text)?.[1] ?? 0), 0)
}

/**
 * Returns the bytes that are left below the limit, or infinity without a limit. `process.availableMemory()` would count
 * the file cache as used, which fills the limit after any large download.
 */
async function readHeadroom(): Promise<number> {
  if (getMemoryLimit() === totalmem()) return Number.POSITIVE_INFINITY
  // Without room for the code of its programs, a container stalls long before anything is killed.
  const used = await readCounters({
    v1: ['memory.stat', 'total_rss', 'total_shmem', 'total_mapped_file'],
    v2: ['memory.stat', 'anon', 'shmem', 'file_mapped'],
  })
  return Math.max(0, getMemoryLimit() - used)
}

/** Returns the bytes that a new program can allocate, within both the host's memory and the container's limit. */
export const readAvailableMemory = async (): Promise<number> => Math.min(freemem(), await readHeadroom())

/**
 * Requires room for `bytes` below the container's limit, because Kubernetes kills the worker together with a program
 * that exceeds it. Without a limit nothing is refused, because the host may swap.
 *
 * @param action - Completes the message "Cannot …".
 * @throws MEMORY_SHORT
 */
export async function requireMemory(bytes: number, action: string): Promise<void> {
  const headroom = await readHeadroom()
  if (bytes <= headroom) return
  throw errors.memoryShort(
    `Cannot ${action}: it needs about ${formatBytes(bytes)} of memory, and ${formatBytes(headroom)} of the worker's limit of ${formatBytes(getMemoryLimit())} are free`,
  )
}

const countKills = () => readCounters({ v1: ['memory.oom_control', 'oom_kill'], v2: ['memory.events', 'oom_kill'] })

/**
 * Starts to watch for programs of this worker that the kernel kills for lack of memory.
 *
 * @returns A function to call with the message of a later failure. It throws MEMORY_SHORT if a program was killed
 *   meanwhile, because the failure then says nothing about the data.
 */
export async function watchMemoryKills(): Promise<(failure: string) => Promise<void>> {
  const before = await countKills()
  return async (failure) => {
    if ((await countKills()) === before) return
    throw errors.memoryShort(
      `The worker ran out of its ${formatBytes(getMemoryLimit())} of memory, and the kernel killed one of its programs: ${failure}`,
    )
  }
}
