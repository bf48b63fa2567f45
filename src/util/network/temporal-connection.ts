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
import { until } from '../concurrency/wait.ts'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { callPeer, probePort } from './circuit-breaker.ts'
import { findTlsProblem, HTTP2_PREFACE } from './temporal-tls.ts'
import { findListenerUid } from '../process/socket-owner.mjs'
import type { ProbeAnswer } from '../../core/timeouts.ts'

/** gRPC status codes. */
const CANCELLED = 1
const NOT_FOUND = 5
const PERMISSION_DENIED = 7
const UNAVAILABLE = 14
const UNAUTHENTICATED = 16

const MISSING_NAMESPACE = /Namespace (\S+) is not found/

/**
 * By default, gRPC shares sockets within a process, so a new connection would wait for the backoff of an attempt from
 * during a partition. That backoff would grow to two minutes. It would also use `https_proxy`, even for a loopback
 * address, while a worker's native connection never does.
 */
const CHANNEL_OPTIONS = {
  'grpc.use_local_subchannel_pool': 1,
  'grpc.max_reconnect_backoff_ms': 5_000,
  'grpc.enable_http_proxy': 0,
}

const CONNECT_TIMEOUT_MS = 10_000
const TIMED_OUT = 'the connection timed out'

export interface TemporalEndpoint {
  address: string
  namespace: string
  ui?: string
  /** The idle second server, which has the same namespace, TLS and authentication. */
  standby?: { address: string; ui?: string }
}

/**
 * Connects a client. The caller must close `client.connection`. `signal` closes it too, even while it is being opened.
 *
 * @throws TEMPORAL_UNREACHABLE if the connection fails.
 * @throws CONFIG_INVALID if the environment profile cannot be read.
 */
export async function connectClient(
  { address, namespace, standby }: TemporalEndpoint,
  signal?: AbortSignal,
): Promise<Client> {
  const settings = connectionSettings(address, standby)
  try {
    const interceptors = [nameRefusedCall, confirmMissingNamespace(() => probeNamespace(connection, namespace))]
    const connection: Connection = await openConnection({ ...settings, interceptors }, signal)
    return new Client({ connection, namespace })
  } catch (cause) {
    throw signal?.aborted
      ? temporalUnreachableError(address, cause, standby)
      : await explainFailedConnection({ address, standby }, cause)
  }
}

/** Returns the error for a connection that has failed, after a test of whether TLS or a missing right is the cause. */
export async function explainFailedConnection(
  { address, standby }: Omit<TemporalEndpoint, 'namespace'>,
  cause: unknown,
): Promise<HoldfastError> {
  const refusal = refusedCall(cause)
  if (refusal) return refusal
  const problem = await findTlsProblem(parseAddress(address), connectionSettings(address, standby))
  if (!problem) return temporalUnreachableError(address, cause, standby)
  const { reason, next } = problem
  return errors.temporalUnreachable(`Cannot connect to Temporal at ${address}: ${reason}`, {
    object: address,
    next,
    cause,
  })
}

/**
 * Calls Temporal on a new connection, and closes it. Throws TEMPORAL_UNREACHABLE, or PROCESS_TIMEOUT after `timeoutMs`.
 */
export async function withShortConnection<T>(
  endpoint: TemporalEndpoint,
  timeoutMs: number,
  call: (client: Client) => Promise<T>,
): Promise<T> {
  const ended = new AbortController()
  const connectAndCall = async () => {
    const client = await connectClient(endpoint, ended.signal)
    return { result: await client.withDeadline(Date.now() + timeoutMs, () => call(client)) }
  }
  return (
    await until(connectAndCall, { timeoutMs, label: `Temporal at ${endpoint.address}` }).finally(() => ended.abort())
  ).result
}

/**
 * Opens a connection that is safe to close at any time. A call that waits for a retry then fails with the gRPC status
 * CANCELLED.
 */
export async function openConnection(options: ConnectionOptions, signal?: AbortSignal): Promise<Connection> {
  const connection = Connection.lazy({
    ...options,
    connectTimeout: CONNECT_TIMEOUT_MS,
    channelArgs: CHANNEL_OPTIONS,
    interceptors: [retryUntilClosed, ...(options.interceptors ?? [])],
  })
  signal?.addEventListener('abort', () => void connection.close().catch(() => {}), { once: true })
  // After a failure, `Connection.connect` would leave a channel that reconnects forever.
  await connection.ensureConnected().catch(async (error: unknown) => {
    await connection.close()
    throw error
  })
  return connection
}

type Interceptor = ReturnType<typeof makeGrpcRetryInterceptor>
type GrpcCall = ReturnType<Parameters<Interceptor>[1]>

/**
 * The SDK 1.24 retries from a timer. If the connection was closed meanwhile, gRPC throws in that timer, which would
 * crash the process.
 */
const retryUntilClosed: Interceptor = (options, nextCall) =>
  makeGrpcRetryInterceptor(defaultGrpcRetryOptions())(options, (attempt) => {
    try {
      return nextCall(attempt)
    } catch (error) {
      return createCancelledCall(messageOf(error))
    }
  })

/** Probes whether a namespace exists. Unlike other calls, DescribeNamespace does not depend on the server's cache. */
const probeNamespace = (connection: Connection, namespace: string): Promise<ProbeAnswer> =>
  connection
    .withDeadline(Date.now() + CONNECT_TIMEOUT_MS, () => connection.workflowService.describeNamespace({ namespace }))
    .then(
      () => 'yes',
      (error: unknown) => (missingNamespace(error) ? 'no' : 'unknown'),
    )

/**
 * Temporal also answers "namespace not found" if it could not load the namespace into its cache in time. Unless `probe`
 * confirms that answer, the call gets the status UNAVAILABLE, and so is retried.
 *
 * @see https://github.com/temporalio/temporal/blob/main/common/namespace/nsregistry/registry.go
 */
function confirmMissingNamespace(probe: () => Promise<ProbeAnswer>): Interceptor {
  return (options, nextCall) => {
    const call = nextCall(options) as ReturnType<Interceptor>
    if (options.method_definition.path.endsWith('/DescribeNamespace')) return call
    const start = call.start.bind(call)
    call.start = (metadata, listener) =>
      start(metadata, {
        onReceiveMetadata: (headers) => listener?.onReceiveMetadata?.(headers),
        onReceiveMessage: (message) => listener?.onReceiveMessage?.(message),
        async onReceiveStatus(status) {
          const isUnconfirmed =
            status.code === NOT_FOUND && MISSING_NAMESPACE.test(status.details) && (await probe()) !== 'no'
          if (!isUnconfirmed) return listener?.onReceiveStatus?.(status)
          // The SDK would find the original error in this trailer.
          status.metadata.remove('grpc-status-details-bin')
          listener?.onReceiveStatus?.({ ...status, code: UNAVAILABLE, details: 'it has not loaded the namespace' })
        },
      })
    return call
  }
}

/** Adds the name of the call to a refusal. Temporal says only "Request unauthorized". */
const nameRefusedCall: Interceptor = (options, nextCall) => {
  const call = nextCall(options) as ReturnType<Interceptor>
  const start = call.start.bind(call)
  call.start = (metadata, listener) =>
    start(metadata, {
      onReceiveMetadata: (headers) => listener?.onReceiveMetadata?.(headers),
      onReceiveMessage: (message) => listener?.onReceiveMessage?.(message),
      onReceiveStatus(status) {
        const name = options.method_definition.path.split('/').at(-1)
        const details = status.code === PERMISSION_DENIED ? `the call ${name}: ${status.details}` : status.details
        listener?.onReceiveStatus?.({ ...status, details })
      },
    })
  return call
}

/** Converts Temporal's refusal of a call or of the credentials to TEMPORAL_DENIED. Returns undefined for other errors. */
export function refusedCall(error: unknown): HoldfastError | undefined {
  if (!isGrpcServiceError(error)) return undefined
  const reason = error.details || error.message
  if (error.code === PERMISSION_DENIED) return errors.temporalDenied(`Temporal refuses ${reason}`, { cause: error })
  if (error.code !== UNAUTHENTICATED) return undefined
  return errors.temporalDenied(`Temporal does not accept the credentials: ${reason}`, {
    next: 'check TEMPORAL_API_KEY, or the client certificate (docs/cluster.md#rights)',
    cause: error,
  })
}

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

/** Splits the address of a Temporal server. The default port is 7233. */
export function parseAddress(address: string): { host: string; port: number } {
  const [, host = '', port = 7233] = /^\[?(.*?)\]?(?::(\d+))?$/.exec(address) ?? []
  return { host, port: Number(port) }
}

/**
 * Runs requests to a Temporal server under its circuit breaker.
 *
 * @throws TEMPORAL_UNREACHABLE if the server is silent.
 */
export function callTemporal<T>(address: string, request: (signal: AbortSignal) => Promise<T>): Promise<T> {
  const peer = {
    key: `temporal://${address}`,
    probe: (signal: AbortSignal) => probePort(parseAddress(address), HTTP2_PREFACE, signal),
    createError: () => temporalUnreachableError(address, TIMED_OUT),
  }
  return callPeer(peer, request)
}

/**
 * Creates a shared connection that opens on first use. After a failed attempt, the next call of `connected` reconnects.
 * Each call checks that the server answers, so that the caller's requests do not wait for a silent server.
 */
export function createConnection(endpoint: TemporalEndpoint): { connected(): Promise<Client>; close(): Promise<void> } {
  let client: Promise<Client> | undefined
  const connect = async (signal: AbortSignal) => {
    client ??= connectClient(endpoint).catch((error: unknown) => {
      client = undefined
      throw error
    })
    const opened = await client
    await opened
      .withAbortSignal(signal, () =>
        opened.withDeadline(Date.now() + CONNECT_TIMEOUT_MS, () => opened.workflowService.getSystemInfo({})),
      )
      .catch((cause: unknown) => {
        throw temporalUnreachableError(endpoint.address, cause, endpoint.standby)
      })
    return opened
  }
  return {
    connected: () => callTemporal(endpoint.address, connect),
    close: async () => {
      await (await client?.catch(() => undefined))?.connection.close()
    },
  }
}

/** Returns the port of an address at which `holdfast up` can run Temporal, or undefined for any other address. */
export const parseLocalPort = (address: string): number | undefined =>
  Number(/^(?:127\.0\.0\.1|localhost):(\d+)$/.exec(address)?.[1]) || undefined

/** Creates the TEMPORAL_UNREACHABLE error for a failed connection. `standby` is the other server of a pair. */
export function temporalUnreachableError(
  address: string,
  cause: unknown,
  standby?: TemporalEndpoint['standby'],
): HoldfastError {
  // On a busy machine, gRPC's deadline can pass before the circuit breaker opens. Both have observed the same.
  const reason = messageOf(cause).replace('Failed to connect before the deadline', TIMED_OUT)
  const message = `Temporal at ${address} does not answer: ${reason}`
  if (standby)
    return errors.temporalUnreachable(message, {
      object: address,
      next: `check that it runs and can be reached. If it is lost, move to ${standby.address}: holdfast take-over, with --back if that is temporal.address (docs/two-regions.md)`,
      cause,
    })
  const port = parseLocalPort(address)
  const uid = process.getuid?.()
  const owner = port && findListenerUid(port)
  if (uid && owner !== undefined && owner !== uid) {
    const hint = `It runs as another user (ID ${owner}), and holdfast up accepts only its own user and root`
    const next = 'run this command as that user, or with sudo'
    return errors.temporalUnreachable(`${message}. ${hint}`, {
      object: address,
      next,
      cause,
    })
  }
  if (owner !== undefined)
    return errors.temporalUnreachable(message, {
      object: address,
      next: 'a program listens there, so check the load of this machine and the log of Temporal, then try again',
      cause,
    })
  return errors.temporalUnreachable(message, {
    object: address,
    next: port
      ? `start it: holdfast up; with a Temporal server of your own, check temporal.address in holdfast.yaml and that ${address} can be reached`
      : `check temporal.address in holdfast.yaml, and that ${address} runs and can be reached. If it is lost, run holdfast take-over (docs/two-regions.md), fail over with the printed runbook, or restore with --offline (docs/total-loss.md)`,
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
  // Read the message, because the errors of a NativeConnection have empty `details`.
  if (isGrpcServiceError(error))
    return error.code === NOT_FOUND ? MISSING_NAMESPACE.exec(error.message)?.[1] : undefined
  // A worker's error is not a gRPC error, and includes the status code only in its message.
  return /^Namespace (\S+) was not found .*code: NotFound/.exec(messageOf(error))?.[1]
}

/**
 * Returns the options for `Connection.connect` and `NativeConnection.connect`. TLS, the API key and metadata come from
 * the environment profile (TEMPORAL_* variables, TEMPORAL_CONFIG_FILE). A profile for a different address is ignored,
 * so that its credentials are not sent to the wrong server. A profile for the `standby` of the server applies to both.
 *
 * @throws CONFIG_INVALID if the profile cannot be read.
 */
export function connectionSettings(
  address: string,
  standby?: TemporalEndpoint['standby'],
): ClientConnectConfig['connectionOptions'] {
  const { connectionOptions } = loadProfile()
  const isOtherServer =
    connectionOptions.address !== undefined && ![address, standby?.address].includes(connectionOptions.address)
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
  return errors.configInvalid(message, {
    object,
    next: 'correct or unset TEMPORAL_CONFIG_FILE and the TEMPORAL_* variables',
    cause,
  })
}
