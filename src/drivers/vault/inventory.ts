/** Reads a Vault's seal status, cluster identity, mounts, auth methods and key counts, and compares them with a manifest. */
import { errors } from '../../core/errors.ts'
import type { Inventory, Manifest, VerificationCheck } from '../../core/records.ts'
import { noteProgress } from '../../process/watchdog.ts'
import { createUnorderedDigest } from '../kit/digest.ts'
import { hasHttpStatus, type VaultClient } from './client.ts'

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

export const readSealStatus = async (vault: VaultClient): Promise<SealStatus> =>
  (await vault.ask('GET', 'sys/seal-status')).body as unknown as SealStatus

/**
 * Returns the cluster id.
 *
 * @throws SOURCE_UNFIT if the server is sealed or not initialised, because it reports no id then.
 */
export async function readClusterId(vault: VaultClient): Promise<string> {
  const { sealed, initialized, cluster_id } = await readSealStatus(vault)
  if (cluster_id !== undefined) return cluster_id
  throw errors.sourceUnfit(`Cannot identify the cluster of ${vault.url}: it is ${sealed && initialized ? 'sealed' : 'not initialised'}`, {
    object: vault.url,
    next: initialized ? 'unseal it' : 'initialise and unseal it',
  })
}

export const recordedClusterId = ({ inventory = {} }: Pick<Manifest, 'inventory'>): string => String(inventory['cluster']?.['id'] ?? '')

export interface VaultLeaderStatus {
  ha_enabled?: boolean
  /** Whether the node that answered is the active node. */
  is_self?: boolean
  /** API address of the active node; empty during an election. */
  leader_address?: string
  leader_cluster_address?: string
  raft_applied_index?: number
}
export const readLeaderStatus = async (vault: VaultClient): Promise<VaultLeaderStatus> =>
  (await vault.ask('GET', 'sys/leader')).body as VaultLeaderStatus

interface Mount {
  type: string
  options?: Record<string, string> | null
}

/**
 * Lists the mounts, the auth methods, and the key count and digest of each KV version 2 mount. `hidden` has the paths that the token may
 * not list.
 */
export async function readInventory(vault: VaultClient, onProgress: () => void): Promise<{ inventory: Inventory; hidden: string[] }> {
  const inventory: Inventory = {}
  const hidden: string[] = []
  const mounts = await listMounts(vault, 'mounts')
  const auth = await listMounts(vault, 'auth')
  if (!mounts) hidden.push('sys/mounts')
  if (!auth) hidden.push('sys/auth')
  if (mounts) inventory['mounts'] = { count: Object.keys(mounts).length, names: Object.keys(mounts).sort().join(' ') }
  if (auth) inventory['auth methods'] = { count: Object.keys(auth).length, names: Object.keys(auth).sort().join(' ') }
  for (const [path, { type, options }] of Object.entries(mounts ?? {})) {
    inventory[`mount ${path}`] = { type, ...(options?.['version'] !== undefined && { version: options['version'] }) }
    if (type !== 'kv' || options?.['version'] !== '2') continue
    const keys = await digestKeyNames(vault, path, onProgress)
    if (keys) inventory[`keys of ${path}`] = keys
    else hidden.push(`${path}metadata/`)
  }
  for (const [path, { type }] of Object.entries(auth ?? {})) inventory[`auth ${path}`] = { type }
  return { inventory, hidden }
}

async function listMounts(vault: VaultClient, what: 'mounts' | 'auth'): Promise<Record<string, Mount> | undefined> {
  const { status, body } = await vault.ask('GET', `sys/${what}`, { accept: [403] })
  return status === 403 ? undefined : (body['data'] as Record<string, Mount>)
}

/** Counts and hashes the key names of a mount without storing them. Returns undefined if the token may not list one of its folders. */
async function digestKeyNames(
  vault: VaultClient,
  mount: string,
  onProgress: () => void,
): Promise<{ keys: number; digest: string } | undefined> {
  const digest = createUnorderedDigest()
  let keys = 0
  const folders = ['']
  for (let folder = folders.pop(); folder !== undefined; folder = folders.pop()) {
    onProgress()
    const names = await listKeys(vault, `${mount}metadata/${folder}`)
    if (!names) return undefined
    noteProgress()
    for (const name of names) {
      if (name.endsWith('/')) {
        folders.push(folder + name)
        continue
      }
      keys += 1
      digest.add(folder + name)
    }
  }
  return { keys, digest: digest.hex() }
}

async function listKeys(vault: VaultClient, path: string): Promise<string[] | undefined> {
  try {
    const { body } = await vault.ask('GET', `${encodePath(path)}?list=true`)
    return (body['data'] as { keys: string[] }).keys
  } catch (error) {
    if (hasHttpStatus(error, 404)) return []
    if (hasHttpStatus(error, 403)) return undefined
    throw error
  }
}

export const encodePath = (path: string): string => path.split('/').map(encodeURIComponent).join('/')

const COMPARED_ENTRY = /^(mounts|auth methods|mount |auth |keys of )/

/** Compares the server with a manifest's inventory, with one check per entry. Key digests are compared only at depth `full`. */
export async function compareInventory(
  vault: VaultClient,
  { inventory = {} }: Pick<Manifest, 'inventory'>,
  depth: 'restore' | 'full',
  onProgress: () => void,
): Promise<VerificationCheck[]> {
  const { inventory: found } = await readInventory(vault, onProgress)
  return Object.keys(inventory)
    .filter((name) => COMPARED_ENTRY.test(name))
    .map((name) => {
      const expected = formatEntry(inventory[name], depth)
      const actual = found[name] ? formatEntry(found[name], depth) : 'not there, or the token may not see it'
      return { name, ok: actual === expected, expected, actual }
    })
}

/** Sorts the fields by name, because a stored manifest may order them differently. */
function formatEntry(facts: Inventory[string] = {}, depth: 'restore' | 'full'): string {
  return Object.entries(facts)
    .filter(([name]) => depth === 'full' || name !== 'digest')
    .sort(([a], [b]) => (a < b ? -1 : 1))
    .map(([name, value]) => `${name} ${value}`)
    .join(', ')
}
