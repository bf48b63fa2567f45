/** Driver for Qdrant, which backs up a snapshot of each collection on each node and a portable export of the points. */
import { rejectPointInTimeTarget } from '../kit/manifest.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import { backupCollections } from './backup.ts'
import type { QdrantSourceConfig } from './config.ts'
import { createInPlaceRestore } from './in-place.ts'
import { preflight } from './preflight.ts'
import { makeSnapshots, removeSnapshots } from './snapshots.ts'
import { destroyScratch, restoreScratch } from './restore.ts'
import { verify } from './verify.ts'
import type { QdrantContext } from './client.ts'

/** Creates the driver for one Qdrant source. It connects only when an operation runs. */
export async function createDriver(
  config: QdrantSourceConfig,
  { source, secret }: Pick<DriverDependencies, 'source' | 'secret'>,
): Promise<SourceDriver> {
  const work: QdrantContext = { config, source, secret }
  return {
    kind: 'qdrant',
    capabilities: { pointInTime: false, incremental: false, hostBound: false, parts: true, restoreOptions: ['parts', 'into', 'mode'] },
    preflight: (context) => preflight(work, context),
    snapshot: (context, request) => makeSnapshots(work, context, request),
    removeSnapshot: (context, id) => removeSnapshots(work, context, id),
    backup: (context, request, sink) => backupCollections(work, context, request, sink),
    async restore(context, manifest, artifacts, { to, ...options }) {
      rejectPointInTimeTarget('a snapshot', manifest, to)
      return restoreScratch(work, context, manifest, artifacts, options)
    },
    verify: (context, manifest, target, options) => verify(work, context, manifest, target, options),
    destroy: ({ dir }) => destroyScratch(work, dir),
    inPlace: createInPlaceRestore(work),
  }
}
