/** The driver for S3-compatible buckets. A recovery point has an index of all keys, and stores only the objects that its base lacks. */
import { removeMarkedDir } from '../kit/scratch-dir.ts'
import { rejectPointInTimeTarget } from '../kit/manifest.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import { backUpBucket } from './backup.ts'
import type { BucketAccess } from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import { createInPlaceRestore, diffBucket } from './in-place.ts'
import { preflight } from './preflight.ts'
import { restoreScratch } from './restore.ts'
import { verify } from './verify.ts'

export const createDriver = async (config: BucketSourceConfig, wiring: DriverDependencies): Promise<SourceDriver> =>
  createBucketDriver({ config, wiring })

export function createBucketDriver(origin: BucketAccess): SourceDriver {
  return {
    kind: 'bucket',
    capabilities: {
      pointInTime: false,
      incremental: true,
      hostBound: false,
      parts: true,
      sharesObjects: true,
      restoreOptions: ['parts', 'into', 'mode'],
    },
    preflight: (context) => preflight(origin, context),
    backup: (context, request, sink) => backUpBucket(origin, context, request, sink),
    async restore(context, manifest, source, { dir, to, promote = false, choice }) {
      rejectPointInTimeTarget('a backup of a bucket', manifest, to)
      return restoreScratch(origin, { manifest, source, context }, { dir, promote, ...(choice && { choice }) })
    },
    verify: (context, manifest, target, options) => verify(origin, context, manifest, target, options),
    destroy: ({ dir }) => removeMarkedDir(dir),
    inPlace: createInPlaceRestore(origin),
    diff: (manifest, choice, looking) => diffBucket(origin, manifest, choice, looking),
  }
}
