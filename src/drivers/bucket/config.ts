/** Configuration schema of the `bucket` driver. */
import { z } from 'zod'
import { checkNameSchema, commonSourceFields, buildSchedulesSchema, buildVerifySchema } from '../../config/schema/source-common.ts'
import { retention, getDefaultRetention } from '../../config/schema/retention.ts'
import { awsKey, duration, secret, size } from '../../config/schema/values.ts'

const objectCheck = z.strictObject({
  name: checkNameSchema,
  key: z.string().describe('key of an object that must exist'),
  bytes: z.int().nonnegative().optional().describe('its size in bytes'),
  text: z.string().optional().describe('its whole content'),
})
const prefixCheck = z.strictObject({
  name: checkNameSchema,
  prefix: z.string().describe('prefix of keys to count'),
  atLeast: z.int().nonnegative().describe('how many objects with that prefix must exist'),
})

const replication = z.strictObject({
  within: duration.default('15m').describe('how long replication may take'),
  bucket: z.string().min(3).describe('bucket that the store replicates to'),
  region: z.string().optional().describe('region of that bucket. By default this and the next four keys are those of the source'),
  endpoint: z.url().optional(),
  caFile: z.string().optional(),
  accessKeyId: secret.optional(),
  secretAccessKey: secret.optional(),
})

const copyTo = z.strictObject({
  bucket: z.string().min(3).describe('another bucket, with versioning'),
  prefix: z.string().default('').describe('prefix of all keys there, like shop/'),
  region: z.string().optional().describe('region of that bucket. By default this and the next four keys are those of the source'),
  endpoint: z.url().optional().describe('address of its store. If source and target are in the same store, it copies the objects itself'),
  caFile: z.string().optional(),
  accessKeyId: secret.optional(),
  secretAccessKey: secret.optional(),
})

/** Schema of a source with `driver: bucket`, which backs up the objects of an S3-compatible bucket. */
export const bucketSource = z.strictObject({
  driver: z.literal('bucket'),
  ...commonSourceFields,
  schedules: buildSchedulesSchema('scheduled', 'incremental'),
  verify: buildVerifySchema(z.union([objectCheck, prefixCheck])),
  retention: retention.prefault(getDefaultRetention('bucket')),
  bucket: z.string().min(3).describe('name of the bucket'),
  region: z.string().default('us-east-1').describe('region of the bucket'),
  endpoint: z.url().optional().describe('address of the store if it is not AWS, like https://s3.example:9000'),
  caFile: z.string().optional().describe('certificate of the authority that signed the one of the endpoint, in PEM format'),
  accessKeyId: awsKey,
  secretAccessKey: awsKey,
  prefix: z.string().default('').describe('back up only keys with this prefix'),
  include: z.array(z.string()).default([]).describe('back up only these: keys, prefixes that end in "/", or globs'),
  exclude: z.array(z.string()).default([]).describe('leave these out; written in the same way'),
  tags: z.boolean().default(true).describe('back up tags, too; this needs one more request for each object'),
  etags: z.enum(['md5', 'opaque']).default('md5').describe('md5: ETags are MD5 sums, and are checked; opaque: they are something else'),
  replication: replication.optional().describe("check the store's own replication before every backup"),
  copyTo: copyTo.optional().describe('copy the objects to this bucket, instead of storing them in the repository'),
  packSize: size.default('256MB').describe('store small objects together, up to this size'),
  partSize: size.default('16MB').describe('part size for restoring large objects'),
  copyPartSize: size.default('512MB').describe('part size if the store copies large objects itself'),
  concurrency: z.int().min(1).max(64).default(8).describe('how many small objects to read at once'),
})
export type BucketSourceConfig = z.infer<typeof bucketSource>
