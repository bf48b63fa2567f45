/** Schemas of `repositories`, including their storage class transitions, and of `archives`. */
import { z } from 'zod'
import { sshLoginFields } from '../util/settings/ssh.ts'
import { parseSizeBytes } from '../core/format.ts'
import { POINT_KINDS } from '../core/points/ids.ts'
import { STORAGE_CLASSES } from '../core/retention/storage-classes.ts'
import { bandwidthSchema, concurrentBackups } from '../util/settings/windows-and-bandwidth.ts'
import { awsKey, duration, file, localPath, name, plainUrl, secret, serverPath, size } from '../util/settings/values.ts'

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

/** An entry of `archives`: storage for the WAL segments that a database uploads with `holdfast wal push`. */
export const archiveSchema = z.strictObject({
  repository: name.describe('repository that stores the WAL segments'),
  keepWithin: duration
    .optional()
    .describe(
      'how long to keep WAL segments; by default forever. Segments that a recovery point needs are kept longer',
    ),
  compressionLevel: z.number().int().min(1).max(19).default(3).describe('zstd compression level'),
})

const limit = z
  .strictObject({
    warn: size.optional().describe('size of all backups above which Holdfast warns, like 80GB'),
    max: size.optional().describe('size above which new backups are refused. Nothing is deleted to free space'),
  })
  .refine(
    ({ warn, max }) => warn === undefined || max === undefined || parseSizeBytes(warn) < parseSizeBytes(max),
    'warn must be less than max',
  )
  .optional()
const site = name.optional().describe('site or region whose loss would make this repository unavailable, like east')
const commonFields = { site, limit, bandwidth: bandwidthSchema.optional(), concurrentBackups }

/** The settings of a repository that still apply after a change of its store. */
export const STORE_INDEPENDENT_SETTINGS = ['id', ...Object.keys(commonFields)]

/** A repository ID, which is a GUID. */
export const repositoryId = z.guid()
const id = repositoryId
  .optional()
  .describe('repository ID, which every write requires; holdfast repository init or attach sets it')

const s3Repository = z.strictObject({
  type: z.literal('s3'),
  id,
  bucket: z.string().describe('name of the bucket, which must exist'),
  region: z.string().default('us-east-1'),
  endpoint: plainUrl.optional().describe('URL of the S3 endpoint, if not AWS'),
  prefix: z.string().default('').describe('prefix of all keys'),
  caFile: file.optional().describe('CA certificate for verifying the endpoint, in PEM format'),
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
const folderRepository = z.strictObject({
  type: z.literal('folder'),
  id,
  path: localPath.describe('folder that all workers can reach'),
  ...commonFields,
})
const sshRepository = z.strictObject({
  type: z.literal('ssh'),
  id,
  host: z.string().describe('Linux host with GNU coreutils and findutils; its host key must be in known_hosts'),
  path: serverPath.regex(/^\//, 'must be an absolute path').describe('folder on that host, which must exist'),
  ...sshLoginFields,
  ...commonFields,
})
const azureRepository = z
  .strictObject({
    type: z.literal('azure'),
    id,
    account: z
      .string()
      .regex(/^[a-z0-9]{3,24}$/, 'must be 3 to 24 lower case letters and digits')
      .describe('name of the storage account'),
    container: z
      .string()
      .regex(/^[a-z0-9-]{3,63}$/, 'must be 3 to 63 lower case letters, digits and "-"')
      .describe('name of the container, which must exist'),
    prefix: z.string().default('').describe('prefix of all blob names'),
    endpoint: plainUrl
      .regex(/^[^?]*$/, 'must have no query; use sasToken')
      .optional()
      .describe('URL of the Blob service, if not https://ACCOUNT.blob.core.windows.net'),
    caFile: file.optional().describe('CA certificate for verifying the endpoint, in PEM format'),
    accountKey: secret
      .optional()
      .describe('a secret reference; without accountKey and sasToken, DefaultAzureCredential is used'),
    sasToken: secret.optional().describe('a secret reference to a shared access signature'),
    ...commonFields,
  })
  .refine(({ accountKey, sasToken }) => !accountKey || !sasToken, 'set only one of accountKey and sasToken')

/** An entry of `repositories`: an S3 bucket, an Azure container, a local directory, or a directory on an SSH host. */
export const repositorySchema = z.discriminatedUnion('type', [
  s3Repository,
  folderRepository,
  sshRepository,
  azureRepository,
])
/** The settings of a repository. `asOf` is not in holdfast.yaml: see `viewConfigAsOf`. */
export type RepositoryConfig = z.infer<typeof repositorySchema> & { asOf?: string }
export type SshRepositoryConfig = z.infer<typeof sshRepository>

/** Returns true for S3 and Azure, which charge for requests and cannot be unmounted. */
export const isObjectStorage = (
  repository?: RepositoryConfig,
): repository is Extract<RepositoryConfig, { type: 's3' | 'azure' }> =>
  repository?.type === 's3' || repository?.type === 'azure'
