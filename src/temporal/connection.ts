/** Connects clients and workers to the Temporal server that runs Holdfast, using Temporal's environment profile. */
import { existsSync } from 'node:fs'
import {
  Client,
  Connection,
  type ConnectionOptions,
  defaultGrpcRetryOptions,
  isGrpcServiceError,
  makeGrpcRetryInterceptor,
} from '@temporalio/client'
import { NamespaceNotFoundError } from '@temporalio/common'
import { type ClientConnectConfig, loadClientConnectConfig } from '@temporalio/envconfig'
import { errors, type HoldfastError, messageOf } from '../core/errors.ts'

/** gRPC status codes. */
const CANCELLED = 1
const NOT_FOUND = 5

export interface TemporalEndpoint {
  address: string
  namespace: string
}

/**
 * Connects a client. The caller must close `client.connection`.
 *
 * @throws TEMPORAL_UNREACHABLE if the connection fails.
 * @throws CONFIG_INVALID if the environment profile cannot be read.
 */
export async function connectClient({ address, namespace }: TemporalEndpoint): Promise<Client> {
  const settings = connectionSettings(address)
  try {
    return new Client({ connection: await openConnection(settings), namespace })
  } catch (cause) {
    throw temporalUnreachableError(address, cause)
  }
}

/** Opens a connection that is safe to close at any time. A call that waits for a retry then fails with the gRPC status CANCELLED. */
export const openConnection = (options: ConnectionOptions): Promise<Connection> =>
  Connection.connect({ ...options, connectTimeout: '10s', interceptors: [retryUntilClosed] })

type Interceptor = ReturnType<typeof makeGrpcRetryInterceptor>
type GrpcCall = ReturnType<Parameters<Interceptor>[1]>

/** The SDK 1.24 retries from a timer. If the connection was closed meanwhile, gRPC throws in that timer, which would crash the process. */
const retryUntilClosed: Interceptor = (options, nextCall) =>
  makeGrpcRetryInterceptor(defaultGrpcRetryOptions())(options, (attempt) => {
    try {
      return nextCall(attempt)
    } catch (error) {
      return createCancelledCall(messageOf(error))
    }
  })

function createCancelledCall(details: string): GrpcCall {
  const ignore = () => {}
  return {
    start(metadata, listener) {
      listener?.onReceiveMessage?.(null)
      listener?.onReceiveStatus?.({ code: CANCELLED, details, metadata })
    },
    getPeer: () => 'unknown',
    getAuthContext: () => null,
    cancelWithStatus: ignore,
    sendMessage: ignore,
    sendMessageWithContext: ignore,
    startRead: ignore,
    halfClose: ignore,
  }
}

/** Creates a shared connection that opens on first use. After a failed attempt, the next call of `connected` reconnects. */
export function createConnection(endpoint: TemporalEndpoint): { connected(): Promise<Client>; close(): Promise<void> } {
  let client: Promise<Client> | undefined
  return {
    connected: () => {
      client ??= connectClient(endpoint).catch((error: unknown) => {
        client = undefined
        throw error
      })
      return client
    },
    close: async () => {
      await (await client?.catch(() => undefined))?.connection.close()
    },
  }
}

/** Creates the TEMPORAL_UNREACHABLE error for a failed connection. */
export function temporalUnreachableError(address: string, cause: unknown): HoldfastError {
  return errors.temporalUnreachable(`Temporal at ${address} does not answer: ${messageOf(cause)}`, {
    object: address,
    next: `start it: holdfast up; with a Temporal server of your own, check temporal.address in holdfast.yaml and that ${address} can be reached`,
    cause,
  })
}

/** Converts Temporal's "namespace not found" error to CONFIG_INVALID. Returns undefined for any other error. */
export function missingNamespace(error: unknown): HoldfastError | undefined {
  const name = error instanceof NamespaceNotFoundError ? error.namespace : parseMissingNamespace(error)
  if (name === undefined) return undefined
  return errors.configInvalid(`Temporal has no namespace "${name}"`, {
    object: 'temporal.namespace',
    next: `correct temporal.namespace, or create the namespace: temporal operator namespace create --namespace ${name}`,
    cause: error,
  })
}

function parseMissingNamespace(error: unknown): string | undefined {
  if (isGrpcServiceError(error)) return error.code === NOT_FOUND ? /^Namespace (\S+) is not found/.exec(error.details)?.[1] : undefined
  // A worker's error is not a gRPC error, and includes the status code only in its message.
  return /^Namespace (\S+) was not found .*code: NotFound/.exec(messageOf(error))?.[1]
}

/**
 * Returns the options for `Connection.connect` and `NativeConnection.connect`. TLS, the API key and metadata come from the environment
 * profile (TEMPORAL_* variables, TEMPORAL_CONFIG_FILE). A profile for a different address is ignored, so that its credentials are not sent
 * to the wrong server.
 *
 * @throws CONFIG_INVALID if the profile cannot be read.
 */
export function connectionSettings(address: string): ClientConnectConfig['connectionOptions'] {
  const { connectionOptions } = loadProfile()
  const isOtherServer = connectionOptions.address !== undefined && connectionOptions.address !== address
  return isOtherServer ? { address } : { ...connectionOptions, address }
}

function loadProfile(): ClientConnectConfig {
  const file = process.env.TEMPORAL_CONFIG_FILE
  // The SDK ignores a missing file and would connect without TLS.
  if (file && !existsSync(file))
    throw invalidProfileError(`Cannot read ${file}, which TEMPORAL_CONFIG_FILE names: there is no such file`, file)
  try {
    return loadClientConnectConfig()
  } catch (error) {
    throw invalidProfileError(`Cannot read the Temporal environment profile: ${messageOf(error)}`, file, error)
  }
}

function invalidProfileError(message: string, object: string | undefined, cause?: unknown): HoldfastError {
  return errors.configInvalid(message, { object, next: 'correct or unset TEMPORAL_CONFIG_FILE and the TEMPORAL_* variables', cause })
}
