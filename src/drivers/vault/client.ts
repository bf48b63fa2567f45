/** HTTP client for the Vault and OpenBao API, with streaming snapshot transfers. */
import { createReadStream } from 'node:fs'
import { stat } from 'node:fs/promises'
import { text as readText } from 'node:stream/consumers'
import { errors, HoldfastError } from '../../core/errors.ts'
import { parseDurationMs } from '../../core/format.ts'
import { type HttpRequest, parseJsonObject, readCaFile, requestText, withResponse } from '../../util/network/http.ts'
import type { Job } from '../../driver-kit/job.ts'
import type { VaultSourceConfig } from './config.ts'

export const SNAPSHOT_PATH = 'sys/storage/raft/snapshot'
export const FORCE_SNAPSHOT_PATH = `${SNAPSHOT_PATH}-force`

export type VaultJob = Job<VaultSourceConfig>
export type VaultClient = Awaited<ReturnType<typeof openVault>>
/** The connection settings for a Vault server. `token` is a reference to a secret, not the token itself. */
export type VaultEndpoint = Pick<VaultSourceConfig, 'url' | 'token' | 'tls'>

/** The response of `sys/seal-status`. `t` is the threshold of key shares, and `n` is the total number of shares. */
export interface SealStatus {
  type: string
  initialized: boolean
  sealed: boolean
  t: number
  n: number
  version: string
  storage_type?: string
  cluster_name?: string
  cluster_id?: string
}

/** The response of `sys/leader`. */
export interface LeaderStatus {
  ha_enabled?: boolean
  /** Whether the node that answered is the active node. */
  is_self?: boolean
  /** API address of the active node; empty during an election. */
  leader_address?: string
  leader_cluster_address?: string
  raft_applied_index?: number
}

/**
 * Creates a client for `endpoint`, which defaults to the source. No request is sent yet. Paths are relative to the root
 * namespace, because snapshots, the seal and the token belong to it.
 */
export async function openVault({ config, secret, signal }: VaultJob, endpoint: VaultEndpoint = config) {
  const { url } = endpoint
  const ca = await readCaFile(endpoint.tls)
  const timeouts = {
    request: parseDurationMs(config.timeouts.request),
    snapshot: parseDurationMs(config.timeouts.snapshot),
  }
  const auth = { 'x-vault-token': await secret(endpoint.token), 'x-vault-request': 'true' }
  const optionsFor = (path: string, kind: keyof typeof timeouts, headers?: HttpRequest['headers']): HttpRequest => ({
    headers: { ...auth, ...headers },
    signal,
    ca,
    idleMs: timeouts[kind],
    timeoutKey: `timeouts.${kind}`,
    action: path,
  })
  /** Sends a JSON request. Throws if the status is 300 or higher and not in `accept`. */
  async function request<Body>(
    method: string,
    path: string,
    { json, accept = [] }: { json?: object; accept?: number[] } = {},
  ) {
    const { ok, status, text } = await requestText(`${url}/v1/${path}`, {
      ...optionsFor(path, 'request'),
      method,
      json,
    })
    if (!ok && !accept.includes(status)) throw responseError(url, path, status, text)
    return { status, body: parseJsonObject(text) as Body }
  }
  return {
    url,
    signal,
    timeouts,
    request,
    readSealStatus: async () => (await request<SealStatus>('GET', 'sys/seal-status')).body,
    readLeaderStatus: async () => (await request<LeaderStatus>('GET', 'sys/leader')).body,
    /** Passes a new snapshot to `read` as a stream, which fails if the connection breaks. */
    downloadSnapshot: <T>(read: (snapshot: AsyncIterable<Buffer>) => Promise<T>) =>
      withResponse(`${url}/v1/${SNAPSHOT_PATH}`, optionsFor(SNAPSHOT_PATH, 'snapshot'), async ({ status, body }) => {
        if (status !== 200) throw responseError(url, SNAPSHOT_PATH, status, await readText(body))
        return read(body)
      }),
    async uploadSnapshot(path: string, file: string): Promise<void> {
      const headers = { 'content-length': String((await stat(file)).size), 'content-type': 'application/gzip' }
      const upload = { ...optionsFor(path, 'snapshot', headers), method: 'POST', body: createReadStream(file) }
      const { ok, status, text } = await requestText(`${url}/v1/${path}`, upload)
      if (!ok) throw responseError(url, path, status, text)
    },
  }
}

export const encodePath = (path: string): string => path.split('/').map(encodeURIComponent).join('/')

/**
 * Returns the prefix of the API paths of a namespace, such as `team/apps/`. The prefix of the root namespace is empty.
 */
export const toNamespacePrefix = (namespace = ''): string =>
  namespace.replace(/^\/*(root\/*$)?/, '').replace(/([^/])\/*$/, '$1/')

export const hasHttpStatus = (error: unknown, ...status: number[]): error is HoldfastError =>
  error instanceof HoldfastError && status.includes(Number(error.details['status']))

/** Returns the advice for a failure of an auto-unseal mechanism, such as `transit` or `awskms`. */
export const adviseOnSeal = (type: string): string =>
  `check that the server can reach its ${type} seal, and that the token or credentials in its "seal" block are still valid`

const DAMAGED_SNAPSHOT_MESSAGE =
  /unexpected EOF|hash check failed|failed to decompress|failed to read or write snapshot/i

function responseError(url: string, path: string, status: number, text: string): HoldfastError {
  const { errors: messages } = parseJsonObject(text) as { errors?: string[] }
  const reason = (messages ?? [text]).join('; ').replace(/\s+/g, ' ').trim().slice(0, 500) || `status ${status}`
  const options = { object: url, details: { status } }
  const message = `${url}: ${path}: ${reason}`
  // The server returns the same error for an invalid token as for a missing permission.
  const tokenAdvice =
    'check that the token is valid, belongs to the root namespace, and has the policy from docs/drivers/vault.md'
  if (status === 403) return errors.sourceUnfit(message, { ...options, next: tokenAdvice })
  if (status === 503 && /sealed/i.test(reason))
    return errors.sourceUnfit(message, { ...options, next: 'unseal the server' })
  if (status >= 300 && status < 400)
    return errors.sourceUnfit(`${url} is a standby: ${path}`, {
      ...options,
      next: 'set url to the address of the active node',
    })
  if (DAMAGED_SNAPSHOT_MESSAGE.test(reason))
    return errors.integrity(`${url} reports that the snapshot is damaged: ${reason}`, options)
  if (status === 404) return errors.notFound(message, options)
  if (status === 429 || status >= 500) return errors.sourceUnreachable(message, options)
  return errors.sourceUnfit(message, { ...options, next: 'check the server log for details' })
}
