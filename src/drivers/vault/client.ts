/** HTTP client for the Vault and OpenBao API, with streaming snapshot transfers. */
import { createReadStream } from 'node:fs'
import { readFile, stat } from 'node:fs/promises'
import type { Readable } from 'node:stream'
import { Agent, request } from 'undici'
import { parseDurationSeconds } from '../../core/format.ts'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { VaultSourceConfig } from './config.ts'

export interface VaultSourceContext {
  config: VaultSourceConfig
  /** The name of the source. */
  source: string
  secret(reference: string): Promise<string>
}

export interface VaultEndpoint {
  url: string
  /** A secret reference. */
  token: string
  caFile: string | undefined
  namespace?: string | undefined
}

export interface VaultResponse {
  status: number
  body: Record<string, unknown>
}

export interface VaultClient {
  url: string
  signal: AbortSignal | undefined
  /** Sends a JSON request. Throws if the status is 300 or higher and not in `accept`. */
  ask(
    method: 'GET' | 'PUT' | 'POST' | 'DELETE',
    path: string,
    options?: { body?: object; accept?: readonly number[] },
  ): Promise<VaultResponse>
  /** Returns the response body as a stream, which fails if the connection breaks. */
  download(path: string): Promise<Readable>
  upload(path: string, file: string): Promise<void>
}

export const sourceEndpoint = ({ config }: Pick<VaultSourceContext, 'config'>): VaultEndpoint => ({
  url: config.url,
  token: config.token,
  caFile: config.tls.caFile,
  namespace: config.namespace,
})

interface RequestOptions {
  method?: 'GET' | 'PUT' | 'POST' | 'DELETE'
  headers?: Record<string, string>
  body?: string | Readable
}

/** Runs `use` with a client for `endpoint`, and closes the client's connections afterwards. */
export async function withVault<T>(
  vaultContext: VaultSourceContext,
  endpoint: VaultEndpoint,
  signal: AbortSignal | undefined,
  use: (vault: VaultClient) => Promise<T>,
): Promise<T> {
  const { config, secret } = vaultContext
  const ca = endpoint.caFile === undefined ? undefined : await readCaFile(endpoint.caFile)
  const times = {
    request: parseDurationSeconds(config.timeouts.request) * 1000,
    snapshot: parseDurationSeconds(config.timeouts.snapshot) * 1000,
  }
  const short = new Agent({ ...(ca && { connect: { ca } }), headersTimeout: times.request, bodyTimeout: times.request })
  const long = new Agent({ ...(ca && { connect: { ca } }), headersTimeout: times.snapshot, bodyTimeout: times.snapshot })
  const token = { 'x-vault-token': await secret(endpoint.token), 'x-vault-request': 'true' }
  const namespace: Record<string, string> = endpoint.namespace === undefined ? {} : { 'x-vault-namespace': endpoint.namespace }
  // Snapshot requests omit the namespace, because a snapshot covers all namespaces and is served only in the root namespace.
  const headersFor = (dispatcher: Agent) => ({ ...token, ...(dispatcher === short && namespace) })
  const send = async (dispatcher: Agent, path: string, options: RequestOptions) => {
    try {
      signal?.throwIfAborted()
      return await request(`${endpoint.url}/v1/${path}`, {
        method: 'GET',
        ...options,
        headers: { ...headersFor(dispatcher), ...options.headers },
        dispatcher,
        ...(signal && { signal }),
      })
    } catch (error) {
      throw toConnectionError(error, endpoint.url, path, signal)
    }
  }
  const vault: VaultClient = {
    url: endpoint.url,
    signal,
    async ask(method, path, { body, accept = [] } = {}) {
      const reply = await send(short, path, {
        method,
        ...(body && { body: JSON.stringify(body), headers: { 'content-type': 'application/json' } }),
      })
      const text = await reply.body.text().catch((error: unknown) => {
        throw toConnectionError(error, endpoint.url, path, signal)
      })
      if (reply.statusCode >= 300 && !accept.includes(reply.statusCode)) throw responseError(endpoint.url, path, reply.statusCode, text)
      return { status: reply.statusCode, body: parseBody(text) }
    },
    async download(path) {
      const reply = await send(long, path, {})
      if (reply.statusCode !== 200) throw responseError(endpoint.url, path, reply.statusCode, await reply.body.text())
      return reply.body
    },
    async upload(path, file) {
      const { size } = await stat(file)
      const body = createReadStream(file)
      try {
        const reply = await send(long, path, {
          method: 'POST',
          body,
          headers: { 'content-length': String(size), 'content-type': 'application/gzip' },
        })
        const text = await reply.body.text()
        if (reply.statusCode >= 300) throw responseError(endpoint.url, path, reply.statusCode, text)
      } finally {
        body.destroy()
      }
    },
  }
  try {
    return await use(vault)
  } finally {
    await Promise.all([short.destroy(), long.destroy()])
  }
}

async function readCaFile(file: string): Promise<Buffer> {
  return readFile(file).catch((error: NodeJS.ErrnoException) => {
    throw errors.secretMissing(`Cannot read tls.caFile ${file}: ${error.code}`, { object: file, next: "let the worker's user read it" })
  })
}

function parseBody(text: string): VaultResponse['body'] {
  try {
    return JSON.parse(text || '{}') as VaultResponse['body']
  } catch {
    return {}
  }
}

const DAMAGED_SNAPSHOT_MESSAGE = /unexpected EOF|hash check failed|failed to decompress|failed to read or write snapshot/i

export const hasHttpStatus = (error: unknown, ...status: number[]): boolean =>
  error instanceof HoldfastError && status.includes(Number(error.details['status']))

function responseError(url: string, path: string, status: number, text: string): HoldfastError {
  const { errors: messages } = parseBody(text) as { errors?: string[] }
  const reason = (messages ?? [text]).join('; ').trim().slice(0, 500) || `status ${status}`
  const about = { object: url, details: { status } }
  const message = `${url}: ${path}: ${reason}`
  if (status === 403)
    return errors.sourceUnfit(message, { ...about, next: 'give the token a policy that allows it: src/drivers/vault/README.md has one' })
  if (status === 503 && /sealed/i.test(reason)) return errors.sourceUnfit(message, { ...about, next: 'unseal it' })
  if (status >= 300 && status < 400)
    return errors.sourceUnfit(`${url} is a standby: ${path}`, { ...about, next: 'set url to the address of the active node' })
  if (DAMAGED_SNAPSHOT_MESSAGE.test(reason)) return errors.integrity(`${url} reports that the snapshot is damaged: ${reason}`, about)
  if (status === 404) return errors.notFound(message, about)
  if (status === 429 || status >= 500) return errors.sourceUnreachable(message, about)
  return errors.sourceUnfit(message, { ...about, next: 'read the answer of the server in the message; its log has more' })
}

export function toConnectionError(error: unknown, url: string, path: string, signal: AbortSignal | undefined): unknown {
  if (signal?.aborted) return errors.cancelled(`${path} on ${url} was cancelled`, { object: url, cause: error })
  if (error instanceof HoldfastError) return error
  return errors.sourceUnreachable(`Cannot connect to ${url}: ${path}: ${messageOf(error)}`, {
    object: url,
    cause: error,
    next: 'check that the server runs, and that this worker can reach it',
  })
}
