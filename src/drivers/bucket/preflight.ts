/** Read-only checks before a bucket backup: access, size estimate, versioning, and the store's own replication. */
import { GetBucketReplicationCommand, HeadBucketCommand, HeadObjectCommand } from '@aws-sdk/client-s3'
import { parseDurationSeconds } from '../../core/format.ts'
import { messageOf } from '../../core/errors.ts'
import type { PreflightResult } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type BucketAccess, type BucketClient, getVersioningStatus, withBucket, type ListedBucketObject } from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import { checkCopyBucket } from './copy-bucket.ts'
import { listObjects } from './listing.ts'
import { ignoreMissingObject } from './read-object.ts'
import { createKeyFilter } from './selection.ts'

/** The size estimate stops after this many keys, so that a large bucket is not listed twice. */
const MAX_SAMPLED_KEYS = 20_000

export async function preflight(origin: BucketAccess, context: DriverContext): Promise<PreflightResult> {
  return withBucket(origin, async (bucket) => {
    const { signal } = context
    const { name, client, title } = bucket
    await bucket.call('look at', name, signal, () => client.send(new HeadBucketCommand({ Bucket: name }), { abortSignal: signal }))
    const versioning = await getVersioningStatus(bucket, signal)
    const takes = createKeyFilter(origin.config)
    let [objects, bytes, seen] = [0, 0, 0]
    const newest = createReplicationSampler(origin.config)
    for await (const listed of listObjects(bucket, origin.config, context)) {
      seen += 1
      if (takes(listed.key)) [objects, bytes] = [objects + 1, bytes + listed.size]
      newest.add(listed)
      if (seen >= MAX_SAMPLED_KEYS) break
    }
    const more = seen >= MAX_SAMPLED_KEYS ? ' among the first' : ''
    return {
      versions: { s3: origin.config.endpoint ?? origin.config.region },
      estimateBytes: bytes,
      checks: [
        { name: 'objects', ok: true, required: true, detail: `${title} has ${objects} objects${more}, ${bytes} bytes` },
        { name: 'versioning', ok: true, required: false, detail: `versioning is ${versioning ?? 'off'}` },
        ...(await checkCopyBucket(origin, context)),
        ...(await checkReplication(origin, bucket, newest.objects, signal)),
      ],
    }
  })
}

type Findings = PreflightResult['checks']
const REPLICATION_SAMPLE_SIZE = 20

/** Collects the newest objects that are old enough to have been replicated. */
function createReplicationSampler({ replication }: BucketSourceConfig) {
  const until = replication ? new Date(Date.now() - parseDurationSeconds(replication.within) * 1000).toISOString() : ''
  let objects: ListedBucketObject[] = []
  return {
    add(one: ListedBucketObject) {
      if (one.modified > until) return
      objects.push(one)
      if (objects.length > 10 * REPLICATION_SAMPLE_SIZE) objects = selectNewest(objects)
    },
    get objects() {
      return selectNewest(objects)
    },
  }
}

const selectNewest = (objects: ListedBucketObject[]): ListedBucketObject[] =>
  objects.sort((a, b) => (a.modified < b.modified ? 1 : -1)).slice(0, REPLICATION_SAMPLE_SIZE)

/** Checks that the store's own replication has an enabled rule, and that the sampled objects have reached its destination. */
async function checkReplication(
  origin: BucketAccess,
  bucket: BucketClient,
  sample: ListedBucketObject[],
  signal: AbortSignal,
): Promise<Findings> {
  const { replication } = origin.config
  if (!replication) return []
  const { within, ...target } = replication
  const own = Object.fromEntries(Object.entries(target).filter(([, value]) => value !== undefined))
  const destination = { ...origin, config: { ...origin.config, ...own } }
  const next = 'check the replication of the bucket: its rules, its role and its failed objects'
  const check = (name: string, detail: string, ok: boolean) => ({ name, ok, required: false, detail, ...(!ok && { next }) })
  const rules = await countReplicationRules(bucket, target.bucket, signal).catch(messageOf)
  const configured =
    typeof rules === 'string'
      ? check('replication', `Cannot read the replication rules of ${bucket.title}: ${rules}`, false)
      : check('replication', `${rules} enabled rules replicate ${bucket.title} to ${target.bucket}`, rules > 0)
  const late = await findUnreplicatedKeys(destination, sample, signal).catch(messageOf)
  const keepsUp =
    typeof late === 'string'
      ? check('replication keeps up', `${target.bucket} does not answer: ${late}`, false)
      : check('replication keeps up', describeReplicationLag(late, sample.length, within), late.length === 0)
  return [configured, keepsUp]
}

const describeReplicationLag = (late: string[], sampleSize: number, within: string): string =>
  late.length === 0
    ? `the newest ${sampleSize} objects that are older than ${within} have arrived`
    : `${late.length} of ${sampleSize} objects have not arrived after ${within}: ${late.slice(0, 3).join(', ')}`

async function countReplicationRules(bucket: BucketClient, to: string, signal: AbortSignal): Promise<number> {
  const answer = await ignoreMissingObject(
    bucket.call('read the replication of', bucket.name, signal, () =>
      bucket.client.send(new GetBucketReplicationCommand({ Bucket: bucket.name }), { abortSignal: signal }),
    ),
  )
  const rules = answer?.ReplicationConfiguration?.Rules ?? []
  return rules.filter(({ Status, Destination }) => Status === 'Enabled' && Destination?.Bucket?.endsWith(`:::${to}`)).length
}

/**
 * Returns the sampled keys that are missing at the destination or differ in size. ETags are not compared, because replication may change
 * them.
 */
function findUnreplicatedKeys(destination: BucketAccess, sample: ListedBucketObject[], signal: AbortSignal): Promise<string[]> {
  return withBucket(destination, async (bucket) => {
    const late: string[] = []
    for (const { key, size } of sample) {
      const found = await ignoreMissingObject(
        bucket.call('look at', key, signal, () =>
          bucket.client.send(new HeadObjectCommand({ Bucket: bucket.name, Key: key }), { abortSignal: signal }),
        ),
      )
      if (found?.ContentLength !== size) late.push(key)
    }
    return late
  })
}
