/** Configuration schema of the `bucket` driver. */
import { z } from 'zod'
import {
  checkNameSchema,
  commonSourceFields,
  buildSchedulesSchema,
  buildRestoreSchema,
  buildVerifySchema,
} from '../../driver-kit/source-config.ts'
import { retention } from '../../driver-kit/retention-config.ts'
import { awsKey, credential, duration, file, plainUrl, secret, size } from '../../util/settings/values.ts'
import { describeDriver } from '../../driver-kit/description.ts'
import { withKind } from '../../util/settings/setting-kinds.ts'

const objectCheck = z.strictObject({
  name: checkNameSchema,
  key: z.string().describe('key of an object that must exist'),
  bytes: z.int().nonnegative().optional().describe('expected size in bytes'),
  text: z.string().optional().describe('expected content'),
})
const prefixCheck = z.strictObject({
  name: checkNameSchema,
  prefix: z.string().describe('prefix of keys to count'),
  atLeast: z.int().nonnegative().describe('minimum number of objects with the prefix'),
})

const replication = z.strictObject({
  within: duration.default('15m').describe('maximum replication lag'),
  bucket: z.string().min(3).describe('bucket that the store replicates to'),
  region: z
    .string()
    .optional()
    .describe('region of that bucket. Region, endpoint, caFile and credentials default to the source'),
  endpoint: plainUrl.optional(),
  caFile: file.optional(),
  accessKeyId: credential.optional(),
  secretAccessKey: secret.optional(),
})

const copyTo = z.strictObject({
  bucket: z.string().min(3).describe('target bucket, which must have versioning enabled'),
  prefix: z.string().default('').describe('key prefix in the target bucket, like shop/'),
  region: z
    .string()
    .optional()
    .describe('region of that bucket. Region, endpoint, caFile and credentials default to the source'),
  endpoint: plainUrl
    .optional()
    .describe('URL of the target endpoint. If it is the endpoint of the source, objects are copied server-side'),
  caFile: file.optional(),
  accessKeyId: credential.optional(),
  secretAccessKey: secret.optional(),
})

/** Schema of a source with `driver: bucket`, which backs up the objects of an S3-compatible bucket. */
export const bucketSource = z.strictObject({
  driver: z.literal('bucket'),
  ...commonSourceFields,
  schedules: buildSchedulesSchema('scheduled', 'incremental'),
  verify: buildVerifySchema(z.union([objectCheck, prefixCheck])),
  retention: retention.prefault({ kinds: { scheduled: { keepLast: 7 }, incremental: { keepLast: 30 } } }),
  bucket: z.string().min(3).describe('name of the bucket'),
  region: z.string().default('us-east-1').describe('region of the bucket'),
  endpoint: plainUrl.optional().describe('URL of the S3 endpoint, if not AWS, like https://s3.example:9000'),
  caFile: file.optional().describe('CA certificate for verifying the endpoint, in PEM format'),
  accessKeyId: awsKey,
  secretAccessKey: withKind('secret', awsKey),
  restore: buildRestoreSchema('accessKeyId=${env:ID} secretAccessKey=${env:KEY}'),
  prefix: z.string().default('').describe('back up only keys with this prefix'),
  include: z
    .array(z.string())
    .default([])
    .describe('keys, prefixes that end in "/", or globs to back up; by default all objects'),
  exclude: z.array(z.string()).default([]).describe('objects to exclude, in the same syntax as include'),
  tags: z.boolean().default(true).describe('also back up object tags, which costs one extra request per object'),
  etags: z
    .enum(['md5', 'opaque'])
    .default('md5')
    .describe('md5: ETags are MD5 checksums and are verified; opaque: they are not checksums'),
  replication: replication.optional().describe("check the store's own replication before every backup"),
  copyTo: copyTo.optional().describe('copy the objects to this bucket, instead of storing them in the repository'),
  segmentSize: size.default('256MB').describe('size of the files in the repository that contain the objects'),
  partSize: size.default('16MB').describe('part size for restoring large objects'),
  copyPartSize: size.default('512MB').describe('part size for server-side copies of large objects'),
  concurrency: z.int().min(1).max(64).default(8).describe('number of small objects to read concurrently'),
})
export type BucketSourceConfig = z.infer<typeof bucketSource>

/** The entry of this driver in the registry. */
export const bucket = describeDriver(bucketSource, 'native', ({ endpoint, restore }) => ({
  urls: endpoint ? [endpoint] : [],
  restoreLogin: restore?.connection,
}))
