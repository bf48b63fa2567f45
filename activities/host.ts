/** Everything that a host of a pair serves on its own queue. */
import { createRebuildActivities } from './rebuild-site.ts'
import type { Services } from './services.ts'
import { createLivenessActivities } from './signs-of-life.ts'
import { createSwitchActivities } from './switch-site.ts'

/** Creates all failover activities that a site's host serves on its own task queue. */
export function createHostActivities(services: Services) {
  return { ...createSwitchActivities(services), ...createRebuildActivities(services), ...createLivenessActivities(services) }
}
/** The failover activities that run on a site's host. */
export type HostActivities = ReturnType<typeof createHostActivities>
