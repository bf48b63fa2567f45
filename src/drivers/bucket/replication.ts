import { GetBucketReplicationCommand, HeadObjectCommand } from '@aws-sdk/client-s3'
import { seconds } from '../../core/duration.ts'
import { messageOf } from '../../core/errors.ts'
import type { Preflight } from '../driver.ts'
import { type Bucket, type Origin, withBucket } from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import type { Listed } from './listing.ts'
import { orGone } from './read-object.ts'

type Findings = Preflight['findings']
const SAMPLED = 20

/** Collects the newest objects that are old enough to have been replicated. */
export function createNewest({ replication }: BucketSourceConfig) {
  const until = replication ? new Date(Date.now() - seconds(replication.within) * 1000).toISOString() : ''
  let objects: Listed[] = []
  return {
    add(one: Listed) {
      if (one.modified > until) return
      objects.push(one)
      if (objects.length > 10 * SAMPLED) objects = newestOf(objects)
    },
    get objects() {
      return newestOf(objects)
    },
  }
}

const newestOf = (objects: Listed[]): Listed[] => objects.sort((a, b) => (a.modified < b.modified ? 1 : -1)).slice(0, SAMPLED)

/** Checks that the store's own replication has an enabled rule, and that the sampled objects have reached its destination. */
export async function replicationFindings(origin: Origin, bucket: Bucket, sample: Listed[], signal: AbortSignal): Promise<Findings> {
  const { replication } = origin.config
  if (!replication) return []
  const { within, ...there } = replication
  const own = Object.fromEntries(Object.entries(there).filter(([, value]) => value !== undefined))
  const destination = { ...origin, config: { ...origin.config, ...own } }
  const next = 'check the replication of the bucket: its rules, its role and its failed objects'
  const finding = (name: string, detail: string, ok: boolean) => ({ name, ok, required: false, detail, ...(!ok && { next }) })
  const rules = await rulesTo(bucket, there.bucket, signal).catch(messageOf)
  const configured =
    typeof rules === 'string'
      ? finding('replication', `Cannot read the replication rules of ${bucket.title}: ${rules}`, false)
      : finding('replication', `${rules} enabled rules replicate ${bucket.title} to ${there.bucket}`, rules > 0)
  const late = await missing(destination, sample, signal).catch(messageOf)
  const keepsUp =
    typeof late === 'string'
      ? finding('replication keeps up', `${there.bucket} does not answer: ${late}`, false)
      : finding('replication keeps up', describe(late, sample.length, within), late.length === 0)
  return [configured, keepsUp]
}

const describe = (late: string[], asked: number, within: string): string =>
  late.length === 0
    ? `the newest ${asked} objects that are older than ${within} have arrived`
    : `${late.length} of ${asked} objects have not arrived after ${within}: ${late.slice(0, 3).join(', ')}`

async function rulesTo(bucket: Bucket, to: string, signal: AbortSignal): Promise<number> {
  const answer = await orGone(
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
function missing(destination: Origin, sample: Listed[], signal: AbortSignal): Promise<string[]> {
  return withBucket(destination, async (bucket) => {
    const late: string[] = []
    for (const { key, size } of sample) {
      const found = await orGone(
        bucket.call('look at', key, signal, () =>
          bucket.client.send(new HeadObjectCommand({ Bucket: bucket.name, Key: key }), { abortSignal: signal }),
        ),
      )
      if (found?.ContentLength !== size) late.push(key)
    }
    return late
  })
}
