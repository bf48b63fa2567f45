/** Snapshots that an engine keeps where the source is: retention removes what good points have. */
import type { SnapshotExpiry } from '../src/contract/results.ts'
import { withProgress } from './context.ts'
import { openSourceRepository, type Services } from './services.ts'

/** Creates the activity that prunes the snapshots that an engine keeps on the source's hosts. */
export function createSnapshotPruneActivities(services: Services) {
  return {
    /** Deletes snapshots older than the duration `keep`, but only if a verified recovery point contains them. */
    async expireSnapshots({ source, keep, dryRun }: { source: string; keep: string; dryRun: boolean }): Promise<SnapshotExpiry> {
      return withProgress(async (context) => {
        const { catalog } = await openSourceRepository(services, source)
        const points = (await catalog.listPoints(source)).filter(({ good }) => good)
        const good = await Promise.all(points.map(async ({ id }) => (await catalog.readManifest(source, id)).manifest))
        const driver = await services.driver(source)
        return (await driver.expireSnapshots?.(context, { keep, good, dryRun })) ?? { removed: 0, unproved: 0 }
      })
    },
  }
}
