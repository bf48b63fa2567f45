/** Lists a Vault's mounts, auth methods and key counts, and compares them with a manifest. */
import type { Inventory, VerificationCheck } from '../../core/records/schemas.ts'
import { noteProgress } from '../../util/concurrency/watchdog.ts'
import type { VerifyJob } from '../../driver-kit/job.ts'
import { compareFacts } from '../../driver-kit/checks.ts'
import { createUnorderedDigest } from '../../util/filesystem/digest.ts'
import { encodePath, type VaultClient } from './client.ts'

type Mounts = Record<string, { type: string; options?: Record<string, string> | null }>

/**
 * Lists the mounts, the auth methods, and the key count and digest of each KV version 2 mount. `hidden` has the paths
 * that the token may not list.
 *
 * @param prefix - The path of the namespace to list, such as `team/`. Empty for the root namespace.
 */
export async function readInventory(
  vault: VaultClient,
  prefix: string,
  onProgress: () => void,
): Promise<{ inventory: Inventory; hidden: string[] }> {
  const inventory: Inventory = {}
  const hidden: string[] = []
  const listMounts = async (entry: string, path: string) => {
    const { status, body } = await vault.request<{ data?: Mounts }>('GET', encodePath(path), { accept: [403] })
    const names = Object.keys(body.data ?? {}).sort()
    if (status === 403) hidden.push(path)
    else inventory[entry] = { count: names.length, names: names.join(' ') }
    return Object.entries(body.data ?? {})
  }
  const mounts = await listMounts('mounts', `${prefix}sys/mounts`)
  const authMethods = await listMounts('auth methods', `${prefix}sys/auth`)
  for (const [path, { type, options }] of mounts) {
    const version = options?.['version']
    inventory[`mount ${path}`] = version === undefined ? { type } : { type, version }
    if (type !== 'kv' || version !== '2') continue
    const keys = await digestKeyNames(vault, prefix + path, onProgress)
    if (keys) inventory[`keys of ${path}`] = keys
    else hidden.push(`${prefix}${path}metadata/`)
  }
  for (const [path, { type }] of authMethods) inventory[`auth ${path}`] = { type }
  return { inventory, hidden }
}

/**
 * Counts and hashes the key names of a mount without storing them. Returns undefined if the token may not list one of
 * its folders.
 */
async function digestKeyNames(vault: VaultClient, mount: string, onProgress: () => void) {
  const digest = createUnorderedDigest()
  let keys = 0
  const folders = ['']
  for (let folder = folders.pop(); folder !== undefined; folder = folders.pop()) {
    onProgress()
    const path = `${encodePath(`${mount}metadata/${folder}`)}?list=true`
    const { status, body } = await vault.request<{ data: { keys: string[] } }>('GET', path, { accept: [403, 404] })
    if (status === 403) return undefined
    noteProgress()
    for (const name of status === 404 ? [] : body.data.keys) {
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

const COMPARED_ENTRY = /^(mounts|auth methods|mount |auth |keys of )/

/**
 * Compares the server with a manifest's inventory, in the namespace that the backup listed. Returns one check per
 * entry. Key digests are compared only at depth `full`.
 */
export async function compareInventory(
  { manifest, depth, onProgress }: Pick<VerifyJob<unknown>, 'manifest' | 'depth' | 'onProgress'>,
  vault: VaultClient,
): Promise<VerificationCheck[]> {
  const prefix = String(manifest.inventory?.['namespace']?.['path'] ?? '')
  const { inventory: found } = await readInventory(vault, prefix, () => onProgress({ phase: 'compare' }))
  return Object.entries(manifest.inventory ?? {})
    .filter(([key]) => COMPARED_ENTRY.test(key))
    .map(([name, entry]) => compareFacts(name, entry, found[name], depth === 'full' ? [] : ['digest']))
}
