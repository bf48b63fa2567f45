/**
 * The driver for S3-compatible buckets. Each recovery point has an index of all keys. An incremental backup stores only
 * the objects that changed since the last full backup.
 */
import type { Driver } from '../../driver-kit/driver.ts'
import { backUpToRepository } from './backup.ts'
import type { BucketSourceConfig } from './config.ts'
import { backUpToCopyBucket } from './backup-to-copy-bucket.ts'
import { getConfiguredCopyBucket } from './copy-bucket.ts'
import { inPlace } from './in-place.ts'
import { preflight } from './preflight.ts'
import { restore } from './restore.ts'
import { verify } from './verify.ts'

export const driver = ({ copyTo }: BucketSourceConfig): Driver<BucketSourceConfig> => ({
  preflight,
  backup(job) {
    const copyBucket = getConfiguredCopyBucket(job.config)
    return copyBucket ? backUpToCopyBucket(job, copyBucket) : backUpToRepository(job)
  },
  restore,
  verify,
  restoreOptions: copyTo ? ['parts', 'patterns'] : ['parts', 'patterns', 'skipUnrestorable'],
  partsHint: 'keys or prefixes, like invoices/2026/',
  // `copyTo` compares with the index of the previous backup, but its recovery points do not depend on that backup.
  increments: copyTo ? 'native' : 'requested-deltas',
  inPlace,
})
