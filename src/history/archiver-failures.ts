/**
 * Asks live servers whether they archive their WAL. An archive cannot show that, because an idle server adds nothing to
 * it either.
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { Config } from '../config/schema.ts'
import { findSourceGroup } from '../config/sites.ts'

/** Opens the driver of a live source. See `Services.driver`. */
export interface LiveDrivers {
  driver?(
    source: string,
  ): Promise<{ pointInTime?: { findArchiverFailure?(signal: AbortSignal): Promise<string | undefined> } }>
}

/** How long the status waits for a server. It must be shorter than the timeout in the workflow `readWindows`. */
const TIMEOUT_MS = 3_000

/**
 * Returns a function that connects to a source from this machine, and returns the reason why its WAL archiving fails,
 * or undefined. The function never throws: an unreachable server keeps its last answer, if any.
 */
export function createArchiverProbe(
  config: Config,
  services: LiveDrivers,
): (source: string) => Promise<string | undefined> {
  const failures = new Map<string, string | undefined>()
  const ask = async (source: string) => {
    const driver = await services.driver?.(source)
    failures.set(source, await driver?.pointInTime?.findArchiverFailure?.(AbortSignal.timeout(TIMEOUT_MS)))
  }
  return async (source) => {
    // The readiness checks of a failover group already report the archiver of its primary.
    if (findSourceGroup(config, source)) return undefined
    await Promise.race([Promise.allSettled([ask(source)]), delay(TIMEOUT_MS, undefined, { ref: false })])
    return failures.get(source)
  }
}
