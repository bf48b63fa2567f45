/**
 * Sends requests to the JSON API of Google Cloud Storage, and translates their errors.
 *
 * Requests use the SDK's transport instead of its `Bucket` and `File`, because each needs an abort signal, the store's
 * connection pool and a check of the raw response.
 */
import { addAbortListener } from 'node:events'
import { readFile } from 'node:fs/promises'
import { get } from 'node:http'
import { Storage } from '@google-cloud/storage'
import { IdentityPoolClient, type IdentityPoolClientOptions, JWT, type JWTInput } from 'google-auth-library'
import { errors, HoldfastError, messageOf } from '../../../core/errors.ts'
import { isSilenceCode } from '../../../util/network/circuit-breaker.ts'
import { createAgent, TLS_ERROR_CODE, TRANSIENT_STATUSES } from '../http.ts'
import type { GcsRepositoryConfig } from './config.ts'

/** `idleMs` is the timeout of an idle socket and of a request for an access token; 60 s by default. */
export type GcsOptions = Omit<GcsRepositoryConfig, 'type'> & { idleMs?: number }
export type GcsClient = ReturnType<typeof createGcsClient>

type Transport = Storage['storageTransport']
export type GcsRequest = Parameters<Transport['makeRequest']>[0]

const CREDENTIALS_HINT =
  'correct keyFile or the Application Default Credentials, and grant the role Storage Object User on the bucket'

/** Creates a client without the SDK's own retries. Sends no request. `close` fails the requests in flight. */
export function createGcsClient(options: GcsOptions) {
  const { bucket, idleMs = 60_000 } = options
  const endpoint = (options.endpoint ?? 'https://storage.googleapis.com').replace(/\/+$/, '')
  const prefix = options.prefix.replace(/^\/+|\/+$/g, '')
  const name = `gs://${bucket}${prefix && `/${prefix}`}`
  const root = prefix && `${prefix}/`
  const bucketUrl = `${endpoint}/storage/v1/b/${bucket}`
  const agent = createAgent(endpoint, options)
  const authenticate = createAuthenticator(name, { ...options, endpoint, idleMs })
  return {
    name,
    /** The repository's prefix with a final slash, or an empty string. */
    root,
    bucketUrl,
    uploadUrl: `${endpoint}/upload/storage/v1/b/${bucket}/o`,
    getObjectUrl: (key: string) => `${bucketUrl}/o/${encodeURIComponent(root + key)}`,
    close: () => agent.destroy(),
    peer: { key: bucketUrl, probe: (signal: AbortSignal) => probeServer(bucketUrl, options, signal) },

    /** Sends one request. Throws the reason of its signal, or an error that begins "Cannot `action` `key`". */
    async send<Body>(action: string, key: string, request: GcsRequest) {
      try {
        const transport = await authenticate(request.signal)
        // A resumable upload uses the status 308 for "continue".
        return await transport.makeRequest<Body>({ agent, redirect: 'manual', responseType: 'json', ...request })
      } catch (error) {
        request.signal?.throwIfAborted()
        throw toGcsStoreError(error, name, action, key)
      }
    },
  }
}

/** A denied request is an answer too, so the probe needs no credentials. */
function probeServer(url: string, options: GcsOptions, signal: AbortSignal): Promise<boolean> {
  const agent = createAgent(url, options)
  return new Promise<boolean>((resolve) => {
    const request = get(url, { agent, signal }, () => resolve(true))
    request.on('error', ({ code }: NodeJS.ErrnoException) => resolve(!isSilenceCode(code)))
  }).finally(() => agent.destroy())
}

/**
 * Returns a function that provides a transport with a valid access token. The token is requested separately, so that a
 * 404 from the token service is not mistaken for a missing object, and so that the wait has a limit.
 */
function createAuthenticator(name: string, { endpoint, keyFile, idleMs }: GcsOptions & { idleMs: number }) {
  let current: Promise<Transport> | undefined
  const clientOptions = { transporterOptions: { timeout: idleMs } }
  const createTransport = async () =>
    new Storage({
      apiEndpoint: endpoint,
      useAuthWithCustomEndpoint: true,
      ...(keyFile !== undefined && (await readKeyFile(keyFile, clientOptions))),
      // No request needs a project. Without one, the SDK would ask gcloud and the metadata service for it.
      projectId: 'unused',
      retryOptions: { autoRetry: false },
      clientOptions,
    }).storageTransport

  return async (signal?: AbortSignal | null): Promise<Transport> => {
    current ??= createTransport()
    const transport = await current.catch((error: unknown) => {
      current = undefined
      throw error
    })
    const { promise: interrupted, reject } = Promise.withResolvers<never>()
    const timer = setTimeout(() => reject(Object.assign(new Error('no answer'), { code: 'ETIMEDOUT' })), idleMs)
    const listener = signal && addAbortListener(signal, reject)
    try {
      await Promise.race([transport.authClient.getAccessToken(), interrupted])
      return transport
    } catch (error) {
      // The SDK would make later callers wait for the same token request.
      current = undefined
      const { status, code } = error as SdkError
      const text = `Cannot get an access token for ${name}: ${describeFailure(error)}`
      const isTransient = status ? TRANSIENT_STATUSES.has(status) : NETWORK_ERROR_CODE.test(String(code))
      if (isTransient) throw errors.storeUnreachable(text, { object: name })
      throw errors.storeDenied(text, { object: name, next: CREDENTIALS_HINT })
    } finally {
      clearTimeout(timer)
      listener?.[Symbol.dispose]()
    }
  }
}

const NETWORK_ERROR_CODE = /^(ECONN|EPIPE|ETIMEDOUT|ENOTFOUND|EAI_AGAIN|E(HOST|NET)UNREACH|TimeoutError)/

const SCOPES = ['https://www.googleapis.com/auth/devstorage.read_write']

/**
 * Returns the SDK's options for a key file. The usual kinds of key get their own client, because google-auth-library
 * 11.4 prints a deprecation warning for each use of `credentials`.
 */
async function readKeyFile(file: string, clientOptions: object) {
  try {
    // Always an object, because the SDK would search for default credentials otherwise.
    const key: JWTInput & IdentityPoolClientOptions = { ...JSON.parse(await readFile(file, 'utf8')) }
    const options = { ...clientOptions, scopes: SCOPES }
    if (key.type === 'external_account' && key.credential_source?.file)
      return { authClient: new IdentityPoolClient({ ...key, ...options }) }
    if (key.type !== 'service_account') return { credentials: key }
    const authClient = new JWT(options)
    authClient.fromJSON(key)
    return { authClient }
  } catch (error) {
    // The message of a syntax error quotes the file.
    const reason = error instanceof SyntaxError ? 'it is not JSON' : messageOf(error)
    throw errors.configInvalid(`Cannot read keyFile ${file}: ${reason}`, {
      object: file,
      next: 'set keyFile to the JSON key of a service account, and let the worker read it',
    })
  }
}

type SdkError = { status?: number; code?: string | number; errors?: { reason?: string }[] }

/** Omits the query of a URL, because the ID of an upload session is a credential. */
const describeFailure = (error: unknown) => messageOf(error).replace(/\?\S+/g, '').replace(/\s+/g, ' ').slice(0, 500)

/** Returns true if the service answered a request of `send` with one of these HTTP statuses. */
export const hasStatus = (error: unknown, ...statuses: number[]): boolean =>
  error instanceof HoldfastError && statuses.includes(error.details['status'] as number)

/** Returns true if the service refused a request of `send` because of a retention period or a hold. */
export const isLockedError = (error: unknown): boolean =>
  error instanceof HoldfastError && error.details['isLocked'] === true

/**
 * Converts an SDK error to a `HoldfastError`. The SDK error is not kept as the cause, because it contains the request.
 *
 * @see https://cloud.google.com/storage/docs/json_api/v1/status-codes
 */
export function toGcsStoreError(error: unknown, store: string, action: string, key: string): HoldfastError {
  if (error instanceof HoldfastError) return error
  const { status, code, errors: causes } = error as SdkError
  const reason = describeFailure(error)
  const text = `Cannot ${action} ${key} in ${store}: ${status ? `${status} ` : ''}${reason}`
  const isLocked = ['retentionPolicyNotMet', 'objectUnderActiveHold'].includes(causes?.[0]?.reason ?? '')
  const facts = { object: key, details: { status, isLocked } }
  // Callers handle a missing object or upload, which leaves a missing bucket.
  if (status === 404)
    return errors.notFound(text, { ...facts, next: 'create the bucket, or correct repositories.*.bucket' })
  if (status === 401 || status === 403) return errors.storeDenied(text, { ...facts, next: CREDENTIALS_HINT })
  if (TLS_ERROR_CODE.test(String(code)))
    return errors.storeUnreachable(text, {
      ...facts,
      next: 'set caFile to the CA certificate of the endpoint',
      retryable: false,
    })
  // The service has no separate error code for data that was damaged in transit.
  const isDamaged = status === 400 && /\bMD5\b/i.test(reason)
  return errors.storeUnreachable(text, { ...facts, retryable: !status || isDamaged || TRANSIENT_STATUSES.has(status) })
}

/** Creates the error for a successful status with the wrong content, such as the maintenance page of a proxy. */
export const invalidResponseError = (store: string, key: string, expected: string): HoldfastError =>
  errors.storeUnreachable(`Cannot access ${key} in ${store}: its server sent a response that is not ${expected}`, {
    object: key,
    next: 'check the endpoint, and any proxy between this host and Google Cloud Storage',
  })
