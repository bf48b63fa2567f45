/** The settings and the description of a repository in an S3 bucket. */
import { resolve } from 'node:path'
import { z } from 'zod'
import { errors } from '../../../core/errors.ts'
import { POINT_KINDS } from '../../../core/points/ids.ts'
import { STORAGE_CLASSES } from '../../../core/retention/storage-classes.ts'
import { awsKey, duration, plainUrl, secret } from '../../../util/settings/values.ts'
import { caFile, commonFields, id, locateBelow, type StoreDescription } from '../description.ts'

const transitionsSchema = z
  .array(
    z.strictObject({
      after: duration.describe('minimum age of the backups to move, like 30d'),
      storageClass: z.enum(STORAGE_CLASSES),
      kinds: z.array(z.enum(POINT_KINDS)).min(1).optional().describe('move only these kinds of backups'),
    }),
  )
  .optional()
  .describe('move old backups to cheaper storage classes')

/** Settings for retrieving recovery points from an archive storage class. */
export const retrievalSchema = z
  .strictObject({
    tier: z.enum(['Expedited', 'Standard', 'Bulk']).default('Standard').describe('speed and price of the retrieval'),
    days: z
      .number()
      .int()
      .min(1)
      .max(365)
      .default(7)
      .describe('number of days for which retrieved data stays readable'),
    pollInterval: duration.default('15m').describe('polling interval while waiting for the retrieval'),
  })
  .optional()
  .describe('how to retrieve backups from GLACIER and DEEP_ARCHIVE')

const schema = z.strictObject({
  type: z.literal('s3'),
  id,
  bucket: z.string().describe('name of the bucket, which must exist'),
  region: z.string().default('us-east-1'),
  endpoint: plainUrl.optional().describe('URL of the S3 endpoint, if not AWS'),
  prefix: z.string().default('').describe('prefix of all keys'),
  caFile,
  accessKeyId: awsKey,
  secretAccessKey: secret.optional(),
  storageClass: z.string().optional().describe('storage class for backups, like STANDARD_IA'),
  transitions: transitionsSchema,
  retrieval: retrievalSchema,
  checksums: z
    .boolean()
    .default(true)
    .describe('send CRC32 checksum headers; set it to false if the store rejects them'),
  conditionalWrites: z
    .enum(['auto', 'native', 'emulated'])
    .default('auto')
    .describe(
      'how overwriting is prevented: native sends If-None-Match, emulated checks before and after each write, auto tests the store',
    ),
  ...commonFields,
})

export type S3RepositoryConfig = z.infer<typeof schema>

export const s3: StoreDescription<typeof schema> = {
  schema,
  label: 'S3 bucket',
  urlFormat: 's3://bucket/prefix',
  capabilities: { isObjectStorage: true, hasChecksums: true, hasVersions: true, canExtendLocks: true },
  parseUrl(url) {
    const [, bucket, prefix = ''] = /^s3:\/\/([^/]+)\/?(.*)$/.exec(url) ?? []
    if (!bucket) return undefined
    const { env } = process
    const endpoint = env['AWS_ENDPOINT_URL_S3'] || env['AWS_ENDPOINT_URL'] || undefined
    const region = env['AWS_REGION'] || env['AWS_DEFAULT_REGION'] || 'us-east-1'
    const caFile = env['AWS_CA_BUNDLE'] ? resolve(env['AWS_CA_BUNDLE']) : undefined
    return { type: 's3', bucket, prefix, region, endpoint, caFile, checksums: true, conditionalWrites: 'auto' }
  },
  locate: (config) => ({ ...locateBelow(`s3://${config.bucket}`, config), bucket: config.bucket }),
  secretVariables: { accessKeyId: 'AWS_ACCESS_KEY_ID', secretAccessKey: 'AWS_SECRET_ACCESS_KEY' },
  selectSecrets(available) {
    const hasKeys = available.length > 0
    const variable = hasKeys ? 'AWS_SESSION_TOKEN' : 'AWS_PROFILE'
    if (!process.env[variable]) return available
    const reason = hasKeys ? 'temporary credentials expire' : 'a service would not use that profile'
    throw errors.inputInvalid(`Cannot use the credentials of this shell: ${variable} is set, and ${reason}`, {
      object: variable,
      next: `unset ${variable}. Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY to a permanent key, or unset them to use this machine's role`,
    })
  },
}
