/** The description of a type of store, which is available without loading its code, and the settings of all types. */
import { z } from 'zod'
import { parseSizeBytes } from '../../core/format.ts'
import { file, name, size } from '../../util/settings/values.ts'
import { bandwidthSchema, concurrentBackups } from '../../util/settings/windows-and-bandwidth.ts'
import type { StoreCapabilities } from './store.ts'

/** Where a repository is. A field is absent if it does not apply to the type of store. */
export interface StoreLocation {
  /** The location in messages, without credentials and endpoint, such as `/var/backups` or `s3://bucket/prefix`. */
  name: string
  /** The repository's folder in the file system of this machine. */
  localPath?: string
  /** The host that the program `ssh` connects to. */
  sshHost?: string
  /** The URL of the service, if it is not the provider's own. */
  endpoint?: string
  /** The repository's prefix in its bucket or container. */
  prefix?: string
  /** The repository's bucket, if a source with `driver: bucket` could contain it. */
  bucket?: string
}

export interface StoreDescription<Schema extends z.ZodType> {
  /** The schema of an entry of `repositories`, with a literal `type`, `id` and `commonFields`. */
  schema: Schema
  /** The name of the type on the web page, such as `S3 bucket`. */
  label: string
  /** The form of a URL in help texts, such as `s3://bucket/prefix`. */
  urlFormat: string
  capabilities: StoreCapabilities
  /** Returns the settings for a URL and the provider's environment variables, or undefined for any other text. */
  parseUrl(url: string): z.infer<Schema> | undefined
  locate(config: z.infer<Schema>): StoreLocation
  /** The environment variable of each secret setting, whose value `init` and `repository move` save for the service. */
  secretVariables?: Record<string, string>
  /**
   * Selects the secret settings to save from those whose variables are set; by default all.
   *
   * @throws INPUT_INVALID if a service could not use the credentials of this environment.
   */
  selectSecrets?(available: string[]): string[]
}

/** Returns the location of a repository in object storage. `root` is the URL of its bucket or container. */
export const locateBelow = (root: string, { prefix, endpoint }: { prefix: string; endpoint?: string }) => ({
  name: prefix ? `${root}/${prefix}` : root,
  prefix,
  endpoint,
})

/** The setting `caFile` of the stores that use HTTP. */
export const caFile = file.optional().describe('CA certificate for verifying the endpoint, in PEM format')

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
/** The settings of every repository, apart from `type` and `id`. */
export const commonFields = { site, limit, bandwidth: bandwidthSchema.optional(), concurrentBackups }

/** The settings of a repository that still apply after a change of its store. */
export const STORE_INDEPENDENT_SETTINGS = ['id', ...Object.keys(commonFields)]

/** A repository ID, which is a GUID. */
export const repositoryId = z.guid()
/** The setting `id` of every repository. */
export const id = repositoryId
  .optional()
  .describe('repository ID, which every write requires; holdfast repository init or attach sets it')
