/** Starts a local Vault or OpenBao server: a single node with Raft storage, initialized and unsealed. */
import { existsSync } from 'node:fs'
import { mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { until } from '../../src/util/concurrency/wait.ts'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { type Server, createServerDir, startServer } from './server.ts'

export interface VaultOptions {
  /** The server program: `vault` (the default), or `bao` for OpenBao. */
  program?: 'vault' | 'bao'
  /**
   * Directory for the storage, log and keys. A restart unseals with the stored keys. Defaults to a temporary directory
   * that `stop()` removes.
   */
  dir?: string
  port?: number
  /** The `seal` block of the configuration, for auto-unseal. `unsealKeys` then holds recovery keys. */
  seal?: object
}

interface VaultKeys {
  /** Two of the three key shares, which is enough to unseal. */
  unsealKeys: string[]
  /** The root token. */
  token: string
}

export interface VaultServer extends Server, VaultKeys {
  url: string
  port: number
  dir: string
  /**
   * Calls the HTTP API and returns the response body, or undefined for status 404. Throws with the response text for
   * any other error status.
   */
  request(method: string, path: string, body?: object): Promise<Record<string, unknown> | undefined>
}

/** Starts the server; resolves once it is active. */
export async function startVault(options: VaultOptions = {}): Promise<VaultServer> {
  const program = findProgram(options.program ?? 'vault')
  const port = options.port ?? (await freePort())
  const clusterPort = await freePort()
  const url = `http://127.0.0.1:${port}`
  const { dir, remove } = await createServerDir(options.dir, 'holdfast-vault-')
  await mkdir(join(dir, 'raft'), { recursive: true })
  const configFile = join(dir, 'vault.json')
  await writeFile(configFile, JSON.stringify({ ...buildConfig(dir, url, port, clusterPort), seal: options.seal }))
  const logFile = join(dir, 'vault.log')
  await rm(logFile, { force: true })
  const server = await startServer({
    what: `Vault on ${url}`,
    command: { program, args: ['server', `-config=${configFile}`], cwd: dir },
    logFile,
    // The log distinguishes this server from another process on the same port.
    isReady: async () =>
      (await readFile(logFile, 'utf8')).includes('server started!') && (await fetchHealthStatus(url)) !== undefined,
    cleanUp: remove,
  })
  try {
    const keys = await initAndUnseal(url, join(dir, 'keys.json'), options.seal ? 'recovery' : 'secret')
    return {
      url,
      port,
      dir,
      ...keys,
      request: (method, path, body) => callApi(url, keys.token, method, path, body),
      ...server,
    }
  } catch (error) {
    await server.stop()
    throw error
  }
}

function buildConfig(dir: string, url: string, port: number, clusterPort: number): object {
  return {
    storage: { raft: { path: join(dir, 'raft'), node_id: 'one' } },
    listener: { tcp: { address: `127.0.0.1:${port}`, cluster_address: `127.0.0.1:${clusterPort}`, tls_disable: true } },
    api_addr: url,
    cluster_addr: `https://127.0.0.1:${clusterPort}`,
    // With mlock, the whole memory-mapped Raft database would have to fit into memory.
    disable_mlock: true,
  }
}

/** Returns the HTTP status of the health endpoint (200 means active), or undefined if the server is unreachable. */
function fetchHealthStatus(url: string): Promise<number | undefined> {
  return fetch(`${url}/v1/sys/health`, { signal: AbortSignal.timeout(5_000), headers: { connection: 'close' } }).then(
    ({ status }) => status,
    () => undefined,
  )
}

async function initAndUnseal(url: string, keysFile: string, kind: 'secret' | 'recovery'): Promise<VaultKeys> {
  if (!existsSync(keysFile)) {
    const reply = (await callApi(url, '', 'PUT', 'sys/init', { [`${kind}_shares`]: 3, [`${kind}_threshold`]: 2 })) ?? {}
    const { [kind === 'secret' ? 'keys_base64' : 'recovery_keys_base64']: all, root_token: token } = reply
    await writeFile(keysFile, JSON.stringify({ unsealKeys: (all as string[]).slice(0, 2), token }), { mode: 0o600 })
  }
  const keys = JSON.parse(await readFile(keysFile, 'utf8')) as VaultKeys
  if (kind === 'secret') for (const key of keys.unsealKeys) await callApi(url, '', 'PUT', 'sys/unseal', { key })
  await until(async () => (await fetchHealthStatus(url)) === 200, {
    timeoutMs: 60_000,
    label: `Vault on ${url} to be active`,
  })
  return keys
}

async function callApi(
  url: string,
  token: string,
  method: string,
  path: string,
  body?: object,
): ReturnType<VaultServer['request']> {
  const headers = { 'x-vault-token': token, connection: 'close' }
  const response = await fetch(`${url}/v1/${path}`, { method, headers, ...(body && { body: JSON.stringify(body) }) })
  const text = await response.text()
  if (response.status === 404) return undefined
  if (!response.ok)
    throw new Error(`Vault request ${method} ${path} failed with status ${response.status}: ${text.trim()}`)
  return text ? (JSON.parse(text) as Record<string, unknown>) : {}
}
