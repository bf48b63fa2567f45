/** Errors of the S3 client, as errors of a store. */
import { HoldfastError, messageOf } from '../core/errors.ts'
import { objectNotFoundError } from './problems.ts'

interface S3ErrorDetails {
  name: string
  message: string
  status: number | undefined
  network: string | undefined
}

const TRANSIENT_STATUSES = new Set([408, 429, 500, 502, 503, 504])
const TLS_ERROR_CODE = /CERT|SELF_SIGNED|UNABLE_TO|ERR_SSL|EPROTO/
const CLOCK_SKEW_ERRORS = new Set(['RequestTimeTooSkewed', 'RequestExpired'])

/** Extracts the name, message, HTTP status and socket error code from an SDK error. */
export function parseS3Error(error: unknown): S3ErrorDetails {
  const { name = 'Error', code, $metadata } = (error ?? {}) as { name?: string; code?: unknown; $metadata?: { httpStatusCode?: number } }
  return { name, message: messageOf(error), status: $metadata?.httpStatusCode, network: typeof code === 'string' ? code : undefined }
}

/**
 * Converts an SDK error to a `HoldfastError` with a store error code. Returns a `HoldfastError` or `AbortError` unchanged.
 *
 * @param action - A verb for the message, such as `read`.
 * @param key - The object key without the repository's prefix.
 */
export function toS3StoreError(error: unknown, store: string, action: string, key: string): unknown {
  if (error instanceof HoldfastError) return error
  const { name, message, status, network } = parseS3Error(error)
  if (name === 'AbortError') return error
  const what = `Cannot ${action} ${key} in ${store}: ${status ? `${status} ` : ''}${name}${message && message !== name ? `: ${message}` : ''}`
  const options = { object: key, cause: error }
  if (CLOCK_SKEW_ERRORS.has(name))
    return new HoldfastError('STORE_DENIED', what, {
      ...options,
      next: 'correct the clock of the worker: the store rejects requests with a wrong time',
    })
  if (name === 'NoSuchBucket')
    return new HoldfastError('NOT_FOUND', what, { ...options, next: 'create the bucket, or correct repositories.*.bucket' })
  if (name === 'InvalidObjectState') return new HoldfastError('POINT_ARCHIVED', what, options)
  if (status === 401 || status === 403) return new HoldfastError('STORE_DENIED', what, options)
  if (status === 404) return objectNotFoundError(store, key, error)
  if (status === 409 && name !== 'BucketNotEmpty') return new HoldfastError('STORE_UNREACHABLE', what, options)
  if (status === 501) return new HoldfastError('STORE_UNSUPPORTED', what, options)
  if (name === 'CredentialsProviderError')
    return new HoldfastError('STORE_DENIED', what, {
      ...options,
      next: 'set accessKeyId and secretAccessKey in holdfast.yaml, or the environment variables of AWS',
    })
  if (network && TLS_ERROR_CODE.test(network))
    return new HoldfastError('STORE_UNREACHABLE', what, {
      ...options,
      retryable: false,
      next: 'set caFile to the certificate of the authority that signed the one of the endpoint',
    })
  return new HoldfastError('STORE_UNREACHABLE', what, { ...options, retryable: isTransient(status) })
}

/** Returns true if no response arrived, a 200 response failed midway, or the status asks for a retry. */
function isTransient(status: number | undefined): boolean {
  return status === undefined || status === 200 || TRANSIENT_STATUSES.has(status)
}
