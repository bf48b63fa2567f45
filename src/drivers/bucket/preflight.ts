/**
 * Read-only checks before a bucket backup: access, size estimate, versioning, the `copyTo` bucket, and the store's own
 * replication.
 */
import { GetBucketReplicationCommand, HeadBucketCommand } from '@aws-sdk/client-s3'
import { messageOf } from '../../core/errors.ts'
import { parseDurationMs } from '../../core/format.ts'
import type { PreflightResult, SourcePreflightCheck } from '../../driver-kit/job.ts'
import { requiredCheck, warningCheck } from '../../driver-kit/checks.ts'
import {
  type BucketClient,
  type BucketJob,
  type BucketLocation,
  getVersioningStatus,
  ignoreMissingObject,
  overrideBucket,
  withBucket,
} from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import { getConfiguredCopyBucket } from './copy-bucket.ts'
import { listObjects } from './listing.ts'
import type { ListedObject } from './object-index.ts'
import { headObject } from './read-object.ts'
import { createKeyFilter } from './selection.ts'

/**
 * Maximum number of objects to list when estimating the size of a backup. The limit keeps the estimate fast for a large
 * bucket.
 */
const MAX_SAMPLED_KEYS = 20_000

export function preflight(job: BucketJob): Promise<PreflightResult> {
  const { config } = job
  return withBucket(job, job, async (bucket) => {
    await bucket.send('check', bucket.name, new HeadBucketCommand({ Bucket: bucket.name }))
    const versioning = await getVersioningStatus(bucket)
    const sample: ListedObject[] = []
    for await (const listed of listObjects(bucket)) {
      sample.push(listed)
      if (sample.length === MAX_SAMPLED_KEYS) break
    }
    const isSelected = createKeyFilter(job)
    const selected = sample.filter(({ key }) => isSelected(key))
    const bytes = selected.reduce((sum, { size }) => sum + size, 0)
    const scope = sample.length === MAX_SAMPLED_KEYS ? ` in the first ${MAX_SAMPLED_KEYS} keys` : ''
    const checks = [
      requiredCheck('objects', true, `${bucket.title} has ${selected.length} objects${scope}, ${bytes} bytes`),
      warningCheck('versioning', true, `versioning is ${versioning}`),
    ]
    const copyBucket = getConfiguredCopyBucket(config)
    if (copyBucket) checks.push(await checkCopyBucket(job, copyBucket))
    if (config.replication)
      checks.push(
        await checkReplicationRules(bucket, config.replication.bucket),
        await checkReplicationLag(job, config.replication, sample),
      )
    return { versions: { s3: config.endpoint ?? config.region }, estimateBytes: bytes, checks }
  })
}

async function checkCopyBucket(job: BucketJob, copyBucket: BucketLocation): Promise<SourcePreflightCheck> {
  const { bucket, endpoint } = copyBucket.config
  if (bucket === job.config.bucket && endpoint === job.config.endpoint)
    return requiredCheck(
      'copyTo',
      false,
      `${bucket} is the source itself, so the copies would be lost with it`,
      'choose another bucket',
    )
  return withBucket(job, copyBucket, async (client) => {
    const status = await getVersioningStatus(client)
    const detail = `versioning of ${client.title} (copyTo) is ${status}`
    return requiredCheck(
      'copyTo',
      status === 'Enabled',
      detail,
      'enable versioning, or each backup overwrites earlier backups',
    )
  })
}

const REPLICATION_HINT = 'check the replication of the bucket: its rules, its role and its failed objects'
const REPLICATION_SAMPLE_SIZE = 20

/** Checks that the source bucket has an enabled S3 replication rule whose destination is the bucket `replica`. */
async function checkReplicationRules(
  { name, title, send }: BucketClient,
  replica: string,
): Promise<SourcePreflightCheck> {
  try {
    const response = await ignoreMissingObject(
      send('read the replication of', name, new GetBucketReplicationCommand({ Bucket: name })),
    )
    const rules = response?.ReplicationConfiguration?.Rules ?? []
    const { length } = rules.filter(
      ({ Status, Destination }) => Status === 'Enabled' && Destination?.Bucket?.endsWith(`:::${replica}`),
    )
    return warningCheck(
      'replication',
      length > 0,
      `${length} enabled rules replicate ${title} to ${replica}`,
      REPLICATION_HINT,
    )
  } catch (error) {
    return warningCheck(
      'replication',
      false,
      `Cannot read the replication rules of ${title}: ${messageOf(error)}`,
      REPLICATION_HINT,
    )
  }
}

/**
 * Checks the lag of S3 bucket replication. Samples the newest objects that are older than the allowed lag, and expects
 * each in the replica bucket with the same size. ETags are not compared, because replication may change them.
 */
async function checkReplicationLag(
  job: BucketJob,
  { within, ...replica }: NonNullable<BucketSourceConfig['replication']>,
  listed: ListedObject[],
): Promise<SourcePreflightCheck> {
  const check = (ok: boolean, detail: string) => warningCheck('replication lag', ok, detail, REPLICATION_HINT)
  const cutoff = new Date(Date.now() - parseDurationMs(within)).toISOString()
  const due = listed.filter(({ modified }) => modified <= cutoff)
  const sample = due.sort((a, b) => (a.modified < b.modified ? 1 : -1)).slice(0, REPLICATION_SAMPLE_SIZE)
  const late: string[] = []
  try {
    await withBucket(job, { config: overrideBucket(job.config, { ...replica, tags: false }) }, async (bucket) => {
      for (const { key, size } of sample) if ((await headObject(bucket, key))?.size !== size) late.push(key)
    })
  } catch (error) {
    return check(false, `Cannot read ${replica.bucket}: ${messageOf(error)}`)
  }
  if (late.length === 0)
    return check(true, `the newest ${sample.length} objects that are older than ${within} are replicated`)
  return check(
    false,
    `${late.length} of ${sample.length} objects are not replicated after ${within}: ${late.slice(0, 3).join(', ')}`,
  )
}
