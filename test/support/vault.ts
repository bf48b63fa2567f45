/** Helpers that start, initialise, populate and query Vault servers in tests. */
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import type { Server } from '../../scripts/toolbox/server.ts'
import { startVault } from '../../scripts/toolbox/vault.ts'
import type { Source } from '../../src/drivers/source.ts'
import { type VaultSourceConfig, vaultSource } from '../../src/drivers/vault/config.ts'
import { driver } from '../../src/drivers/vault/driver.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { openTestSource } from '../conformance/driver.ts'
import { startVaultStandIn, type VaultStandIn } from './stand-ins/vault/start.ts'

export interface InitializedVault extends Server {
  url: string
  dir: string
  keys: string[]
  rootToken: string
}

export interface Reply {
  status: number
  body: { data?: Record<string, unknown>; errors?: string[]; [field: string]: unknown }
}

/** Sends one request. An error status is returned, not thrown. */
export async function requestVault(
  url: string,
  token: string,
  method: string,
  path: string,
  body?: object | Buffer,
): Promise<Reply> {
  const given = body === undefined ? {} : { body: Buffer.isBuffer(body) ? new Uint8Array(body) : JSON.stringify(body) }
  const reply = await fetch(`${url}/v1/${path}`, { method, headers: { 'x-vault-token': token }, ...given })
  const text = await reply.text()
  return { status: reply.status, body: text.startsWith('{') ? JSON.parse(text) : {} }
}

export async function unseal(url: string, keys: readonly string[]): Promise<Reply> {
  let last: Reply = { status: 0, body: {} }
  for (const key of keys) last = await requestVault(url, '', 'PUT', 'sys/unseal', { key })
  // After unsealing, the server is briefly a standby and rejects writes.
  if (last.body['sealed'] === false)
    await until(async () => (await requestVault(url, '', 'GET', 'sys/health')).status === 200, {
      timeoutMs: 30_000,
      label: `${url} to be active`,
    })
  return last
}

/** The real server programs that are installed. Tests use the stand-in if there are none. */
const REAL = (['vault', 'bao'] as const).filter(lookUpProgram)
export type VaultProgram = (typeof REAL)[number] | 'stand-in'
export const VAULTS: readonly VaultProgram[] = REAL.length > 0 ? REAL : ['stand-in']

/** Starts a server, initialises it with three key shares (threshold two) and unseals it. */
export async function openVault(
  dir?: string,
  program: VaultProgram = VAULTS[0] ?? 'stand-in',
): Promise<InitializedVault> {
  const options = dir === undefined ? {} : { dir }
  if (program === 'stand-in') return openStandIn(options)
  const { unsealKeys: keys, token: rootToken, ...server } = await startVault({ ...options, program })
  return { ...server, keys, rootToken }
}

/** Starts, initialises and unseals the stand-in, which supports fault injection. */
export async function openStandIn(options: { dir?: string } = {}): Promise<InitializedVault & VaultStandIn> {
  const server = await startVaultStandIn(options)
  const { body } = await requestVault(server.url, '', 'PUT', 'sys/init', { secret_shares: 3, secret_threshold: 2 })
  const [keys, rootToken] = [(body['keys_base64'] as string[]).slice(0, 2), String(body['root_token'])]
  await unseal(server.url, keys)
  return { ...server, keys, rootToken }
}

/** Mounts two KV engines with sample secrets and enables AppRole authentication. */
export async function fillVault({ url, rootToken }: InitializedVault): Promise<void> {
  for (const mount of ['secret', 'team/apps'])
    await requestVault(url, rootToken, 'POST', `sys/mounts/${mount}`, { type: 'kv', options: { version: '2' } })
  await requestVault(url, rootToken, 'POST', 'sys/auth/approle', { type: 'approle' })
  // A newly mounted engine briefly rejects all requests.
  const write = (path: string, data: object) =>
    until(async () => (await requestVault(url, rootToken, 'POST', path, { data })).status === 200, {
      timeoutMs: 30_000,
      label: path,
    })
  for (const name of ['db/orders', 'db/users', 'api']) await write(`secret/data/${name}`, { password: `of ${name}` })
  await write('team/apps/data/web', { token: 'of web' })
}

export async function snapshotOf({ url, rootToken }: InitializedVault): Promise<Buffer> {
  const reply = await fetch(`${url}/v1/sys/storage/raft/snapshot`, { headers: { 'x-vault-token': rootToken } })
  return Buffer.from(await reply.arrayBuffer())
}

/** Creates the policy from the driver's README and returns a token with that policy. */
export async function backupToken({ url, rootToken }: InitializedVault, more = ''): Promise<string> {
  const rule = (path: string, list: string) => `path "${path}" { capabilities = [${list}] }\n`
  const policy = [
    rule('sys/storage/raft/snapshot', '"read", "create", "update"'),
    rule('sys/storage/raft/snapshot-force', '"create", "update"'),
    rule('sys/mounts', '"read"'),
    rule('sys/auth', '"read"'),
    rule('secret/metadata/*', '"list"'),
    rule('team/apps/metadata/*', '"list"'),
  ]
  await requestVault(url, rootToken, 'PUT', 'sys/policies/acl/holdfast', { policy: policy.join('') + more })
  const { body } = await requestVault(url, rootToken, 'POST', 'auth/token/create', { policies: ['holdfast'] })
  return String((body['auth'] as { client_token: string }).client_token)
}

/** Builds a source configuration with literal secrets instead of secret references. */
export function vaultConfig(url: string, token: string, more: Record<string, unknown> = {}): VaultSourceConfig {
  return vaultSource.parse({ driver: 'vault', repository: 'hot', url, token, ...more })
}

export const scratchFor = (source: InitializedVault, scratch: InitializedVault) => ({
  url: scratch.url,
  token: scratch.rootToken,
  restoredToken: source.rootToken,
  unsealKeys: source.keys,
})

export const vaultDriver = (config: VaultSourceConfig): Source =>
  openTestSource(driver, config, { source: 'secrets', secret: async (reference) => reference })

/** Returns a sorted text dump of the mounts, auth methods and every KV secret with its path. */
export async function contentsOfVault({
  url,
  rootToken,
}: Pick<InitializedVault, 'url' | 'rootToken'>): Promise<string> {
  const mounts = (await requestVault(url, rootToken, 'GET', 'sys/mounts')).body.data ?? {}
  const auth = (await requestVault(url, rootToken, 'GET', 'sys/auth')).body.data ?? {}
  const lines = [`mounts ${Object.keys(mounts).sort()}`, `auth ${Object.keys(auth).sort()}`]
  for (const [mount, { type }] of Object.entries(mounts as Record<string, { type: string }>)) {
    if (type !== 'kv') continue
    const folders = ['']
    for (let folder = folders.pop(); folder !== undefined; folder = folders.pop()) {
      const { body } = await requestVault(url, rootToken, 'GET', `${mount}metadata/${folder}?list=true`)
      for (const name of (body.data?.['keys'] ?? []) as string[]) {
        if (name.endsWith('/')) folders.push(folder + name)
        else
          lines.push(
            `${mount}${folder}${name} ${JSON.stringify((await requestVault(url, rootToken, 'GET', `${mount}data/${folder}${name}`)).body.data)}`,
          )
      }
    }
  }
  return lines.sort().join('\n')
}

export const isSealed = async (url: string): Promise<boolean> =>
  (await requestVault(url, '', 'GET', 'sys/seal-status')).body['sealed'] === true
