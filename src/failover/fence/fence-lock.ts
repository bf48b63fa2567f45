/** Keeps the processes of one host from fencing a site at the same time. */
import { resolve } from 'node:path'
import { withLock } from '../../util/process/lock.mjs'
import type { EpochSite } from '../epoch.ts'

/** Longer than a usual fence. */
const MAX_WAIT_MS = 30_000

/**
 * Runs `work` while no other caller on this host holds the site's lock `name`. After 30 seconds, runs it without the
 * lock, because a frozen holder must not keep an old primary writable. Concurrent fences are safe, but each can take
 * the other's test start for a running server, and fail.
 */
export async function withFenceLock<T>(site: EpochSite, name: string, work: () => Promise<T>): Promise<T> {
  const timeout = new AbortController()
  const timer = setTimeout(() => timeout.abort(), MAX_WAIT_MS).unref()
  const signal = AbortSignal.any([timeout.signal, site.signal ?? timeout.signal])
  let hasStarted = false
  const start = () => {
    clearTimeout(timer)
    hasStarted = true
    return work()
  }
  return withLock(`fence ${site.name} ${resolve(site.dataDir)} ${name}`, start, { signal }).catch((error: unknown) => {
    if (hasStarted) throw error
    site.signal?.throwIfAborted()
    return work()
  })
}
