/**
 * Provides API sessions and protobuf types for a Temporal namespace that is backed up or restored. The sessions ignore
 * the TEMPORAL_* environment settings, which belong to the server that runs Holdfast.
 */
import { type Connection, isGrpcServiceError, type ConnectionOptions } from '@temporalio/client'
import proto, { type temporal } from '@temporalio/proto'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { ClusterConfig } from './config.ts'
import { openConnection } from '../../util/network/temporal-connection.ts'

/** A namespace and its connection options. `options` resolves secret references. */
interface NamespaceEndpoint {
  address: string
  namespace: string
  options(): Promise<ConnectionOptions>
}

/** An open connection to a namespace. */
export interface NamespaceSession {
  readonly address: string
  readonly namespace: string
  /** Runs API calls with a shared deadline of 60 seconds. The session's abort signal cancels them. */
  call<T>(use: (connection: Connection) => Promise<T>): Promise<T>
  /**
   * Calls a workflow service method and returns the raw response. Decoding would drop fields that this SDK version does
   * not know.
   */
  callRaw(method: string, request: Uint8Array): Promise<Buffer>
}

/** Creates the endpoint for a configured cluster. An API key implies TLS. */
export function createNamespaceEndpoint(
  { address, namespace, tls, apiKey }: ClusterConfig,
  { secret }: { secret(reference: string): Promise<string> },
): NamespaceEndpoint {
  const bytes = async (reference: string | undefined) =>
    reference === undefined ? undefined : Buffer.from(await secret(reference))
  return {
    address,
    namespace,
    async options() {
      const ca = await bytes(tls?.ca)
      const crt = await bytes(tls?.certificate)
      const key = await bytes(tls?.key)
      const tlsOptions = {
        ...(tls?.serverName !== undefined && { serverNameOverride: tls.serverName }),
        ...(ca && { serverRootCACertificate: ca }),
        ...(crt && key && { clientCertPair: { crt, key } }),
      }
      return {
        address,
        ...((tls || apiKey) && { tls: tlsOptions }),
        ...(apiKey !== undefined && { apiKey: await secret(apiKey) }),
      }
    },
  }
}

const CALL_TIMEOUT_MS = 60_000

/**
 * Opens a session, runs `work`, and closes the connection.
 *
 * @throws SOURCE_UNREACHABLE if the server is unavailable, overloaded or too slow.
 * @throws SOURCE_UNFIT if the server rejects a call.
 * @throws CANCELLED if `signal` is aborted.
 */
export async function withNamespaceSession<T>(
  endpoint: NamespaceEndpoint,
  signal: AbortSignal | undefined,
  work: (session: NamespaceSession) => Promise<T>,
): Promise<T> {
  if (signal?.aborted) throw cancelledError(endpoint, signal.reason)
  const connection = await openConnection(await endpoint.options()).catch((cause: unknown) => {
    throw toSourceError(endpoint, cause)
  })
  const call = async <R>(use: (connection: Connection) => Promise<R>): Promise<R> => {
    // The client never removes its listener from an abort signal, so use a new signal per call.
    const callController = new AbortController()
    const stop = () => callController.abort()
    signal?.addEventListener('abort', stop, { once: true })
    try {
      if (signal?.aborted) throw cancelledError(endpoint, signal.reason)
      return await connection.withDeadline(Date.now() + CALL_TIMEOUT_MS, () =>
        connection.withAbortSignal(callController.signal, () => use(connection)),
      )
    } catch (error) {
      throw signal?.aborted ? cancelledError(endpoint, error) : toSourceError(endpoint, error)
    } finally {
      signal?.removeEventListener('abort', stop)
    }
  }
  const callRaw = (method: string, request: Uint8Array) =>
    call(
      ({ workflowService: { rpcImpl } }) =>
        new Promise<Buffer>((resolve, reject) => {
          rpcImpl?.({ name: method } as never, request, (error, reply) =>
            reply ? resolve(reply as Buffer) : reject(error as Error),
          )
        }),
    )
  try {
    return await work({ address: endpoint.address, namespace: endpoint.namespace, call, callRaw })
  } finally {
    await connection.close()
  }
}

/** Yields each page of a list call. `readPage` receives the token of the page, which is empty for the first page. */
export async function* paginate<Page extends { nextPageToken: Uint8Array }>(
  readPage: (token: Uint8Array) => Promise<Page>,
) {
  let token: Uint8Array = new Uint8Array()
  do {
    const page = await readPage(token)
    yield page
    token = page.nextPageToken
  } while (token.length > 0)
}

const cancelledError = ({ address }: NamespaceEndpoint, cause: unknown): HoldfastError =>
  errors.cancelled(`the operation on Temporal at ${address} was cancelled`, { object: address, cause })

/** gRPC status codes. */
export const GRPC = { notFound: 5, alreadyExists: 6, permissionDenied: 7, unauthenticated: 16 } as const
const TRANSIENT_GRPC_CODES = [4, 8, 14]

/**
 * Returns the gRPC status code of an error, or of the cause of a `HoldfastError`. Returns undefined for other errors.
 */
export function getGrpcStatusCode(error: unknown): number | undefined {
  const cause = error instanceof HoldfastError ? error.cause : error
  return isGrpcServiceError(cause) ? cause.code : undefined
}

/** A `catch` handler that turns the gRPC status NOT_FOUND into undefined, and rethrows all other errors. */
export function ifNotFound(error: unknown): undefined {
  if (getGrpcStatusCode(error) !== GRPC.notFound) throw error
}

function toSourceError({ address, namespace }: NamespaceEndpoint, cause: unknown): HoldfastError {
  if (cause instanceof HoldfastError) return cause
  const code = getGrpcStatusCode(cause)
  const detail = isGrpcServiceError(cause) ? cause.details || cause.message : messageOf(cause)
  // A failed connection attempt has no gRPC status code.
  if (code === undefined || TRANSIENT_GRPC_CODES.includes(code))
    return errors.sourceUnreachable(`Temporal at ${address} does not answer: ${detail}`, { object: address, cause })
  const denied = code === GRPC.permissionDenied || code === GRPC.unauthenticated
  return errors.sourceUnfit(`Temporal at ${address}, namespace ${namespace}: ${detail}`, {
    object: namespace,
    ...(denied && {
      next: 'configure an apiKey or a certificate with read access to the namespace (write access for a restore)',
    }),
    cause,
  })
}

/** The protobuf message types of the Temporal API. The package is CommonJS and exports all types in one object. */
const api = proto.temporal.api
export const { History } = api.history.v1
export const { Schedule } = api.schedule.v1
export const { Memo, SearchAttributes } = api.common.v1
export const { GetWorkflowExecutionHistoryRequest } = api.workflowservice.v1
export const { EventType, IndexedValueType } = api.enums.v1

export type HistoryEvent = temporal.api.history.v1.IHistoryEvent
export type ExecutionInfo = temporal.api.workflow.v1.IWorkflowExecutionInfo
export type Timestamp = { seconds?: unknown; nanos?: number | null }

/** Creates a protobuf duration from a decimal number of seconds. Undefined means zero. */
export const toProtoDuration = (seconds: string | undefined) =>
  proto.google.protobuf.Duration.fromObject({ seconds: seconds ?? '0' })

/** Formats a protobuf timestamp as ISO 8601 in UTC, with nanosecond precision. */
export function formatProtoTimestamp(time: Timestamp | null | undefined): string | undefined {
  if (!time) return undefined
  const fraction = String(time.nanos ?? 0).padStart(9, '0')
  return new Date(Number(time.seconds ?? 0) * 1000).toISOString().replace('.000Z', `.${fraction}Z`)
}
