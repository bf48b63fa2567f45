/**
 * Provides API sessions and protobuf types for a Temporal namespace that is backed up or restored. It ignores the environment profile,
 * which belongs to the server that runs Holdfast.
 */
import { Connection, isGrpcServiceError, type ConnectionOptions } from '@temporalio/client'
import { HoldfastError, messageOf } from '../core/errors.ts'
import type { DriverWiring } from '../drivers/driver.ts'
import type { ClusterConfig } from '../drivers/temporal/config.ts'

/** A namespace and its connection options. `options` resolves secret references. */
export interface Place {
  address: string
  namespace: string
  options(): Promise<ConnectionOptions>
}

/** An open connection to a namespace. */
export interface Session {
  readonly address: string
  readonly namespace: string
  /** Runs API calls with a shared deadline of 60 seconds. The session's abort signal cancels them. */
  ask<T>(call: (connection: Connection) => Promise<T>): Promise<T>
  /** Calls a workflow service method and returns the raw response. Decoding would drop fields that this SDK version does not know. */
  askRaw(method: string, request: Uint8Array): Promise<Buffer>
}

/** Creates the endpoint for a configured cluster. An API key implies TLS. */
export function placeOf({ address, namespace, tls, apiKey }: ClusterConfig, { secret }: Pick<DriverWiring, 'secret'>): Place {
  const bytes = async (reference: string | undefined) => (reference === undefined ? undefined : Buffer.from(await secret(reference)))
  return {
    address,
    namespace,
    async options() {
      const [ca, crt, key] = [await bytes(tls?.ca), await bytes(tls?.certificate), await bytes(tls?.key)]
      const own = {
        ...(tls?.serverName !== undefined && { serverNameOverride: tls.serverName }),
        ...(ca && { serverRootCACertificate: ca }),
        ...(crt && key && { clientCertPair: { crt, key } }),
      }
      return { address, ...((tls || apiKey) && { tls: own }), ...(apiKey !== undefined && { apiKey: await secret(apiKey) }) }
    },
  }
}

const CALL_MS = 60_000

/**
 * Opens a session, runs `work`, and closes the connection.
 *
 * @throws SOURCE_UNREACHABLE if the server is unavailable, overloaded or too slow.
 * @throws SOURCE_UNFIT if the server rejects a call.
 * @throws CANCELLED if `signal` is aborted.
 */
export async function withTemporal<T>(place: Place, signal: AbortSignal | undefined, work: (session: Session) => Promise<T>): Promise<T> {
  if (signal?.aborted) throw cancelled(place, signal.reason)
  const connection = await open(place)
  const ask = async <R>(call: (connection: Connection) => Promise<R>): Promise<R> => {
    // The client never removes its listener from an abort signal, so use a new signal per call.
    const own = new AbortController()
    const stop = () => own.abort()
    signal?.addEventListener('abort', stop, { once: true })
    try {
      if (signal?.aborted) throw cancelled(place, signal.reason)
      return await connection.withDeadline(Date.now() + CALL_MS, () => connection.withAbortSignal(own.signal, () => call(connection)))
    } catch (error) {
      throw signal?.aborted ? cancelled(place, error) : meaning(place, error)
    } finally {
      signal?.removeEventListener('abort', stop)
    }
  }
  const askRaw = (method: string, request: Uint8Array) =>
    ask(
      ({ workflowService: { rpcImpl } }) =>
        new Promise<Buffer>((resolve, reject) => {
          rpcImpl?.({ name: method } as never, request, (error, answer) => (answer ? resolve(answer as Buffer) : reject(error as Error)))
        }),
    )
  try {
    return await work({ address: place.address, namespace: place.namespace, ask, askRaw })
  } finally {
    await connection.close()
  }
}

async function open(place: Place): Promise<Connection> {
  const options = await place.options()
  try {
    return await Connection.connect({ ...options, connectTimeout: '10s' })
  } catch (cause) {
    throw meaning(place, cause)
  }
}

const cancelled = ({ address }: Place, cause: unknown): HoldfastError =>
  new HoldfastError('CANCELLED', `the work on Temporal at ${address} was cancelled`, { object: address, cause })

/** gRPC status codes. */
export const GRPC = { notFound: 5, alreadyExists: 6, permissionDenied: 7, unauthenticated: 16 } as const
const PASSING = [4, 8, 14]

/** Returns the gRPC status code of an error, or of the cause of a `HoldfastError`. Returns undefined for other errors. */
export function refusalOf(error: unknown): number | undefined {
  const cause = error instanceof HoldfastError ? error.cause : error
  return isGrpcServiceError(cause) ? cause.code : undefined
}

function meaning({ address, namespace }: Place, cause: unknown): HoldfastError {
  if (cause instanceof HoldfastError) return cause
  const code = refusalOf(cause)
  const said = isGrpcServiceError(cause) ? cause.details || cause.message : messageOf(cause)
  // A failed connection attempt has no gRPC status code.
  if (code === undefined || PASSING.includes(code))
    return new HoldfastError('SOURCE_UNREACHABLE', `Temporal at ${address} does not answer: ${said}`, { object: address, cause })
  const denied = code === GRPC.permissionDenied || code === GRPC.unauthenticated
  return new HoldfastError('SOURCE_UNFIT', `Temporal at ${address}, namespace ${namespace}: ${said}`, {
    object: namespace,
    ...(denied && { next: 'set an apiKey or a certificate of the source that may read the namespace, and write to it for a restore' }),
    cause,
  })
}
