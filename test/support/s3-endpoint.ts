/** Opens stores and repositories on any S3 server of the toolbox. */
import type { S3Endpoint } from '../../scripts/toolbox/s3.ts'
import type { S3Options } from '../../src/repository/stores/s3/client.ts'
import { createS3Store } from '../../src/repository/stores/s3/store.ts'

/** Returns the address and the keys of a server, as the settings of a repository or source name them. */
export const getAccess = ({ endpoint, caFile, accessKeyId, secretAccessKey }: S3Endpoint) => ({
  endpoint,
  caFile,
  accessKeyId,
  secretAccessKey,
})

/** Opens a store without retries in an existing bucket. The caller must close it. */
export function openS3Store(server: S3Endpoint, bucket: string, options: Partial<S3Options> = {}) {
  const { endpoint, caFile, ...credentials } = getAccess(server)
  return createS3Store({ bucket, region: 'us-east-1', prefix: '', endpoint, caFile, credentials, ...options })
}
