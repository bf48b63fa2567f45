/** The settings and the description of a repository in a bucket of Google Cloud Storage. */
import { resolve } from 'node:path'
import { z } from 'zod'
import { credentialFile, plainUrl } from '../../../util/settings/values.ts'
import { caFile, commonFields, id, locateBelow, type StoreDescription } from '../description.ts'

const schema = z.strictObject({
  type: z.literal('gcs'),
  id,
  bucket: z
    .string()
    .regex(/^[a-z0-9._-]{3,222}$/, 'must be 3 to 222 lower case letters, digits, ".", "_" and "-"')
    .describe('name of the bucket, which must exist'),
  prefix: z.string().default('').describe('prefix of all object names'),
  endpoint: plainUrl.optional().describe('URL of the service, if not https://storage.googleapis.com'),
  caFile,
  keyFile: credentialFile
    .optional()
    .describe('JSON key of a service account; by default Application Default Credentials are used'),
  ...commonFields,
})

export type GcsRepositoryConfig = z.infer<typeof schema>

export const gcs: StoreDescription<typeof schema> = {
  schema,
  label: 'Google Cloud Storage bucket',
  urlFormat: 'gs://bucket/prefix',
  capabilities: { isObjectStorage: true },
  parseUrl(url) {
    const [, bucket, prefix = ''] = /^gs:\/\/([a-z0-9._-]+)(?:\/(.*))?$/.exec(url) ?? []
    if (!bucket) return undefined
    const { GOOGLE_APPLICATION_CREDENTIALS: keyFile, CLOUDSDK_API_ENDPOINT_OVERRIDES_STORAGE: api } = process.env
    // gcloud's variable includes the path of the API.
    const endpoint = api?.replace(/\/storage\/v1\/?$/, '') || undefined
    return { type: 'gcs', bucket, prefix, endpoint, keyFile: keyFile ? resolve(keyFile) : undefined }
  },
  locate: (config) => locateBelow(`gs://${config.bucket}`, config),
}
