/** Converts between the URL of a repository and its settings. */
import { resolve } from 'node:path'
import { errors } from '../core/errors.ts'
import type { RepositoryConfig } from './config.ts'

/**
 * Parses a repository URL: `folder:/path`, `ssh://user@host:port/path` or `s3://bucket/prefix`. For S3, reads
 * AWS_ENDPOINT_URL, AWS_REGION and AWS_CA_BUNDLE from the environment.
 */
export function parseRepository(url: string): RepositoryConfig {
  if (url.startsWith('folder:')) return { type: 'folder', path: resolve(url.slice('folder:'.length)) }
  const [, user, host, port, path] = /^ssh:\/\/(?:([^@/]+)@)?([^@/:]+)(?::(\d+))?(\/.+)$/.exec(url) ?? []
  if (host && path) return { type: 'ssh', host, path, ...(user && { user }), ...(port && { port: Number(port) }) }
  const [, account, container, prefix = ''] = /^azure:\/\/([a-z0-9]+)\/([a-z0-9-]+)(?:\/([^?]*))?$/.exec(url) ?? []
  if (account && container) return { type: 'azure', account, container, prefix, ...readAzureEnvironment() }
  const found = /^s3:\/\/([^/]+)\/?(.*)$/.exec(url)
  if (!found?.[1])
    throw errors.inputInvalid(`"${url}" is not the address of a repository`, {
      object: url,
      next: 'use folder:/path, s3://bucket/prefix, azure://account/container/prefix or ssh://user@host/path',
    })
  const { env } = process
  const endpoint = env['AWS_ENDPOINT_URL_S3'] || env['AWS_ENDPOINT_URL']
  const region = env['AWS_REGION'] || env['AWS_DEFAULT_REGION'] || undefined
  const caFile = env['AWS_CA_BUNDLE'] && resolve(env['AWS_CA_BUNDLE'])
  const location = {
    bucket: found[1],
    prefix: found[2] ?? '',
    region: region ?? 'us-east-1',
    endpoint: endpoint || undefined,
  }
  return { type: 's3', ...location, caFile: caFile || undefined, checksums: true, conditionalWrites: 'auto' }
}

/** Returns the settings for `azure://account/container/prefix`, from the environment variables of the Azure CLI. */
function readAzureEnvironment() {
  const refer = (variable: string) => (process.env[variable] ? `\${env:${variable}}` : undefined)
  const sasToken = refer('AZURE_STORAGE_SAS_TOKEN')
  const endpoint = process.env['AZURE_STORAGE_SERVICE_ENDPOINT'] || undefined
  return { endpoint, ...(sasToken ? { sasToken } : { accountKey: refer('AZURE_STORAGE_KEY') }) }
}

/**
 * Returns the location of a repository without credentials, such as `/var/backups` or
 * `s3://bucket/prefix at minio:9000`.
 */
export function formatRepositoryLocation(repository: RepositoryConfig): string {
  if (repository.type === 'folder') return repository.path
  if (repository.type === 'ssh')
    return `ssh://${repository.host}${repository.port ? `:${repository.port}` : ''}${repository.path}`
  const { prefix, endpoint } = repository
  const root =
    repository.type === 's3' ? `s3://${repository.bucket}` : `azure://${repository.account}/${repository.container}`
  return `${root}${prefix && `/${prefix}`}${endpoint ? ` at ${new URL(endpoint).host}` : ''}`
}
