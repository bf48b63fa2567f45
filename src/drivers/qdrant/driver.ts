/**
 * Driver for Qdrant, which backs up snapshots of each collection or of its shards, and a portable export of the points.
 */
import type { Driver } from '../../driver-kit/driver.ts'
import { backup } from './backup.ts'
import type { QdrantSourceConfig } from './config.ts'
import { inPlace } from './in-place.ts'
import { preflight } from './preflight.ts'
import { cleanup, restore } from './restore.ts'
import { createSnapshots, removeSnapshots } from './snapshots.ts'
import { verify } from './verify.ts'

export const driver: Driver<QdrantSourceConfig> = {
  increments: 'deltas',
  preflight,
  backup,
  restore,
  verify,
  liveServerHint: ({ scratch }) =>
    scratch.url === undefined ? 'set scratch.url of the source to another Qdrant server' : undefined,
  cleanup,
  inPlace,
  restoreOptions: ['parts', 'mode'],
  partsHint: 'collections',
  snapshots: { create: createSnapshots, remove: removeSnapshots },
}
