/** Opens and initializes the store of a configured repository, with secrets resolved and retries enabled. */
import type { RepositoryConfig } from '../config/schema.ts'
import { resolveSecret } from '../config/secrets.ts'
import { HoldfastError } from '../core/errors.ts'
import { createFolderStore } from './folder.ts'
import { guardWrites } from './repository-id.ts'
import { createRetryingStore } from './retrying.ts'
import type { Store } from './store.ts'
import type { BackoffOptions } from './tries.ts'

/**
 * Opens a repository. Reads always work; writes throw REPOSITORY_MISMATCH unless the store has the ID `config.id`.
 *
 * @param name - The name of the repository in the configuration, for error messages.
 */
export async function openStore(name: string, config: RepositoryConfig, retryOptions?: BackoffOptions): Promise<Store> {
  return guardWrites(await openUnguardedStore(config, retryOptions), { name, id: config.id, canBeUnmounted: config.type !== 's3' })
}

/** Opens a repository without checking its ID. Use it only to create or read that ID. */
export async function openUnguardedStore(config: RepositoryConfig, retryOptions?: BackoffOptions): Promise<Store> {
  return createRetryingStore(await openBackend(config), retryOptions)
}

async function openBackend(config: RepositoryConfig): Promise<Store> {
  if (config.type === 'folder') return createFolderStore(config.path)
  if (config.type === 'ssh') return (await import('./ssh.ts')).createSshStore(config)
  // Loaded lazily, because loading the AWS SDK takes longer than storing a small object.
  const { createS3Store } = await import('./s3.ts')
  return createS3Store({ ...config, credentials: await resolveS3Credentials(config) })
}

async function resolveS3Credentials({
  bucket,
  accessKeyId,
  secretAccessKey,
}: Extract<RepositoryConfig, { type: 's3' }>): Promise<{ accessKeyId: string; secretAccessKey: string } | undefined> {
  if (!accessKeyId && !secretAccessKey) return undefined
  if (!accessKeyId || !secretAccessKey) {
    throw new HoldfastError('CONFIG_INVALID', `the repository with the bucket ${bucket} has only one of accessKeyId and secretAccessKey`, {
      object: bucket,
      next: 'set both; or set neither, to use the environment variables of AWS',
    })
  }
  return { accessKeyId: await resolveSecret(accessKeyId), secretAccessKey: await resolveSecret(secretAccessKey) }
}
