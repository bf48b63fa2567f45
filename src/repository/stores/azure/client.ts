/** Configures the Azure Blob Storage client, and translates its errors. */
import { ContainerClient, StorageSharedKeyCredential } from '@azure/storage-blob'
import { errors, HoldfastError, messageOf } from '../../../core/errors.ts'
import { isSilenceCode } from '../../../util/network/circuit-breaker.ts'
import { createAgent, TLS_ERROR_CODE, TRANSIENT_STATUSES } from '../http.ts'
import { objectNotFoundError } from '../store.ts'

/**
 * The settings of an `azure` repository, with resolved secrets. Without `accountKey` and `sasToken`,
 * `DefaultAzureCredential` is used.
 */
export interface AzureOptions {
  account: string
  container: string
  prefix: string
  endpoint?: string
  caFile?: string
  accountKey?: string
  sasToken?: string
  /** Socket idle timeout; 60 s by default. */
  idleMs?: number
}

/**
 * Creates a client for the container, without the SDK's own retries. Sends no request. `close` fails the requests in
 * flight.
 */
export async function createAzureClient(options: AzureOptions) {
  const { account, endpoint = `https://${account}.blob.core.windows.net`, sasToken } = options
  const url = `${endpoint.replace(/\/+$/, '')}/${options.container}`
  // The SDK passes `agent` on to its HTTP pipeline, although its types omit the option.
  const createSettings = () => ({ agent: createAgent(url, options), retryOptions: { maxTries: 1 } })
  const settings = createSettings()
  const query = sasToken ? `?${sasToken.replace(/^\?/, '')}` : ''
  return {
    container: new ContainerClient(url + query, await createCredential(options), settings),
    close: () => settings.agent.destroy(),
    peer: {
      key: url,
      // A denied request is an answer too, so the probe needs no credentials.
      probe(abortSignal: AbortSignal) {
        const own = createSettings()
        return new ContainerClient(url, undefined, own)
          .getProperties({ abortSignal })
          .catch((error: unknown) => !isSilenceCode(parseAzureError(error).code))
          .finally(() => own.agent.destroy())
      },
    },
  }
}

async function createCredential({ account, accountKey, sasToken }: AzureOptions) {
  if (accountKey !== undefined) return new StorageSharedKeyCredential(account, accountKey)
  return sasToken === undefined ? new (await import('@azure/identity')).DefaultAzureCredential() : undefined
}

/** Returns the HTTP status of an SDK error, and the error code of the service or the socket. */
export function parseAzureError(error: unknown) {
  const { name, statusCode, code, details } = error as Error & {
    statusCode?: number
    code?: string
    details?: { errorCode?: string }
  }
  return { status: statusCode, code: details?.errorCode ?? code ?? name }
}

/** The advice for a blob in the archive tier. */
export const REHYDRATE_HINT =
  'rehydrate the blobs of the recovery point with "az storage blob set-tier --tier Cool", or use a replica'

/**
 * Converts an SDK error to a `HoldfastError`. The SDK error is not kept as the cause, because its request can contain a
 * SAS token.
 *
 * @see https://learn.microsoft.com/rest/api/storageservices/blob-service-error-codes
 */
export function toAzureStoreError(error: unknown, store: string, action: string, key: string): HoldfastError {
  if (error instanceof HoldfastError) return error
  const { status, code } = parseAzureError(error)
  const reason = messageOf(error).split('\nRequestId:')[0]?.replaceAll('\n', ' ')
  const text = `Cannot ${action} ${key} in ${store}: ${status ? `${status} ` : ''}${code}${reason ? `: ${reason}` : ''}`
  const advise = (next: string) => ({ object: key, next })
  if (code === 'ContainerNotFound')
    return errors.notFound(text, advise('create the container, or correct repositories.*.container'))
  if (status === 404) return objectNotFoundError(store, key)
  if (code === 'BlobArchived' || code === 'BlobBeingRehydrated')
    return errors.pointArchived(text, advise(REHYDRATE_HINT))
  if (status === 401 || status === 403 || (/Authentication|Credential/.test(code) && !text.includes('network_error')))
    return errors.storeDenied(
      text,
      advise('correct accountKey or sasToken, or use an identity with the role Storage Blob Data Contributor'),
    )
  if (TLS_ERROR_CODE.test(code))
    return errors.storeUnreachable(text, {
      ...advise('set caFile to the CA certificate of the endpoint'),
      retryable: false,
    })
  const retryable = status === undefined || status === 200 || code === 'Md5Mismatch' || TRANSIENT_STATUSES.has(status)
  return errors.storeUnreachable(text, { object: key, retryable })
}
