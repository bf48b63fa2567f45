/** Read-only checks before a bucket backup: access, size estimate, versioning, and the store's own replication. */
import { HeadBucketCommand } from '@aws-sdk/client-s3'
import type { DriverContext, PreflightResult } from '../driver.ts'
import { type BucketAccess, getVersioningStatus, withBucket } from './client.ts'
import { checkCopyBucket } from './copies.ts'
import { listObjects } from './listing.ts'
import { createReplicationSampler, checkReplication } from './replication.ts'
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
      findings: [
        { name: 'objects', ok: true, required: true, detail: `${title} has ${objects} objects${more}, ${bytes} bytes` },
        { name: 'versioning', ok: true, required: false, detail: `versioning is ${versioning ?? 'off'}` },
        ...(await checkCopyBucket(origin, context)),
        ...(await checkReplication(origin, bucket, newest.objects, signal)),
      ],
    }
  })
}
