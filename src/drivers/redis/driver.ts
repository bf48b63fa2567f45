/** Driver for Redis and FalkorDB, which backs up an RDB file, the ACL users and a Cypher export of each graph. */
import { rejectPointInTimeTarget } from '../kit/manifest.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import { backupServer, removeSnapshot, createSnapshot } from './backup.ts'
import type { RedisSourceConfig } from './config.ts'
import { createInPlaceRestore } from './in-place.ts'
import { preflight } from './preflight.ts'
import { destroyScratch, restoreScratch } from './restore.ts'
import { verify } from './verify.ts'
import { createRedisContext } from './client.ts'

/** Creates the driver for one Redis source. It connects only when an operation runs. */
export async function createDriver(
  config: RedisSourceConfig,
  wiring: Pick<DriverDependencies, 'source' | 'secret'>,
): Promise<SourceDriver> {
  const work = createRedisContext(config, wiring)
  return {
    kind: 'redis',
    capabilities: {
      pointInTime: false,
      incremental: false,
      hostBound: config.fetch === 'folder',
      parts: true,
      restoreOptions: ['parts', 'into', 'mode'],
    },
    preflight: (context) => preflight(work, context),
    snapshot: (context, request) => createSnapshot(work, context, request),
    removeSnapshot: (_, id) => removeSnapshot(work, id),
    backup: (context, request, sink) => backupServer(work, context, request, sink),
    async restore(context, manifest, source, { to, ...options }) {
      rejectPointInTimeTarget('an RDB', manifest, to)
      return restoreScratch(config, context, manifest, source, options)
    },
    verify: (context, manifest, target, options) => verify(config, context, manifest, target, options),
    destroy: ({ dir }) => destroyScratch(dir),
    inPlace: createInPlaceRestore(work),
  }
}
